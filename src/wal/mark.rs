//! The mark file, `wal.mark`: an independent record of how much of the WAL is durable, so that
//! recovery can distinguish lost acknowledged records from a torn write.
//!
//! It has two 4 KiB slots, at offsets 0 and 4096, which are written alternately. The valid slot
//! with the higher generation is current:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 8 | magic `QCWALMRK` |
//! | 8 | 2 | version, 2 |
//! | 10 | 6 | zero |
//! | 16 | 16 | cluster |
//! | 32 | 8 | node |
//! | 40 | 8 | generation: number of times the mark was written |
//! | 48 | 8 | incarnation: number of times the WAL was opened |
//! | 56 | 8 | durable: highest ordinal known to be synced |
//! | 64 | 8 | first segment that must exist |
//! | 72 | 8 | last segment that must exist, 0 for none; one more may exist |
//! | 80 | 8 | term |
//! | 88 | 8 | voted for, 0 for none |
//! | 96 | 8 | data directory ID |
//! | 104 | 3988 | zero |
//! | 4092 | 4 | CRC-32 of the preceding 4092 bytes |
//!
//! The slots are followed by a commit hint, for a node that restarts without its peers. The hint is
//! written without fsync and becomes durable with the next slot. It is used only if the log
//! contains that entry, so it may safely be lost, stale or ahead of the log:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 8192 | 8 | magic `QCCOMMIT` |
//! | 8200 | 8 | index of a committed entry |
//! | 8208 | 8 | its term |
//! | 8216 | 4 | CRC-32 of the preceding 24 bytes |

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::format::{crc, u32_at, u64_at};
use super::segment::{SegmentInfo, parse_name};
use super::{Error, Identity, WriteOutcome};
use crate::disk::{self, Disk, File};
use crate::raft::{DataId, HardState, Index, NodeId, Term};

const MAGIC: &[u8; 8] = b"QCWALMRK";
const VERSION: u16 = 2;
const SLOT_BYTES: usize = 4096;
const CRC_OFFSET: usize = SLOT_BYTES - 4;
const HINT_MAGIC: &[u8; 8] = b"QCCOMMIT";
const HINT_OFFSET: u64 = 2 * SLOT_BYTES as u64;
pub(super) const HINT_BYTES: usize = 28;

/// The content of the mark file, which records the WAL's durable extent, the term and the vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mark {
    pub(super) identity: Identity,
    pub(super) generation: u64,
    pub(super) incarnation: u64,
    pub(super) durable: u64,
    pub(super) first_seq: u32,
    pub(super) last_seq: u32,
    pub(super) term: Term,
    pub(super) voted_for: Option<NodeId>,
}

impl Mark {
    /// The mark file content for an empty WAL.
    pub(super) fn new(identity: Identity) -> Mark {
        Mark {
            identity,
            generation: 0,
            incarnation: 0,
            durable: 0,
            first_seq: 1,
            last_seq: 0,
            term: Term(0),
            voted_for: None,
        }
    }

    /// Substitutes for a lost mark file: expects all segments in the directory listing `names`.
    pub(super) fn from_listing(identity: Identity, names: &[String]) -> Mark {
        let seqs: Vec<u32> = names.iter().filter_map(|name| parse_name(name)).collect();
        Mark {
            first_seq: seqs.iter().min().copied().unwrap_or(1),
            last_seq: seqs.iter().max().copied().unwrap_or(0),
            ..Mark::new(identity)
        }
    }

    /// Whether this mark was inferred by [`Mark::from_listing`], or belongs to an empty WAL.
    pub(super) fn is_inferred(&self) -> bool {
        self.incarnation == 0
    }

    /// Rebuilds the content of a lost mark file from an otherwise intact WAL.
    pub(super) fn from_log(
        identity: Identity,
        hard: HardState,
        extents: &VecDeque<SegmentInfo>,
    ) -> Mark {
        Mark {
            first_seq: extents.front().map_or(1, |first| first.seq),
            last_seq: extents.back().map_or(0, |last| last.seq),
            term: hard.term,
            voted_for: hard.voted_for,
            ..Mark::new(identity)
        }
    }

    /// The file offset of this version of the mark. Successive versions alternate between 2 slots.
    fn slot_offset(&self) -> usize {
        (self.generation % 2) as usize * SLOT_BYTES
    }

