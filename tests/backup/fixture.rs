//! A simulated cluster that records its log, and the targets that it is backed up to.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use harness::s3::FakeS3;
use quicraft::backup::{
    Backup, Error, Mark, Options, Recovered, RecoveryOptions, RecoveryTarget, Segment, Target,
    Timeline,
};
use quicraft::disk::{Disk, MemDisk};
use quicraft::proto::author::{Author, EntryStamp, Stamp};
use quicraft::proto::command::{Command, Op, Principal, Revision, SessionId};
use quicraft::proto::level::Levels;
use quicraft::raft::{EntryKind, Index, Term};
use quicraft::store::snapshot::{Dir, SnapshotMeta};
use quicraft::store::{self, Outgoing, Pace, Range, Rebase, Recovery, Store};
use quicraft::wal::BatchBuilder;
use tempfile::TempDir;

/// 2026-01-01T00:00:00Z.
pub(crate) const START_MS: u64 = 1_767_225_600_000;
pub(crate) const HOUR_MS: u64 = 3_600_000;
/// A time after everything that the tests simulate, and after the real modification times.
pub(crate) const LATER_MS: u64 = 3 * START_MS;
pub(crate) const RECOVERY: RecoveryOptions = RecoveryOptions {
    store: store::Options::new(256 << 20, 7),
    scratch: store::Scratch::Memory,
    store_bytes_max: 128 << 20,
    load_bytes_max: 136 << 20,
    now_ms: LATER_MS,
};

/// A store, with the log that produced it. The wall clock advances by 10 ms before each entry.
pub(crate) struct Cluster {
    pub(crate) timeline: Timeline,
    pub(crate) parent: Option<u64>,
    pub(crate) store: Store,
    pub(crate) now_ms: u64,
    pub(crate) term: Term,
    pub(crate) has_stamps: bool,
    /// Each entry's term, body and commit time, and the state hash after it.
    log: Vec<(Term, Vec<u8>, u64, u64)>,
    /// The index of the first entry in `log`.
    first_index: u64,
    pub(crate) archived: u64,
}

impl Cluster {
    pub(crate) fn new(id: u64) -> Cluster {
        let mut cluster = Cluster {
            timeline: Timeline { cluster: "prod".to_owned(), id },
            parent: None,
            store: Store::new(RECOVERY.store).unwrap(),
            now_ms: START_MS,
            term: Term(1),
            has_stamps: true,
            log: Vec::new(),
            first_index: 1,
            archived: 0,
        };
        cluster.apply(&Command::OpenSession);
        cluster.apply(&Command::RaiseLevel { to: Levels::OWN.highest });
        cluster
    }

    /// A cluster with backups enabled, one key, and a first backup.
    pub(crate) fn backed_up(id: u64, target: &Target) -> Cluster {
        let mut cluster = Cluster::new(id);
        target.prepare(&cluster.timeline).unwrap();
        cluster.put_some(1);
        cluster.back_up(target).unwrap();
        cluster
    }

    /// A cluster that starts from a recovered state at the revision `first`. With a new `name`, it
    /// has a new CA.
    pub(crate) fn restored(
        Recovered { mut store, backup, .. }: Recovered,
        id: u64,
        name: Option<String>,
        first: Revision,
    ) -> Cluster {
        store.rebase(&Rebase { keeps_ca: name.is_none(), ..Rebase::to(first) });
        let index = store.applied_index().0;
        Cluster {
            timeline: Timeline { cluster: name.unwrap_or(backup.timeline.cluster), id },
            parent: Some(backup.timeline.id),
            store,
            log: Vec::new(),
            first_index: index + 1,
            archived: index,
            ..Cluster::new(id)
        }
    }

    pub(crate) fn apply(&mut self, command: &Command<'_>) {
        self.now_ms += 10;
        let owner = if command.is_internal() { Principal::CLUSTER } else { Principal(7) };
        let mut body = owner.to_bytes().to_vec();
        body.append(&mut postcard::to_vec(command).unwrap());
        let mut author = Vec::new();
        let name = format!("client-{}", self.index() % 3);
        quicraft::proto::encode(&Author::of_client(&name, true, None), &mut author);
        let stamp = EntryStamp { time_ms: Some(self.now_ms), author: Some(&author) };
        let stamp = (self.has_stamps && matches!(command, Command::Write { .. })).then_some(stamp);
        stamp.iter().for_each(|stamp| quicraft::proto::encode(stamp, &mut body));
        self.store.apply_stamped(self.store.applied_index().next(), owner, command, stamp);
        self.log.push((self.term, body, self.now_ms, self.store.state_hash()));
    }

