//! Finds the outdated passwords that a later cluster has inherited.
//!
//! A cluster that starts from a lagging survivor or from a backup file can inherit a password that
//! its predecessor has already replaced. Such a password differs from the current one, but is no
//! withdrawal.

use super::error::Error;
use super::metadata_replay::{END, MetadataReplay};
use super::names::BackupName;
use super::selection::History;
use super::target::Target;
use crate::proto::users::{MetadataOp, Secret};
use crate::store::ClusterMetadata;

/// A user's name and password hash, if the user has a password.
type Password = (String, Option<Secret>);

impl Target {
    /// Replaces a password in `latest`, the last state of the cluster `later`, with the `current`
    /// one if that cluster started with it, and the `earlier` clusters show that it was replaced.
    pub(super) fn replace_outdated_passwords(
        &self,
        earlier: &[&History],
        current: &ClusterMetadata,
        later: &History,
        latest: &mut ClusterMetadata,
    ) -> Result<(), Error> {
        let mut suspects = passwords_in(latest);
        suspects.retain(|(name, hash)| {
            hash.is_some() && current.users.get(name).is_some_and(|user| user.password != *hash)
        });
        // The operator can also declare an older cluster a successor. It has inherited nothing.
        let is_newest = |first: &BackupName| {
            earlier.iter().filter_map(|it| it.backups.first()).all(|it| it.time_ms <= first.time_ms)
        };
        if let Some(first) = later.backups.first().filter(|first| is_newest(first))
            && let Some(first) = self.metadata_in(later, first)?
        {
            let initial = passwords_in(&first.metadata);
            suspects.retain(|password| initial.contains(password));
        }
        if suspects.is_empty() {
            return Ok(());
        }

        let known = earlier.iter().map(|history| self.passwords_of(history));
        let known = known.collect::<Result<Vec<_>, _>>()?;
        for (name, suspect) in suspects {
            let current = &current.users[&name].password;
            if lineage(&name, current, &known).contains(&&suspect) {
                latest.users.entry(name).or_default().password.clone_from(current);
            }
        }
        Ok(())
    }

    /// The passwords in the readable backups and archived entries of a timeline, oldest first and
    /// with repetitions.
    fn passwords_of(&self, history: &History) -> Result<Vec<Password>, Error> {
        let mut backups = Vec::new();
        for name in &history.backups {
            backups.extend(self.metadata_in(history, name)?);
        }

        let mut passwords = Vec::new();
        let mut backups = backups.into_iter().peekable();
        while let Some(backup) = backups.next() {
            let initial = passwords_in(&backup.metadata);
            // Reading the archive is slow. A salvage can have discarded a change without a trace.
            let is_unchanged = backups.peek().is_some_and(|next| {
                passwords_in(&next.metadata) == initial
                    && next.metadata.last_restore == backup.metadata.last_restore
            });
            if is_unchanged {
                continue;
            }
            let end = backups.peek().map_or(END, |next| next.index);
            let changes = self.replay_metadata(history, backup, end)?.changes;
            passwords.extend(initial);
            passwords.extend(changes.into_iter().filter_map(password_set_by));
        }
        Ok(passwords)
    }

    /// The metadata in one backup, if that backup is readable.
    fn metadata_in(
        &self,
        history: &History,
        name: &BackupName,
    ) -> Result<Option<MetadataReplay>, Error> {
        self.newest_readable(history, name.index..name.index.next())
    }
}

/// The `current` hash of a user, and the hashes that it has replaced directly or indirectly.
/// `timelines` has the passwords of each cluster, oldest first.
fn lineage<'a>(
    name: &str,
    current: &'a Option<Secret>,
    timelines: &'a [Vec<Password>],
) -> Vec<&'a Option<Secret>> {
    let mut lineage = vec![current];
    for passwords in timelines.iter().rev() {
        let of_user = passwords.iter().filter(|(user, _)| user == name);
        let hashes: Vec<_> = of_user.map(|(_, hash)| hash).collect();
        // The first occurrence counts, because a salvage can return to an older password.
        if let Some(position) = hashes.iter().position(|hash| lineage.contains(hash)) {
            lineage.extend(&hashes[..position]);
        }
    }
    lineage
}

fn passwords_in(metadata: &ClusterMetadata) -> Vec<Password> {
    metadata.users.iter().map(|(name, user)| (name.clone(), user.password.clone())).collect()
}

fn password_set_by(op: MetadataOp) -> Option<Password> {
    match op {
        MetadataOp::AddUser { name, password } => Some((name, password)),
        MetadataOp::ChangePassword { name, password } => Some((name, Some(password))),
        _ => None,
    }
}