    fn encode(&self) -> Vec<u8> {
        let mut slot = vec![0; SLOT_BYTES];
        slot[0..8].copy_from_slice(MAGIC);
        slot[8..10].copy_from_slice(&VERSION.to_le_bytes());
        slot[16..32].copy_from_slice(&self.identity.cluster);
        let numbers = [
            self.identity.node.0,
            self.generation,
            self.incarnation,
            self.durable,
            self.first_seq.into(),
            self.last_seq.into(),
            self.term.0,
            self.voted_for.map_or(0, |node| node.0),
            self.identity.data.0,
        ];
        for (chunk, number) in slot[32..].as_chunks_mut().0.iter_mut().zip(numbers) {
            *chunk = number.to_le_bytes();
        }
        let sum = crc(0, &[&slot[..CRC_OFFSET]]);
        slot[CRC_OFFSET..].copy_from_slice(&sum.to_le_bytes());
        slot
    }

    fn decode(slot: &[u8]) -> Option<Mark> {
        // Version 1 differs only in lacking the data directory ID.
        let is_known = [VERSION, 1].iter().any(|version| slot[8..10] == version.to_le_bytes());
        let is_ours = slot[0..8] == *MAGIC && is_known;
        if !is_ours || crc(0, &[&slot[..CRC_OFFSET]]) != u32_at(slot, CRC_OFFSET) {
            return None;
        }
        let mut cluster = [0; 16];
        cluster.copy_from_slice(&slot[16..32]);
        let vote = u64_at(slot, 88);
        Some(Mark {
            identity: Identity {
                cluster,
                node: NodeId(u64_at(slot, 32)),
                data: DataId(u64_at(slot, 96)),
            },
            generation: u64_at(slot, 40),
            incarnation: u64_at(slot, 48),
            durable: u64_at(slot, 56),
            first_seq: u32::try_from(u64_at(slot, 64)).ok()?,
            last_seq: u32::try_from(u64_at(slot, 72)).ok()?,
            term: Term(u64_at(slot, 80)),
            voted_for: (vote != 0).then_some(NodeId(vote)),
        })
    }
}

/// The open mark file and its content.
#[derive(Debug)]
pub(super) struct MarkFile {
    /// The file handle. `None` after a write failed on a full disk, when it must not be reused.
    file: Option<Arc<dyn File>>,
    mark: Mark,
    /// The commit hint: the index and term of the latest entry recorded as committed.
    committed: Option<(Index, Term)>,
    /// Whether the commit hint may not be durable yet.
    is_hint_dirty: bool,
}

impl MarkFile {
    /// Opens the mark file. `None` if it is missing or neither slot is valid.
    ///
    /// # Errors
    /// Disk errors other than an unreadable slot.
    pub(super) fn open(disk: &dyn Disk, dir: &Path) -> Result<Option<MarkFile>, Error> {
        let file = match disk.open(&mark_path(dir)) {
            Ok(file) => file,
            Err(e) if e.is_not_found() => return Ok(None),
            Err(e) => return Err(e.into()),
        };
        // As with segments, trust only what is read from the device, not the page cache.
        let _ = file.sync();
        file.drop_cache()?;
        let mut marks = Vec::new();
        for slot in 0..2 {
            let mut bytes = vec![0; SLOT_BYTES];
            match file.read_at(slot * SLOT_BYTES as u64, &mut bytes) {
                Ok(()) => marks.extend(Mark::decode(&bytes)),
                Err(error) if error.is_data_loss() => {}
                Err(error) => return Err(error.into()),
            }
        }
        let mut hint = [0; HINT_BYTES];
        let committed = match file.read_at(HINT_OFFSET, &mut hint) {
            Ok(()) => decode_hint(&hint),
            Err(error) if error.is_data_loss() => None,
            Err(error) => return Err(error.into()),
        };
        let newest = marks.into_iter().max_by_key(|mark| mark.generation);
        let file = Some(file);
        Ok(newest.map(|mark| MarkFile { file, mark, committed, is_hint_dirty: false }))
    }

    /// Creates the mark file for a new WAL, or for a WAL whose mark file was lost.
    pub(super) fn create(disk: &dyn Disk, dir: &Path, mark: Mark) -> Result<MarkFile, Error> {
        let file = Some(replace_file(disk, dir, &mark, None)?);
        Ok(MarkFile { file, mark, committed: None, is_hint_dirty: false })
    }

    pub(super) fn mark(&self) -> &Mark {
        &self.mark
    }

    /// The commit hint. It is valid only if the log contains this entry.
    pub(super) fn committed(&self) -> Option<(Index, Term)> {
        self.committed
    }

    /// Writes the commit hint, without fsync.
    pub(super) fn save_commit_hint(&mut self, at: (Index, Term)) -> Result<(), Error> {
        (self.committed, self.is_hint_dirty) = (Some(at), true);
        match self.file.as_ref().map_or(Ok(()), |file| write_hint(&**file, at)) {
            // The disk is full. The next update of the mark file writes the commit hint again.
            Err(disk::Error::NoSpace { .. }) => Ok(()),
            written => Ok(written?),
        }
    }

