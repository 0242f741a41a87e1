//! Writes the `member` directory with which etcd continues a member's Raft log.
//!
//! The committed state becomes etcd's database and a Raft snapshot. Each later entry becomes etcd
//! entries of the same term and with the same effect, and the term and the vote are preserved. The
//! members are therefore converted independently, however their logs differ: etcd elects a leader
//! that has every acknowledged write (Raft 5.4.1), sends its snapshot to a lagging member, and
//! overwrites entries that were never committed.
//!
//! # Invariants
//!
//! - An entry has the same etcd indexes and content on every member, whether a member writes it to
//!   the WAL or includes it in the database. This preserves the Log Matching Property.
//! - The database includes only committed entries, because etcd can never undo them.

mod cluster;
mod entries;
mod raft_files;

use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use self::cluster::EtcdCluster;
use self::entries::Translator;
use self::raft_files::Segment;
use super::error::Error;
use super::raft_records::Position;
use super::save::{Snapshot, compaction_rows};
use crate::datadir::EtcdDir;
use crate::disk::{self, Disk, NewFile, OsDisk, PacedWriter, write_new};
use crate::proto::lease::{LeaseId, LeaseInfo};
use crate::raft::Term;
use crate::store::{Store, Unreadable};

/// A `member` directory that has its database, and whose WAL is being built.
pub struct MemberWriter {
    segment_path: PathBuf,
    committed: Position,
    translator: Translator,
    segment: Segment,
    bytes: u64,
}

impl MemberWriter {
    /// Durably writes a committed state, whose last entry has the term `term`, into `dir`.
    /// `has_unconverted`: other members still have the files that etcd wrote before the takeover.
    ///
    /// # Errors
    /// Disk errors.
    pub fn create(
        dir: &Path,
        cluster: &EtcdCluster,
        store: &Store,
        term: Term,
        has_unconverted: bool,
    ) -> Result<MemberWriter, Error> {
        let translator = Translator::new(store);
        // etcd rejects a database without a term.
        let committed = Position { index: translator.index(), term: term.0.max(1) };
        let Position { index, term } = committed;
        let snapshot = raft_files::snapshot(cluster, committed);
        let [path, segment_path] = EtcdDir::staged_files(dir);
        write(&path.with_file_name(format!("{term:016x}-{index:016x}.snap")), &snapshot)?;

        // Each lease restarts with its full TTL, as after any restart of etcd.
        let leases = store.leases_after(LeaseId::NONE).map(|(id, lease)| LeaseInfo {
            id,
            ttl_s: lease.ttl_s,
            left_ms: lease.ttl_s.saturating_mul(1000),
            keys: 0,
        });
        let (metadata, mut rows) = (Arc::clone(store.metadata()), cluster.rows(index, term));
        if has_unconverted && (1..store.revision().0).contains(&store.oldest().0) {
            // etcd's hashes cover the sub-revisions of compacted history, which the store does not
            // keep. etcd compares them only between members with the same compaction revision.
            rows.extend(compaction_rows(store.oldest().next()));
        }
        let database =
            Snapshot::with_rows(store.reader(), store.revision(), leases.collect(), metadata, rows);
        let written = NewFile::create(path.clone(), MODE, true).and_then(|file| {
            database.write_database(PacedWriter::new(file.file().try_clone()?))?;
            file.publish()
        });
        written.map_err(|error| match error.downcast::<Unreadable>() {
            Ok(unreadable) => unreadable.into(),
            Err(source) => Error::Write { path, source },
        })?;
        let segment = Segment::new(cluster, committed);
        Ok(MemberWriter { segment_path, committed, translator, segment, bytes: database.bytes() })
    }

    /// Appends the uncommitted entry that `store` has just applied.
    ///
    /// # Errors
    /// [`Error::Uncommitted`] if no etcd request has exactly the effect of the entry.
    pub fn append(&mut self, store: &Store, term: Term) -> Result<(), Error> {
        let first = self.translator.index() + 1;
        for (index, request) in (first..).zip(self.translator.translate(store)?) {
            self.segment.append(Position { index, term: term.0.max(1) }, request);
        }
        Ok(())
    }

    /// Durably writes the WAL, with the member's current term and the member that it voted for.
    /// Returns the size of the database and of the entries that etcd may still apply to it.
    ///
    /// # Errors
    /// Disk errors.
    pub fn finish(self, term: Term, vote: Option<u64>) -> Result<u64, Error> {
        let wal = self.segment.finish(term.0.max(self.committed.term), vote, self.committed.index);
        write(&self.segment_path, &wal).map(|()| self.bytes + wal.len() as u64)
    }
}

fn write(path: &Path, content: &[u8]) -> Result<(), Error> {
    let dir = disk::parent(path);
    OsDisk.create_dir(dir)?;
    OsDisk.sync_dir(disk::parent(dir))?;
    write_new(path, MODE, true, content)
        .map_err(|source| Error::Write { path: path.to_owned(), source })
}

const MODE: u32 = 0o600;
