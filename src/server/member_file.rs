//! The `etcd-member.toml` file in the data directory of a node that `quicraft etcd` started.
//!
//! It holds what another node has in its certificate and in `node.toml`, because etcd ignores the
//! `--initial-*` flags once a member has data.

use std::path::Path;

use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};

use super::joined::{self, Error, Joined, KnownMember};
use crate::disk::{Disk, OsDisk};
use crate::{node, wal};

/// The contents of `etcd-member.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberFile {
    /// The cluster's full name.
    pub cluster: String,
    /// The member's name.
    pub name: String,
    /// Random text from which the node derives the secrets that must survive a restart.
    pub secret: String,
    /// The initial members in the order of their IDs, or only this member if it joined.
    pub members: Vec<KnownMember>,
}

impl MemberFile {
    /// Creates the contents with a new secret.
    ///
    /// # Errors
    /// If the system's random number generator fails.
    pub fn new(
        cluster: String,
        name: String,
        members: Vec<KnownMember>,
    ) -> Result<MemberFile, super::Error> {
        let mut bytes = [0; 16];
        SystemRandom::new().fill(&mut bytes).map_err(|_| super::Error::NoRandomness)?;
        let secret = format!("{:032x}", u128::from_le_bytes(bytes));
        Ok(MemberFile { cluster, name, secret, members })
    }

    /// Whether the data directory holds a member, even if a join or a forced recovery was
    /// interrupted.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn is_established(data: &Path) -> Result<bool, super::Error> {
        let has_id = Joined::read(&OsDisk, data)?.is_some_and(|joined| joined.id.is_some());
        let holds_data = |dir: &Path| node::holds_data(&OsDisk, dir);
        Ok(has_id || holds_data(data)? || holds_data(&data.join(STAGING))?)
    }

    /// Whether the directory has neither a recorded membership nor a snapshot.
    pub fn has_never_run(data: &Path) -> bool {
        let snapshots = OsDisk.list(&data.join("snapshots"));
        !wal::membership_path(&data.join("wal")).exists()
            && snapshots.map_or_else(|error| error.is_not_found(), |names| names.is_empty())
    }

    /// Reads the file from the data directory, if it exists.
    ///
    /// # Errors
    /// If the file is unreadable or malformed.
    pub fn read(data: &Path) -> Result<Option<MemberFile>, Error> {
        joined::read_toml(&OsDisk, &data.join(FILE))
    }

    /// Reads the file, which must exist.
    pub(super) fn load(data: &Path) -> Result<MemberFile, Error> {
        let reason = "the file was deleted while the node was running".to_owned();
        MemberFile::read(data)?.ok_or_else(|| Error::Malformed { path: data.join(FILE), reason })
    }

    /// Writes the file atomically and durably.
    ///
    /// # Errors
    /// On a disk error.
    pub fn write(&self, data: &Path) -> Result<(), Error> {
        joined::write_toml(&OsDisk, data, FILE, "quicraft etcd", self)
    }
}

/// The subdirectory of the data directory in which a forced recovery builds the new data.
pub(super) const STAGING: &str = "forced.new";
const FILE: &str = "etcd-member.toml";
