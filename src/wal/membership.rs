//! The `membership` file: a copy of the latest membership that does not depend on the WAL or on a
//! snapshot. It is stored next to the WAL directory, so it survives the loss of that directory.
//!
//! The file is replaced atomically. Its two halves are identical, and either half is sufficient:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 8 | magic `QCMEMBR1` |
//! | 8 | 16 | cluster |
//! | 24 | 8 | node |
//! | 32 | 8 | data directory ID |
//! | 40 | n | body, encoded by the caller |
//! | 40 + n | 4 | CRC-32 of the preceding bytes |

use std::path::{Path, PathBuf};

use super::format::{crc, u32_at, u64_at};
use super::{Error, Identity, LogDir, WriteOutcome};
use crate::disk::{self, Disk};
use crate::raft::{DataId, NodeId};

const MAGIC: &[u8; 8] = b"QCMEMBR1";
const HEADER_BYTES: usize = 40;
/// Maximum size of the file, far more than the largest membership needs.
const BYTES_MAX: u64 = 4 << 20;

/// The path of the membership file that belongs to the WAL in `dir`.
pub fn membership_path(dir: &Path) -> PathBuf {
    dir.with_file_name("membership")
}

/// Reads the owner and the body of the membership file of the WAL in `dir`. Returns `None` if the
/// file is missing or both halves are corrupt.
///
/// # Errors
/// Disk errors other than unreadable sectors.
pub fn read_membership(disk: &dyn Disk, dir: &Path) -> Result<Option<(Identity, Vec<u8>)>, Error> {
    let file = match disk.open(&membership_path(dir)) {
        Err(error) if error.is_not_found() => return Ok(None),
        opened => opened?,
    };
    let half = file.bytes()?.min(BYTES_MAX) / 2;
    let mut bytes = vec![0; half as usize];
    for offset in [0, half] {
        match file.read_at(offset, &mut bytes).map(|()| decode(&bytes)) {
            Ok(Some(found)) => return Ok(Some(found)),
            Err(error) if !error.is_data_loss() => return Err(error.into()),
            Ok(None) | Err(_) => {}
        }
    }
    Ok(None)
}

fn decode(half: &[u8]) -> Option<(Identity, Vec<u8>)> {
    let end = half.len().checked_sub(4).filter(|end| *end >= HEADER_BYTES)?;
    if !half.starts_with(MAGIC) || crc(0, &[&half[..end]]) != u32_at(half, end) {
        return None;
    }
    let identity = Identity {
        cluster: half[8..24].try_into().ok()?,
        node: NodeId(u64_at(half, 24)),
        data: DataId(u64_at(half, 32)),
    };
    Some((identity, half[HEADER_BYTES..end].to_vec()))
}

/// The disk space that a membership file with this body needs.
pub(super) fn file_bytes(body: &[u8]) -> u64 {
    (2 * (HEADER_BYTES + body.len() + 4)).next_multiple_of(disk::BLOCK_BYTES) as u64
}

/// Replaces the membership file durably.
pub(super) fn write(log_dir: &LogDir, body: &[u8]) -> Result<WriteOutcome, Error> {
    let LogDir { disk, dir, identity } = log_dir;
    let [node, data] = [identity.node.0, identity.data.0].map(u64::to_le_bytes);
    let mut half = [&MAGIC[..], &identity.cluster, &node, &data, body].concat();
    half.extend(crc(0, &[&half]).to_le_bytes());
    let path = membership_path(dir);
    let temporary = path.with_extension("new");
    let replace = || {
        let file = disk.create(&temporary)?;
        file.write_at(0, &half.repeat(2))?;
        file.sync()?;
        disk.rename(&temporary, &path)?;
        disk.sync_dir(disk::parent(&path))
    };
    match replace() {
        Ok(()) => Ok(WriteOutcome::Done),
        Err(disk::Error::NoSpace { .. }) => {
            // Best effort: the next attempt replaces the temporary file.
            let _ = disk.remove(&temporary);
            Ok(WriteOutcome::DiskFull)
        }
        Err(error) => Err(error.into()),
    }
}
