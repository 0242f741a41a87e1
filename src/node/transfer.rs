//! Receives a snapshot from the leader in chunks, independent of the transport.
//!
//! Chunks arrive in order, and the complete file is verified before use. An interrupted transfer
//! resumes if the same file is offered again. Shared files that the directory already contains may
//! be skipped, and only the missing files must fit on the disk.

use std::ops::Range;
use std::sync::Arc;

use super::{ReceivedSnapshot, SnapshotAt, check_membership};
use crate::disk::{self, SpaceLimit};
use crate::lock::Mutex;
use crate::proto::client::Status;
use crate::proto::peer::SnapshotHeader;
use crate::proto::{self, Malformed};
use crate::raft::{DataId, Index, NodeId, Term};
use crate::store::{self, Incoming, snapshot};

/// A snapshot that is being received. Dropping it before [`Transfer::install`] leaves no snapshot
/// behind.
pub struct Transfer {
    header: SnapshotHeader,
    incoming: Incoming,
    dir: snapshot::Dir,
}

impl Transfer {
    /// Starts receiving the file that `header` describes, or resumes `interrupted` if that is the
    /// same file. A directory may have one transfer from a leader, and one for a repair (term 0).
    ///
    /// # Errors
    /// [`store::Error::Disk`] if the file cannot be created, or the disk has no space for it.
    pub fn start(
        header: SnapshotHeader,
        interrupted: Option<Transfer>,
        dir: &snapshot::Dir,
    ) -> Result<Transfer, store::Error> {
        let is_repair = header.term == Term(0);
        let create = if is_repair { Incoming::for_repair } else { Incoming::create };
        let is_same =
            |it: &Transfer| it.header.digest == header.digest && it.offset() <= header.bytes;
        let incoming = match interrupted {
            // A repair cannot ask for an offset.
            Some(same) if is_same(&same) && !is_repair => same.incoming,
            Some(other) => other.incoming.replace(|| create(dir))?,
            None => create(dir)?,
        };
        let transfer = Transfer { header, incoming, dir: dir.clone() };
        transfer.check_space().map(|()| transfer)
    }

    /// The number of bytes that have yet to be stored; `None` until the file list has arrived.
    pub(crate) fn missing_bytes(&self) -> Option<u64> {
        let left = self.header.bytes - self.offset();
        self.incoming.has_file_list().then(|| left.saturating_sub(self.incoming.reused_bytes()))
    }

    fn check_space(&self) -> Result<(), store::Error> {
        let fits = || match self.missing_bytes() {
            Some(bytes) => bytes <= self.dir.available_bytes(),
            // At best, the snapshot reuses every file in the directory.
            None => {
                let lacking = self.header.bytes.saturating_sub(self.dir.available_bytes());
                lacking == 0 || lacking <= self.dir.retained_bytes()
            }
        };
        if fits() || self.dir.remove_unused().map(|()| fits())? {
            return Ok(());
        }
        let path = self.dir.path().to_owned();
        Err(disk::Error::NoSpace { op: "receive a snapshot in", path, full: SpaceLimit::Disk }
            .into())
    }

    /// The header that started the transfer.
    pub fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// The offset of the next chunk.
    pub fn offset(&self) -> u64 {
        self.incoming.bytes()
    }

    /// The offset of the next byte that this node lacks. The sender may skip ahead to it.
    pub fn wanted(&self) -> u64 {
        self.incoming.wanted()
    }

    /// The byte ranges of the snapshot that this node already has; `None` until they are known.
    pub fn skippable(&self) -> Option<&[Range<u64>]> {
        self.incoming.skippable()
    }

    /// Whether all chunks have arrived.
    pub fn is_complete(&self) -> bool {
        self.offset() == self.header.bytes
    }

    /// Whether a chunk with this offset and length is a valid next chunk.
    pub fn is_next(&self, offset: u64, bytes: usize) -> bool {
        let left = self.header.bytes.saturating_sub(offset);
        let is_in_order =
            offset == self.offset() || (self.offset()..=self.wanted()).contains(&offset);
        is_in_order && bytes > 0 && bytes as u64 <= left
    }

