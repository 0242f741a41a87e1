//! The WAL test fixture. `tests/wal` and `tests/privileged` include this file too.

use super::*;

/// A test fixture that drives a WAL's `Log` and `Writer` from one thread.
pub(super) struct Rig {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) options: Options,
    pub(super) log: Log,
    pub(super) writer: Writer,
    pub(super) recovered: RecoveredState,
}

pub(super) const OWNER: Identity = Identity { cluster: [7; 16], node: NodeId(3), data: DataId(11) };

pub(super) fn options(io: LogIo) -> Options {
    let segment_bytes = SEGMENT_BYTES_MIN;
    let prepare_on_thread = false;
    Options {
        segment_bytes,
        io,
        cache_bytes: MEMORY_BYTES,
        prepare_on_thread,
        salt_seed: 42,
        entries_retained: 0,
    }
}

impl Rig {
    pub(super) fn open(disk: Arc<dyn Disk>, dir: &Path, options: Options) -> Result<Rig, Error> {
        let opened = match open(disk.clone(), dir, OWNER, options)? {
            OpenOutcome::Intact(opened) => *opened,
            OpenOutcome::Corrupt(corrupt) => return Err(corrupt.error()),
        };
        let OpenedLog { log, writer, recovered } = opened;
        Ok(Rig { disk, dir: dir.to_owned(), options, log, writer, recovered })
    }

    pub(super) fn memory(io: LogIo) -> (MemDisk, Rig) {
        let disk = MemDisk::new();
        let rig = Rig::open(Arc::new(disk.clone()), Path::new("/data/wal"), options(io)).unwrap();
        (disk, rig)
    }

    pub(super) fn reopen(self) -> Rig {
        let Rig { disk, dir, options, log, writer, .. } = self;
        drop((log, writer));
        Rig::open(disk, &dir, options).unwrap()
    }

    /// Appends `count` entries of `term` with bodies of `bytes`, in one batch.
    pub(super) fn append(&mut self, count: u64, term: u64, bytes: usize) -> Batch {
        let first = self.log.last_index().next();
        let mut builder = BatchBuilder::new(first);
        for i in 0..count {
            let body = vec![(first.0 + i) as u8 ^ term as u8; bytes];
            builder.push(Term(term), EntryKind::Command, &body);
        }
        let batch = builder.finish();
        self.log.append(batch.clone());
        batch
    }

    pub(super) fn sync(&mut self) {
        self.try_sync().unwrap();
    }

    pub(super) fn try_sync(&mut self) -> Result<(), Error> {
        let report = self.writer.write_and_sync(self.log.take_pending())?;
        self.log.on_persisted(report);
        Ok(())
    }

    /// All readable entries, read with `read`.
    pub(super) fn contents(&self) -> Vec<Entry> {
        if self.log.last_index() < self.log.first_index() {
            return Vec::new();
        }
        let mut entries = Vec::new();
        let mut next = self.log.first_index();
        while next <= self.log.last_index() {
            for batch in self.log.read(next, self.log.last_index(), 1000).unwrap() {
                assert_eq!(batch.first_index(), next);
                next = batch.last_index().next();
                entries.extend(batch.entries());
            }
        }
        entries
    }

    /// The names of the files in the WAL directory with this suffix.
    pub(super) fn files(&self, suffix: &str) -> Vec<String> {
        let mut names = self.disk.list(&self.dir).unwrap();
        names.retain(|name| name.ends_with(suffix));
        names
    }
}

pub(super) fn hard(term: u64, vote: u64, commit: u64) -> HardState {
    let voted_for = (vote != 0).then_some(NodeId(vote));
    HardState { term: Term(term), voted_for, commit_index: Index(commit) }
}