    pub(crate) fn write(&mut self, op: Op<'_>) {
        let seq = self.index();
        self.apply(&Command::Write { session: SessionId(1), seq, acked_below: seq, op });
    }

    pub(crate) fn put_some(&mut self, count: u64) {
        for _ in 0..count {
            let key = format!("key-{}", self.index() % 7);
            let value = format!("{}-{}", self.timeline.id, self.index());
            let revision = self.store.revision();
            self.write(Op::Put { key: key.as_bytes(), value: value.as_bytes() });
            assert_eq!(self.store.revision(), revision.next());
        }
    }

    /// Returns to an archived revision as `quicraft log salvage` does, and takes the next backup.
    pub(crate) fn salvage(&mut self, kept: Revision, target: &Target) {
        let first = self.store.revision().plus(1000);
        self.store = target.recover(RecoveryTarget::Revision(kept), &RECOVERY).unwrap().store;
        let recovery = Some(Recovery::new(Recovery::SALVAGE, kept.0));
        self.store.rebase(&Rebase {
            recovery,
            keeps_ca: true,
            is_salvage: true,
            ..Rebase::to(first)
        });
        self.log.clear();
        (self.archived, self.first_index) = (self.index(), self.index() + 1);
        self.back_up(target).unwrap();
    }

    pub(crate) fn index(&self) -> u64 {
        self.store.applied_index().0
    }

    /// The current state as a snapshot stream, as a node would upload it.
    pub(crate) fn snapshot(&mut self) -> Vec<u8> {
        let disk: Arc<dyn Disk> = Arc::new(MemDisk::default());
        let dir = Dir::new(disk, "/snapshots".into()).sharing_files();
        dir.create().unwrap();
        let index = self.store.applied_index();
        let meta =
            SnapshotMeta { cluster: [1; 16], index, term: self.term, membership: Vec::new() };
        self.store.checkpoint().write(&dir, &meta, &Pace::default(), &mut || ()).unwrap();
        let outgoing = Outgoing::open(&dir, index).unwrap().unwrap();
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < outgoing.bytes() {
            bytes.extend(outgoing.read(bytes.len() as u64, 1 << 20).unwrap());
        }
        bytes
    }

    pub(crate) fn back_up(&mut self, target: &Target) -> Result<Backup, Error> {
        let snapshot = self.snapshot();
        target.upload_backup(&self.timeline, self.now_ms, self.parent, &mut snapshot.as_slice())
    }

    /// The entries `first..=last`, each with a mark.
    pub(crate) fn segment(&self, first: u64, last: u64) -> Segment {
        let mut builder = BatchBuilder::new(Index(first));
        let mut marks = Vec::new();
        let [first, last] = [first, last].map(|index| (index - self.first_index) as usize);
        for (term, body, time_ms, _) in &self.log[first..=last] {
            let index = builder.push(*term, EntryKind::Command, body);
            marks.push(Mark { index, time_ms: *time_ms });
        }
        let state_hash = Some(self.log[last].3);
        Segment { batches: vec![builder.finish()], time_ms: self.now_ms, marks, state_hash }
    }

    /// Uploads the entries that are not archived yet as one segment.
    pub(crate) fn archive(&mut self, target: &Target) -> Result<(), Error> {
        target.upload_segment(&self.timeline, &self.segment(self.archived + 1, self.index()))?;
        self.archived = self.index();
        Ok(())
    }

    /// Writes `count` keys and archives them.
    pub(crate) fn put_archived(&mut self, count: u64, target: &Target) {
        self.put_some(count);
        self.archive(target).unwrap();
    }

    /// Merges all segments but the last.
    pub(crate) fn merge(&self, target: &Target) -> Result<(), Error> {
        let merged = target.merge(&self.timeline, &mut Index(0), LATER_MS, &|| false);
        merged.map(|flow| assert!(flow.is_break()))
    }