    /// Makes the next update write and fsync the commit hint, even if it has not changed.
    pub(super) fn touch(&mut self) {
        self.committed.get_or_insert_default();
        self.is_hint_dirty = true;
    }

    /// Applies `change`, writes the mark to the older slot, and fsyncs. Writes nothing if neither
    /// the mark nor the commit hint changed. If the overwrite fails on a full disk, the file is
    /// replaced with a new one, if there is space for it.
    pub(super) fn update(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        change: impl FnOnce(&mut Mark),
    ) -> Result<WriteOutcome, Error> {
        let mut mark = self.mark;
        change(&mut mark);
        if mark == self.mark {
            if self.is_hint_dirty {
                self.sync_hint(disk, dir)?;
            }
            return Ok(WriteOutcome::Done);
        }
        mark.generation += 1;

        let mut is_hint_written = true;
        let overwritten = self.file.take().map(|file| {
            file.write_at(mark.slot_offset() as u64, &mark.encode())?;
            // Rewrite the commit hint, since its earlier write may have failed on a full disk.
            if self.is_hint_dirty
                && let Some(at) = self.committed
            {
                match write_hint(&*file, at) {
                    Err(disk::Error::NoSpace { .. }) => is_hint_written = false,
                    written => written?,
                }
            }
            file.sync()?;
            Ok(file)
        });

        let written = match overwritten {
            None | Some(Err(disk::Error::NoSpace { .. })) => {
                replace_file(disk, dir, &mark, self.committed)
            }
            Some(written) => written,
        };
        let file = match written {
            Err(disk::Error::NoSpace { .. }) => return Ok(WriteOutcome::DiskFull),
            written => written?,
        };

        self.file = Some(file);
        self.mark = mark;
        self.is_hint_dirty = !is_hint_written;
        Ok(WriteOutcome::Done)
    }

    /// Writes and fsyncs only the commit hint. If the disk is full, the hint stays dirty.
    fn sync_hint(&mut self, disk: &dyn Disk, dir: &Path) -> Result<(), Error> {
        if let (Some(file), Some(at)) = (&self.file, self.committed) {
            match write_hint(&**file, at) {
                Err(disk::Error::NoSpace { .. }) => return Ok(()),
                written => written?,
            }
        }

        let synced = match self.file.take() {
            Some(file) => file.sync().map(|()| file),
            None => replace_file(disk, dir, &self.mark, self.committed),
        };
        let file = match synced {
            // The disk is full. The next update retries with a new mark file.
            Err(disk::Error::NoSpace { .. }) => return Ok(()),
            synced => synced?,
        };

        self.file = Some(file);
        self.is_hint_dirty = false;
        Ok(())
    }
}

/// Atomically replaces the mark file with a new one that holds `mark` and the commit hint.
fn replace_file(
    disk: &dyn Disk,
    dir: &Path,
    mark: &Mark,
    committed: Option<(Index, Term)>,
) -> disk::Result<Arc<dyn File>> {
    let temporary = dir.join("wal.mark.tmp");
    let file = disk.create(&temporary)?;
    let mut slots = vec![0; 2 * SLOT_BYTES];
    let offset = mark.slot_offset();
    slots[offset..offset + SLOT_BYTES].copy_from_slice(&mark.encode());
    file.write_at(0, &slots)?;
    committed.map_or(Ok(()), |at| write_hint(&*file, at))?;
    file.sync()?;
    disk.rename(&temporary, &mark_path(dir))?;
    disk.sync_dir(dir)?;
    Ok(file)
}

fn write_hint(file: &dyn File, at: (Index, Term)) -> disk::Result<()> {
    file.write_at(HINT_OFFSET, &encode_hint(at))
}

pub(super) fn encode_hint((index, term): (Index, Term)) -> [u8; HINT_BYTES] {
    let mut hint = [0; HINT_BYTES];
    hint[0..8].copy_from_slice(HINT_MAGIC);
    hint[8..16].copy_from_slice(&index.0.to_le_bytes());
    hint[16..24].copy_from_slice(&term.0.to_le_bytes());
    let sum = crc(0, &[&hint[..24]]);
    hint[24..].copy_from_slice(&sum.to_le_bytes());
    hint
}

fn decode_hint(hint: &[u8; HINT_BYTES]) -> Option<(Index, Term)> {
    let is_valid = hint[0..8] == *HINT_MAGIC && crc(0, &[&hint[..24]]) == u32_at(hint, 24);
    is_valid.then(|| (Index(u64_at(hint, 8)), Term(u64_at(hint, 16))))
}

pub(super) fn mark_path(dir: &Path) -> PathBuf {
    dir.join("wal.mark")
}
