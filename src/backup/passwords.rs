//! Distinguishes the passwords that a later cluster has set from those that it has inherited.
//!
//! A cluster that starts from an outdated survivor or from a backup file can inherit a password
//! that its predecessor has already replaced. Every hash has a random salt, so a password is
//! inherited if an earlier cluster had the same hash.

use std::collections::BTreeSet;

use super::error::Error;
use super::metadata_replay::END;
use super::selection::History;
use super::target::Target;
use crate::proto::users::{MetadataOp, Secret};
use crate::store::ClusterMetadata;

impl Target {
    /// Replaces each password that `later` has inherited from one of the `earlier` clusters with
    /// the user's password in `current`.
    pub(super) fn replace_inherited_passwords(
        &self,
        earlier: &[History],
        current: &ClusterMetadata,
        later: &mut ClusterMetadata,
    ) -> Result<(), Error> {
        let users = later.users.iter_mut();
        let differing: Vec<_> = users
            .filter_map(|(name, user)| Some((user, current.users.get(name)?)))
            .filter(|(user, current)| user.password != current.password)
            .collect();
        if differing.is_empty() {
            return Ok(());
        }

        let mut hashes = BTreeSet::new();
        for history in earlier {
            hashes.extend(self.passwords(history)?.into_iter().map(|Secret(hash)| hash));
        }

        for (user, current) in differing {
            if user.password.as_ref().is_some_and(|Secret(hash)| hashes.contains(hash)) {
                user.password.clone_from(&current.password);
            }
        }
        Ok(())
    }

    /// The passwords in the readable backups and archived entries of a timeline, with repetitions.
    fn passwords(&self, history: &History) -> Result<Vec<Secret>, Error> {
        let mut passwords = Vec::new();
        let mut end = END;
        let mut end_revision = None;
        for name in history.backups.iter().rev() {
            let Some(backup) = self.newest_readable(history, name.index..name.index.next())? else {
                continue;
            };
            passwords.extend(backup.metadata.users.values().filter_map(|it| it.password.clone()));

            // Reading the archive is slow, and no user has changed between equal revisions.
            let revision = Some(backup.metadata.revision);
            if revision != end_revision {
                let changes = self.replay_metadata(history, backup, end)?.changes;
                passwords.extend(changes.into_iter().filter_map(password_of));
            }
            end = name.index;
            end_revision = revision;
        }
        Ok(passwords)
    }
}

fn password_of(op: MetadataOp) -> Option<Secret> {
    match op {
        MetadataOp::AddUser { password, .. } => password,
        MetadataOp::ChangePassword { password, .. } => Some(password),
        _ => None,
    }
}