    /// Checks that the target restores exactly the current state.
    #[track_caller]
    pub(crate) fn assert_recoverable(&self, target: &Target) -> Recovered {
        let recovered = target.recover(RecoveryTarget::Latest, &RECOVERY).unwrap();
        assert_eq!(recovered.store.state_hash(), self.store.state_hash());
        assert!(rows(&recovered.store) == rows(&self.store));
        assert!(stamps(&recovered.store) == stamps(&self.store));
        recovered
    }
}

/// The keys of a store, with their values, revisions and leases.
pub(crate) fn rows(store: &Store) -> Vec<(Vec<u8>, Vec<u8>, u64, u64)> {
    let reader = store.reader();
    let scan = reader.scan(Range::ALL, store.revision());
    scan.map(|row| (row.key.to_vec(), row.value.to_vec(), row.revision.0, row.lease)).collect()
}

/// The author and time of each revision in a store's history.
fn stamps(store: &Store) -> Vec<(u64, Stamp)> {
    store.reader().stamps((store.oldest().0..=store.revision().0).map(Revision))
}

/// The message of a recovery that must fail.
#[track_caller]
pub(crate) fn refusal(target: &Target, point: RecoveryTarget) -> String {
    target.recover(point, &RECOVERY).map(|it| it.store.revision()).unwrap_err().to_string()
}

#[track_caller]
pub(crate) fn assert_contains(text: impl ToString, part: &str) {
    let text = text.to_string();
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

/// Opens a target with the given environment instead of the process environment.
pub(crate) fn open(location: &str, env: Vec<(String, String)>) -> Target {
    // Small pages make the tests exercise pagination.
    let options = Options { env, names_max: 16, ..Options::default() };
    Target::open(&location.parse().unwrap(), options).unwrap()
}

/// What is behind a target, for tests that inspect or damage its objects.
pub(crate) enum Storage {
    Directory(TempDir),
    Bucket(FakeS3),
}

impl Storage {
    pub(crate) fn directory() -> (Storage, Target) {
        let dir = tempfile::tempdir().unwrap();
        let target = open(dir.path().to_str().unwrap(), Vec::new());
        (Storage::Directory(dir), target)
    }

    /// A target of each kind.
    pub(crate) fn all() -> [(Storage, Target); 2] {
        let s3 = FakeS3::start();
        let target = open(&s3.url("backups/prod"), s3.env());
        [Storage::directory(), (Storage::Bucket(s3), target)]
    }

    pub(crate) fn open(&self, location: &str) -> Target {
        match self {
            Storage::Directory(_) => open(location, Vec::new()),
            Storage::Bucket(s3) => open(location, s3.env()),
        }
    }

    /// Opens the directory of one cluster in a directory target.
    pub(crate) fn open_timeline(&self, cluster: &Cluster) -> Target {
        let Storage::Directory(root) = self else { panic!("the target is not a directory") };
        self.open(root.path().join(cluster.timeline.to_string()).to_str().unwrap())
    }

    /// The sorted paths or keys of the objects whose names end with `suffix`.
    pub(crate) fn find(&self, suffix: &str) -> Vec<String> {
        let mut keys = match self {
            Storage::Directory(dir) => files(dir.path()),
            Storage::Bucket(s3) => s3.keys(),
        };
        keys.retain(|key| key.ends_with(suffix));
        keys.sort();
        keys
    }

    pub(crate) fn edit(&self, key: &str, edit: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = match self {
            Storage::Directory(_) => fs::read(key).unwrap(),
            Storage::Bucket(s3) => s3.get(key),
        };
        edit(&mut bytes);
        match self {
            Storage::Directory(_) => fs::write(key, bytes).unwrap(),
            Storage::Bucket(s3) => s3.put(key, bytes),
        }
    }

    pub(crate) fn flip_bit(&self, key: &str) {
        self.edit(key, |bytes| {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
        });
    }

    pub(crate) fn delete(&self, key: &str) {
        match self {
            Storage::Directory(_) => fs::remove_file(key).unwrap(),
            Storage::Bucket(s3) => s3.delete(key),
        }
    }
}

fn files(path: &Path) -> Vec<String> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| files(&entry.unwrap().path())).collect(),
        Err(_) => vec![path.to_str().unwrap().to_owned()],
    }
}
