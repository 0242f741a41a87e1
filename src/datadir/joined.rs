//! The `joined.toml` file in the data directory of a node that joined a running cluster, or that
//! was restored with the members of a backup.
//!
//! It stores the data directory ID, so that the cluster recognizes a join request retried after a
//! crash. It also stores the assigned member ID, and the nodes to query for the membership until
//! the local Raft log contains it.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::files::{read_toml, remove, write_toml};
use super::{Error, JOINED};
use crate::disk::Disk;
use crate::raft::Contact;

/// The contents of `joined.toml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Joined {
    /// The data directory ID, generated before the first join request; never zero. Stored as text
    /// because TOML has no unsigned 64-bit integers.
    #[serde(with = "hex")]
    pub data: u64,
    /// The assigned member ID, once the join response has arrived.
    pub id: Option<u64>,
    /// Whether this member's WAL has yet to be created. Until then, the data directory may still
    /// contain the ID of the member being replaced.
    #[serde(default)]
    pub replaces: bool,
    /// The cluster's members at the time of joining.
    #[serde(default, with = "contacts")]
    pub members: Vec<Contact>,
}

impl Joined {
    /// Reads `joined.toml` from the data directory, if it exists.
    pub fn read(disk: &dyn Disk, data: &Path) -> Result<Option<Joined>, Error> {
        read_toml(disk, &data.join(JOINED))
    }

    /// Writes the file atomically and durably.
    pub fn write(&self, disk: &dyn Disk, data: &Path) -> Result<(), Error> {
        disk.create_dir(data)?;
        write_toml(disk, &data.join(JOINED), "quicraft node --join", self)
    }

    /// Removes the file, if it exists.
    pub fn remove(data: &Path) -> Result<(), Error> {
        Ok(remove(&data.join(JOINED))?)
    }
}

/// Stores members with the field names of `node.toml`.
pub(super) mod contacts {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::raft::Contact;

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Row {
        name: String,
        peer: String,
        client: String,
    }

    pub(crate) fn serialize<S: Serializer>(all: &[Contact], output: S) -> Result<S::Ok, S::Error> {
        let row =
            |it: Contact| Row { name: it.name, peer: it.peer_address, client: it.client_address };
        output.collect_seq(all.iter().cloned().map(row))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        input: D,
    ) -> Result<Vec<Contact>, D::Error> {
        let contact =
            |it: Row| Contact { name: it.name, peer_address: it.peer, client_address: it.client };
        Ok(Vec::deserialize(input)?.into_iter().map(contact).collect())
    }
}

mod hex {
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(super) fn serialize<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format!("{number:016x}"))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<u64, D::Error> {
        let text = String::deserialize(input)?;
        u64::from_str_radix(&text, 16).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    #[test]
    fn the_file_round_trips_and_malformed_content_is_rejected() {
        let disk = MemDisk::new();
        let data = Path::new("/data/n4");
        assert_eq!(Joined::read(&disk, data).unwrap(), None);
        let known = |name: &str| Contact {
            name: name.to_owned(),
            peer_address: format!("{name}:7101"),
            client_address: format!("{name}:7001"),
        };
        for joined in [
            Joined { data: u64::MAX, ..Joined::default() },
            Joined {
                data: 1,
                id: Some(4),
                replaces: true,
                members: vec![known("n1"), known("n2")],
            },
        ] {
            joined.write(&disk, data).unwrap();
            disk.crash();
            assert_eq!(Joined::read(&disk, data).unwrap(), Some(joined));
        }
        for text in ["", "data = 1", "data = \"x\"", "data = \"1\"\nidentity = 2"] {
            let file = disk.create(&data.join(JOINED)).unwrap();
            file.write_at(0, text.as_bytes()).unwrap();
            let error = Joined::read(&disk, data).unwrap_err().to_string();
            assert!(error.contains("joined.toml: "), "{error}");
        }
    }
}
