//! The `joined.toml` file in the data directory of a node that joined a running cluster.
//!
//! It stores the data directory ID, so that the cluster recognizes a join request retried after a
//! crash. It also stores the assigned member ID, and the nodes to query for the membership until
//! the local Raft log contains it.

use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::disk::{self, Disk};
use crate::text_input;

/// The contents of `joined.toml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Joined {
    /// The data directory ID, generated before the first join request; never zero. Stored as text
    /// because TOML has no unsigned 64-bit integers.
    #[serde(with = "hex")]
    pub(super) data: u64,
    /// The assigned member ID, once the join response has arrived.
    pub(super) id: Option<u64>,
    /// Whether this member's WAL has yet to be created. Until then, the data directory may still
    /// contain the ID of the member being replaced.
    #[serde(default)]
    pub(super) replaces: bool,
    /// The cluster's members at the time of joining.
    #[serde(default)]
    pub(super) members: Vec<KnownMember>,
}

/// A cluster member, as listed in a join response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KnownMember {
    /// The member's name, as in its certificate.
    pub name: String,
    /// The peer address, as `host:port`.
    pub peer: String,
    /// The client address, as `host:port`; empty for a member of `quicraft etcd`.
    pub client: String,
}

/// An error accessing `joined.toml`.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read or written.
    #[error(transparent)]
    Disk(#[from] disk::Error),
    /// The file's contents are invalid.
    #[error("{}: {reason}", path.display())]
    Malformed { path: PathBuf, reason: String },
}

impl Joined {
    /// Reads `joined.toml` from the data directory, if it exists.
    pub(super) fn read(disk: &dyn Disk, data: &Path) -> Result<Option<Joined>, Error> {
        read_toml(disk, &data.join(FILE))
    }

    /// Writes the file atomically and durably.
    pub(super) fn write(&self, disk: &dyn Disk, data: &Path) -> Result<(), Error> {
        write_toml(disk, data, FILE, "quicraft node --join", self)
    }
}

/// Reads a TOML file, if it exists.
pub(super) fn read_toml<T: DeserializeOwned>(
    disk: &dyn Disk,
    path: &Path,
) -> Result<Option<T>, Error> {
    let file = match disk.open(path) {
        Err(error) if error.is_not_found() => return Ok(None),
        opened => opened?,
    };
    let mut bytes = vec![0; usize::try_from(file.bytes()?).unwrap_or(0).min(BYTES_MAX)];
    file.read_at(0, &mut bytes)?;
    let malformed = |reason: String| Error::Malformed { path: path.to_owned(), reason };
    let text =
        text_input::read_settings(&bytes[..]).map_err(|error| malformed(error.to_string()))?;
    toml::from_str(&text).map(Some).map_err(|error| malformed(error.message().to_owned()))
}

/// Writes a TOML file in the data directory atomically and durably, naming the creating command.
pub(super) fn write_toml(
    disk: &dyn Disk,
    data: &Path,
    name: &str,
    command: &str,
    content: &impl Serialize,
) -> Result<(), Error> {
    let path = data.join(name);
    let new = path.with_extension("new");
    let text = toml::to_string(content).expect("the file has only TOML-compatible fields");
    let text = format!("# Created by `{command}`; keep it with the data.\n{text}");
    disk.create_dir(data)?;
    let file = disk.create(&new)?;
    file.write_at(0, text.as_bytes())?;
    file.sync()?;
    disk.rename(&new, &path)?;
    Ok(disk.sync_dir(data)?)
}

pub(super) const FILE: &str = "joined.toml";
/// Maximum size of `joined.toml`, large enough for the names and addresses of all members.
const BYTES_MAX: usize = 1 << 20;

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
        let known = |name: &str| KnownMember {
            name: name.to_owned(),
            peer: format!("{name}:7101"),
            client: format!("{name}:7001"),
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
            let file = disk.create(&data.join(FILE)).unwrap();
            file.write_at(0, text.as_bytes()).unwrap();
            let error = Joined::read(&disk, data).unwrap_err().to_string();
            assert!(error.contains("joined.toml: "), "{error}");
        }
    }
}