    /// Appends a chunk for which [`Transfer::is_next`] is true.
    ///
    /// # Errors
    /// [`store::Error::Disk`], after which the transfer cannot continue.
    pub fn add(&mut self, offset: u64, chunk: &[u8]) -> Result<(), store::Error> {
        assert!(self.is_next(offset, chunk.len()), "bad chunk: {} bytes at {offset}", chunk.len());
        if offset > self.offset() {
            self.incoming.skip_to(offset)?;
        }
        let had_list = self.incoming.has_file_list();
        self.incoming.write(chunk)?;
        if !had_list && self.incoming.has_file_list() { self.check_space() } else { Ok(()) }
    }

    /// Verifies the complete file, and keeps it for the next start. Returns its index.
    ///
    /// # Errors
    /// As [`Transfer::install`].
    pub fn keep(self, cluster: &[u8; 16], dir: &snapshot::Dir) -> Result<Index, InstallError> {
        let path = self.incoming.finish(cluster)?;
        let meta = dir.meta(&path)?;
        proto::decode(&meta.membership, "membership").and_then(check_membership)?;
        Ok(meta.index)
    }

    /// Verifies the complete file and loads it.
    ///
    /// # Errors
    /// [`store::Error::Corrupt`] if the file is not a valid snapshot of this cluster, [`Malformed`]
    /// for an invalid membership, and I/O errors.
    pub fn install(
        self,
        from: NodeId,
        data: DataId,
        cluster: &[u8; 16],
        options: store::Options,
    ) -> Result<ReceivedSnapshot, InstallError> {
        let (store, meta) = self.incoming.load(cluster, options)?;
        let membership =
            proto::decode(&meta.membership, "membership").and_then(check_membership)?;
        let at = SnapshotAt { index: meta.index, term: meta.term };
        Ok(ReceivedSnapshot { from, data, term: self.header.term, at, membership, store })
    }
}

/// Decides when a node discards its own snapshot files to make space for a peer's snapshot. The
/// peer must first verify that entire snapshot, because the files may hold a last copy otherwise.
#[derive(Clone, Default)]
pub struct DiscardPolicy {
    /// The end of this node's log when it last rejected a snapshot for lack of disk space.
    lacked_space_at: Arc<Mutex<Option<u64>>>,
}

impl DiscardPolicy {
    pub fn on_no_space(&self, status: &Status) {
        *self.lacked_space_at.lock() = Some(status.last_log_index);
    }

    /// Whether the leader's snapshot needs the space. The first offer is always rejected, so that
    /// the leader probes whether its log would suffice.
    pub fn is_due(&self, header: &SnapshotHeader, status: &Status, dir: &snapshot::Dir) -> bool {
        let is_repeated = self.lacked_space_at.lock().take() == Some(status.last_log_index);
        is_repeated && Self::is_safe(header, status) && dir.fits_only_after_discarding(header.bytes)
    }

    /// The snapshot must end after this node's log, so that a quorum of others has all its entries.
    pub fn is_safe(header: &SnapshotHeader, status: &Status) -> bool {
        status.last_log_index < header.index.0
    }
}

/// Why a complete snapshot cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// The file is invalid or could not be accessed.
    #[error(transparent)]
    Store(#[from] store::Error),
    /// The snapshot's membership is invalid.
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

impl InstallError {
    pub fn is_no_space(&self) -> bool {
        matches!(self, InstallError::Store(store::Error::Disk(disk::Error::NoSpace { .. })))
    }

    /// Whether the received data is corrupt, as opposed to a local disk failure.
    pub fn is_corruption(&self) -> bool {
        matches!(
            self,
            InstallError::Store(store::Error::Corrupt { .. } | store::Error::SharedFileLost { .. })
        )
    }
}
