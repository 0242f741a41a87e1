//! A snapshot that arrives from a leader in pieces, over any transport.
//!
//! **Always:** pieces come in order, and the whole is verified before it is
//! used. An interrupted transfer continues where it stopped, if the same file is announced again.
//! Shared files that the directory has already may be left out.

use std::ops::Range;

use super::{ReceivedSnapshot, SnapshotAt, check_membership};
use crate::disk::{self, Full};
use crate::proto::peer::SnapshotHeader;
use crate::proto::{self, Malformed};
use crate::raft::{DataId, Index, NodeId};
use crate::store::{self, Incoming, snapshot};

/// A snapshot that is being received; see the module. If it is dropped before
/// [`Transfer::install`], no snapshot is left.
pub struct Transfer {
    header: SnapshotHeader,
    incoming: Incoming,
}

impl Transfer {
    /// Begins to receive the file that `header` announces, or continues the interrupted one in
    /// `broke_off`. Only one at a time in each directory.
    ///
    /// # Errors
    /// [`store::Error::Disk`] if no file can be made, or there is no room for all of it.
    pub fn begin(
        header: SnapshotHeader,
        broke_off: Option<Transfer>,
        dir: &snapshot::Dir,
    ) -> Result<Transfer, store::Error> {
        let same = broke_off.filter(|begun| {
            begun.header.digest == header.digest && begun.incoming.bytes() <= header.bytes
        });
        let incoming = match same {
            Some(begun) => begun.incoming,
            None => Incoming::create(dir)?,
        };
        let has_room = || header.bytes - incoming.bytes() <= dir.room_bytes();
        // The files of an interrupted transfer may help, but not if they are in the way.
        if !has_room() && !dir.remove_unused().map(|()| has_room())? {
            let (op, path, full) = ("receive a snapshot in", dir.path().to_owned(), Full::Disk);
            return Err(disk::Error::NoSpace { op, path, full }.into());
        }
        Ok(Transfer { header, incoming })
    }

    /// The announcement.
    pub fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// The offset of the next piece.
    pub fn offset(&self) -> u64 {
        self.incoming.bytes()
    }

    /// The offset of the next byte that is needed. The next piece may begin there, too.
    pub fn wanted(&self) -> u64 {
        self.incoming.wanted()
    }

    /// The bytes that need not be sent, once that is known.
    pub fn needless(&self) -> Option<&[Range<u64>]> {
        self.incoming.needless()
    }

    /// Whether all pieces have arrived.
    pub fn is_whole(&self) -> bool {
        self.offset() == self.header.bytes
    }

    /// Whether a piece of so many bytes from `offset` on is the next one.
    pub fn is_next(&self, offset: u64, bytes: usize) -> bool {
        let left = self.header.bytes.saturating_sub(offset);
        let has_place =
            offset == self.offset() || (self.offset()..=self.wanted()).contains(&offset);
        has_place && bytes > 0 && bytes as u64 <= left
    }

    /// Adds a piece, for which [`Transfer::is_next`] was true.
    ///
    /// # Errors
    /// [`store::Error::Disk`]. The transfer cannot go on then.
    pub fn add(&mut self, offset: u64, piece: &[u8]) -> Result<(), store::Error> {
        assert!(self.is_next(offset, piece.len()), "{} bytes at {offset}", piece.len());
        if offset > self.offset() {
            self.incoming.skip_to(offset)?;
        }
        self.incoming.write(piece)
    }

    /// Verifies the whole file, and leaves it to the next start. Returns its index.
    ///
    /// # Errors
    /// As [`Transfer::install`].
    pub fn keep(self, cluster: &[u8; 16], dir: &snapshot::Dir) -> Result<Index, NotInstalled> {
        let path = self.incoming.finish(cluster)?;
        let meta = dir.meta(&path)?;
        proto::decode(&meta.membership, "membership").and_then(check_membership)?;
        Ok(meta.index)
    }

    /// Verifies the whole file and loads it.
    ///
    /// # Errors
    /// [`store::Error::Corrupt`] if it is no snapshot of this cluster, [`Malformed`] for an invalid
    /// membership, and errors of the disk.
    pub fn install(
        self,
        (from, data): (NodeId, DataId),
        cluster: &[u8; 16],
        options: store::Options,
    ) -> Result<ReceivedSnapshot, NotInstalled> {
        let (store, meta) = self.incoming.load(cluster, options)?;
        let membership =
            proto::decode(&meta.membership, "membership").and_then(check_membership)?;
        let at = SnapshotAt { index: meta.index, term: meta.term };
        Ok(ReceivedSnapshot { from, data, term: self.header.term, at, membership, store })
    }
}

/// Why a complete snapshot cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum NotInstalled {
    /// The file.
    #[error(transparent)]
    Store(#[from] store::Error),
    /// Its membership.
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

impl NotInstalled {
    /// Whether the received bytes are damaged, and not this node's disk.
    pub fn is_damage(&self) -> bool {
        matches!(self, NotInstalled::Store(store::Error::Corrupt { .. }))
    }
}
