//! The `etcd-member.toml` file in the data directory of a node that `quicraft etcd` started.
//!
//! It holds what another node has in its certificate and in `node.toml`, because etcd ignores the
//! `--initial-*` flags once a member has data.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{Error, MEMBER_FILE, files};
use crate::disk::{OsDisk, ReadDisk};
use crate::proto::etcd_ids::EtcdIds;
use crate::raft::Contact;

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
    /// The IDs that this member reports until the cluster has replicated its IDs.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "as_json")]
    pub etcd_ids: Option<EtcdIds>,
    /// The initial members in the order of their IDs, or only this member if it joined.
    #[serde(with = "super::joined::contacts")]
    pub members: Vec<Contact>,
}

/// Stores the IDs as JSON in a string, because TOML's integers are signed.
mod as_json {
    use serde::{Deserialize, Deserializer, Serializer, de};

    use super::EtcdIds;

    pub(super) fn serialize<S: Serializer>(
        ids: &Option<EtcdIds>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_str(&serde_json::json!(ids))
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(
        from: D,
    ) -> Result<Option<EtcdIds>, D::Error> {
        serde_json::from_str(&String::deserialize(from)?).map_err(de::Error::custom)
    }
}

impl MemberFile {
    /// Reads the file from a node directory.
    ///
    /// # Errors
    /// If the file is missing, unreadable or malformed.
    pub fn read(node_dir: &Path) -> Result<MemberFile, Error> {
        let path = node_dir.join(MEMBER_FILE);
        let reason = "the file is missing: restore it, or replace the member".to_owned();
        files::read_toml(&ReadDisk::default(), &path)?.ok_or(Error::Malformed { path, reason })
    }

    /// Writes the file atomically and durably, creating the directory if necessary.
    ///
    /// # Errors
    /// On a disk error.
    pub fn write(&self, node_dir: &Path) -> Result<(), Error> {
        files::create_dir(node_dir)?;
        files::write_toml(&OsDisk, &node_dir.join(MEMBER_FILE), "quicraft etcd", self)
    }
}
