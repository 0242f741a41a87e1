//! The label at the end of a backup file, which records when and where the backup was taken.
//!
//! A snapshot is a function of the Raft log alone, so it cannot contain the wall-clock time. The
//! label follows the snapshot's footer, where it can be added without rewriting the file.
//!
//! | size | meaning |
//! |---|---|
//! | 8 | magic `QUICLABL` |
//! | | the [`Label`] in postcard; readers skip any further fields |
//! | 4 | crc of the preceding bytes of the label |

use serde::{Deserialize, Serialize};

/// When and where a backup was taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    /// The wall-clock time of the backup, in Unix milliseconds.
    pub taken_ms: u64,
    /// The full name of the cluster.
    pub cluster: String,
}

impl Label {
    /// The bytes to append to a snapshot file.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend(postcard::to_vec(self).expect("serializing to memory cannot fail"));
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    /// Decodes the output of [`Label::encode`]. Returns `None` if it is corrupt.
    pub fn decode(bytes: &[u8]) -> Option<Label> {
        let (content, crc) = bytes.split_last_chunk()?;
        let is_intact = crc32fast::hash(content).to_le_bytes() == *crc;
        postcard::from_bytes(content.strip_prefix(MAGIC).filter(|_| is_intact)?).ok()
    }
}

const MAGIC: &[u8; 8] = b"QUICLABL";
/// The maximum length of an encoded label.
pub(super) const LABEL_BYTES_MAX: u64 = 1024;
