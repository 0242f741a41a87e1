//! Tests of the store through its public interface.

mod authors;
mod backups;
mod changes;
mod chunks;
mod compressed;
mod counts;
mod crash;
mod descriptors;
mod frozen;
mod golden;
mod history;
pub(crate) mod interleavings;
mod long_values;
mod lost_files;
mod migration;
mod model;
mod once;
mod partial;
#[cfg(model_check)]
mod publication;
mod read_cache;
mod reference;
mod repair;
mod results;
mod sessions;
mod shards;
mod shared_files;
mod snapshots;
mod stress;
mod traffic;
mod transfers;
mod value_files;

use super::{CommandEntry, Options, Range, Slice, Store};
use crate::proto::command::{Command, Op, Outcome, Principal, Revision, SessionId};
use crate::proto::level::Levels;
use crate::raft::Index;

/// Options with small shards and chunks, so that tests get several of each.
const OPTIONS: Options =
    Options { shard_bytes: 64 << 10, chunk_bytes: 16 << 10, ..Options::new(64 << 20, 7) };

/// A store with one session, whose writes get consecutive sequence numbers.
struct Client {
    store: Store,
    session: SessionId,
    seq: u64,
}

impl Client {
    fn new() -> Client {
        Client::of(newest(OPTIONS))
    }

    fn of(mut store: Store) -> Client {
        let session = open(&mut store);
        Client { store, session, seq: 0 }
    }

    fn write(&mut self, op: Op<'_>) -> Outcome {
        self.seq += 1;
        write(&mut self.store, self.session, self.seq, self.seq, op)
    }

    /// Builds the command that the next write would send.
    fn command<'a>(&self, op: Op<'a>) -> Command<'a> {
        let seq = self.seq + 1;
        Command::Write { session: self.session, seq, acked_below: seq, op }
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Outcome {
        self.write(Op::Put { key, value })
    }
}

/// Creates a store at the highest feature level.
fn newest(options: Options) -> Store {
    let mut store = Store::new(options).unwrap();
    store.level = Levels::OWN.highest;
    store.space.use_extents(true);
    store
}

fn next(store: &Store) -> Index {
    store.applied_index().next()
}

/// The session owner in tests that do not depend on the owner.
const OWNER: Principal = Principal(77);

/// Applies a command as the next entry, on behalf of `OWNER` or, if required, of the cluster.
fn apply(store: &mut Store, command: &Command<'_>) -> Outcome {
    store.apply(next(store), owner_of(command), command)
}

/// Like [`apply`], but in slices of `keys` keys, which readers must not notice.
fn apply_in_slices(store: &mut Store, command: &Command<'_>, keys: usize) -> Outcome {
    let visible = |store: &Store| {
        let (reader, metadata) = (store.reader(), store.metadata());
        let positions =
            (store.applied_index(), store.revision(), store.oldest(), metadata.revision);
        let first = reader.scan(Range::ALL, reader.revision()).next().map(|row| row.revision);
        (positions, reader.revision(), reader.oldest(), first)
    };
    let before = visible(store);
    let entry = CommandEntry { index: next(store), owner: owner_of(command), command, stamp: None };
    loop {
        match store.apply_slice(entry, None, &mut Slice::of(keys)) {
            Ok(outcome) => return outcome,
            Err(_) => assert_eq!(visible(store), before, "a part of {command:?} is visible"),
        }
    }
}

fn owner_of(command: &Command<'_>) -> Principal {
    if command.is_internal() { Principal::CLUSTER } else { OWNER }
}

fn open(store: &mut Store) -> SessionId {
    open_as(store, OWNER)
}

fn open_as(store: &mut Store, owner: Principal) -> SessionId {
    match store.apply(next(store), owner, &Command::OpenSession) {
        Outcome::SessionOpened(id) => id,
        other => panic!("{other:?}"),
    }
}

fn write(store: &mut Store, session: SessionId, seq: u64, acked_below: u64, op: Op<'_>) -> Outcome {
    apply(store, &Command::Write { session, seq, acked_below, op })
}

/// A small pseudorandom generator for test data (xorshift64*).
struct Random(u64);

impl Random {
    fn word(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.word() % bound
    }

    /// Uses no iterator, which would take most of the time in an unoptimized build.
    fn bytes(&mut self, len: u64) -> Vec<u8> {
        let mut bytes = vec![0; len as usize];
        let mut rest = &mut bytes[..];
        while let [byte, tail @ ..] = rest {
            *byte = self.word() as u8;
            rest = tail;
        }
        bytes
    }
}

#[test]
fn readers_and_checkpoints_can_be_sent_to_other_threads() {
    fn shared<T: Clone + Send + Sync>() {}
    fn sent<T: Send + 'static>() {}
    shared::<super::Reader>();
    sent::<super::Checkpoint>();
    sent::<Store>();
}

#[test]
fn only_a_command_that_changes_a_key_creates_a_revision() {
    let mut store = Store::new(OPTIONS).unwrap();
    let first = Revision(1);
    let newest = |store: &Store| (store.revision(), store.reader().revision());
    assert_eq!(newest(&store), (first, first));
    assert_eq!((store.oldest(), store.reader().oldest()), (first, first));
    let session = open(&mut store);
    let written = |revision, existed| Outcome::Written { revision, existed };
    let mut seq = 0;
    let mut write = |store: &mut Store, op| {
        seq += 1;
        self::write(store, session, seq, 1, op)
    };
    let put = Op::Put { key: b"k", value: b"v" };
    assert_eq!(write(&mut store, Op::Delete { key: b"k" }), written(1, false));
    assert_eq!(write(&mut store, put.clone()), written(2, false));
    // Putting the same value again still creates a revision.
    assert_eq!(write(&mut store, put.clone()), written(3, true));
    assert_eq!(write(&mut store, Op::Put { key: b"", value: b"" }), Outcome::KeyInvalid);
    for command in [
        Command::Clock { now_ms: 1000 },
        Command::Compact { below: 2 },
        Command::OpenSession,
        Command::CloseSession(SessionId(77)),
        Command::Write { session, seq: 2, acked_below: 1, op: put.clone() },
        Command::Write { session: SessionId(77), seq: 1, acked_below: 1, op: put },
    ] {
        apply(&mut store, &command);
        assert_eq!(newest(&store), (Revision(3), Revision(3)), "{command:?}");
    }
    store.advance(next(&store));
    assert_eq!(write(&mut store, Op::Delete { key: b"k" }), written(4, true));
    assert_eq!(newest(&store), (Revision(4), Revision(4)));
    assert_eq!(store.applied_index(), Index(13));
}
