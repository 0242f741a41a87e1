//! Watchers compared with a list of all changes, through compactions, restarts and snapshots.

mod interleavings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::*;
use crate::batch_size;
use crate::disk::MemDisk;
use crate::proto::client::ChangeKinds;
use crate::proto::command::{Command, Op, Outcome, Principal, Revision, SessionId};
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{NewLease, NewValue, Step, Txn};
use crate::raft::Term;
use crate::store::snapshot::{Dir, SnapshotMeta};
use crate::store::{Change, Options, Pace, Store};
use crate::test_size::test_size;

/// A small generator of test data (xorshift64*).
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) % bound
    }

    fn key(&mut self) -> Vec<u8> {
        format!("{:02}", self.below(KEYS)).into_bytes()
    }
}

const KEYS: u64 = 40;
const OPTIONS: Options = Options::new(512 << 20, 7);

/// A change that the test made to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ModelChange {
    revision: Revision,
    key: Vec<u8>,
    now: Option<Vec<u8>>,
    before: Option<Vec<u8>>,
}

/// A store, and the complete history of its changes.
struct World {
    store: Store,
    session: SessionId,
    seq: u64,
    state: BTreeMap<Vec<u8>, Vec<u8>>,
    history: Vec<ModelChange>,
}

impl World {
    fn new() -> World {
        let mut store = Store::new(OPTIONS).unwrap();
        let index = store.applied_index().next();
        let opened = store.apply(index, Principal(1), &Command::OpenSession);
        let Outcome::SessionOpened(session) = opened else { panic!("{opened:?}") };
        World { store, session, seq: 0, state: BTreeMap::new(), history: Vec::new() }
    }

    /// Changes these keys in one revision: `None` removes a key.
    fn change(&mut self, keys: &[(Vec<u8>, Option<Vec<u8>>)]) {
        let steps = keys.iter().map(|(key, value)| match value {
            Some(value) => {
                let value = NewValue::Set(value);
                let lease = NewLease::None;
                Step::Put { key, value, lease, previous: false }
            }
            None => Step::Delete { keys: KeyRange::key(key), previous: false },
        });
        self.transact(Txn { steps: steps.collect() });
        for (key, now) in keys {
            self.on_changed(key, now.clone());
        }
    }

    /// Removes a range in one revision.
    fn clear(&mut self, keys: KeyRange<'_>) {
        self.transact(Txn { steps: vec![Step::Delete { keys, previous: false }] });
        let gone: Vec<Vec<u8>> =
            self.state.keys().filter(|key| keys.contains(key)).cloned().collect();
        gone.iter().for_each(|key| self.on_changed(key, None));
    }

    fn on_changed(&mut self, key: &[u8], now: Option<Vec<u8>>) {
        let before = match &now {
            Some(value) => self.state.insert(key.to_vec(), value.clone()),
            None => self.state.remove(key),
        };
        if now.is_some() || before.is_some() {
            let revision = self.store.revision();
            self.history.push(ModelChange { revision, key: key.to_vec(), now, before });
        }
    }

    fn transact(&mut self, txn: Txn<'_>) {
        self.seq += 1;
        let session = self.session;
        let seq = self.seq;
        let command = Command::Write { session, seq, acked_below: seq, op: Op::Transact(txn) };
        let index = self.store.applied_index().next();
        let outcome = self.store.apply(index, Principal(1), &command);
        assert!(matches!(outcome, Outcome::Transacted { .. }), "{outcome:?}");
    }

    fn change_some(&mut self, random: &mut Random) {
        let keys: BTreeSet<Vec<u8>> = (0..=random.below(4)).map(|_| random.key()).collect();
        let mut keys: Vec<_> = keys.into_iter().map(|key| (key, None)).collect();
        for (_, value) in &mut keys {
            *value = (random.below(3) > 0).then(|| vec![b'v'; random.below(30) as usize]);
        }
        if random.below(2) == 0 {
            keys.reverse();
        }
        self.change(&keys);
    }

    /// Writes or deletes most keys of a range in one revision.
    fn change_many(&mut self, random: &mut Random) {
        let (from, to) = (random.key(), random.key());
        if random.below(2) == 0 {
            return self.clear(KeyRange::between(&from, (from < to).then_some(&to)));
        }
        let keys = (0..KEYS).map(|key| format!("{key:02}").into_bytes());
        let mut keys: Vec<_> = keys.map(|key| (key, Some(b"many".to_vec()))).collect();
        keys.retain(|_| random.below(8) > 0);
        keys.rotate_left(random.below(KEYS / 2) as usize);
        self.change(&keys);
    }

    /// Advances a hub to the store's revision.
    fn advance(&self, hub: &Hub) {
        let at = self.store.revision();
        while hub.advance(&self.store.reader(), at) < at {}
    }

    fn compact(&mut self, below: Revision) {
        let index = self.store.applied_index().next();
        self.store.apply(index, Principal::CLUSTER, &Command::Compact { below: below.0 });
    }

    /// Reloads the store from a snapshot file, as a restart or a snapshot install would.
    fn reload(&mut self) {
        let dir = Dir::new(Arc::new(MemDisk::new()), "/snapshots".into());
        dir.create().unwrap();
        let index = self.store.applied_index();
        let meta = SnapshotMeta { cluster: [7; 16], index, term: Term(1), membership: Vec::new() };
        let checkpoint = self.store.checkpoint();
        let info = checkpoint.write(&dir, &meta, &Pace::default(), &mut || ()).unwrap();
        self.store.replace(Store::load(&dir, &info.path, OPTIONS).unwrap().0);
    }
}

/// A watcher, and the state needed to verify what it reports.
struct Client {
    watcher: Watcher,
    keys: (Vec<u8>, Option<Vec<u8>>),
    kinds: ChangeKinds,
    from: Revision,
    /// The index of the first change in the history that has not been checked yet.
    next: usize,
    /// The last revision that the watcher has reported completely.
    until: Revision,
    /// Whether the watcher is caught up and has not been notified since.
    is_waiting: bool,
    is_fragment: bool,
}

impl Client {
    fn new(
        hub: &Arc<Hub>,
        notifier: &Arc<Notifier>,
        number: u64,
        world: &World,
        random: &mut Random,
    ) -> Client {
        let oldest = world.store.oldest().0;
        let newest = world.store.revision().0;
        let from = Revision(oldest + random.below(newest - oldest + 5));
        let keys = (random.key(), (random.below(3) > 0).then(|| random.key()));
        let kinds = match random.below(8) {
            0 => ChangeKinds::Puts,
            1 => ChangeKinds::Deletes,
            2 => ChangeKinds::None,
            _ => ChangeKinds::All,
        };
        let spec = WatchSpec { keys: range(&keys), from, kinds, previous: random.below(2) == 0 };
        let watcher = Watcher::new(hub, &spec, Arc::clone(notifier), number);
        let until = Revision(from.0 - 1);
        Client { watcher, keys, kinds, from, next: 0, until, is_waiting: false, is_fragment: false }
    }

    /// The next change that the watcher must report, if its revision is at most `last`.
    fn expected<'w>(&mut self, made: &'w [ModelChange], last: Revision) -> Option<&'w ModelChange> {
        loop {
            let next = made.get(self.next).filter(|made| made.revision <= last)?;
            self.next += 1;
            let is_kind = match self.kinds {
                ChangeKinds::All => true,
                ChangeKinds::Puts => next.now.is_some(),
                ChangeKinds::Deletes => next.now.is_none(),
                ChangeKinds::None => false,
            };
            if is_kind && next.revision >= self.from && range(&self.keys).contains(&next.key) {
                return Some(next);
            }
        }
    }

    /// Reads once, up to revision `at`. Returns false if the needed history is compacted.
    fn read(&mut self, world: &World, at: Revision) -> bool {
        let reader = world.store.reader();
        let oldest = world.store.oldest();
        let before = self.watcher.position();
        let batch = match self.watcher.read(&reader, at) {
            Ok(batch) => batch,
            Err(compacted) => {
                assert_eq!(compacted.oldest, oldest);
                assert!(!self.is_waiting && self.until.next() < oldest, "{} {oldest}", self.until);
                return false;
            }
        };
        assert!(before.revision > at || self.watcher.position() > before, "stuck at {before:?}");
        for change in &batch.changes {
            let expected = self.expected(&world.history, at).expect("one change too many");
            let mut found = to_model(change);
            if expected.revision == oldest {
                found.before.clone_from(&expected.before);
            }
            assert_eq!(found, *expected);
        }
        let last = batch.changes.last().map(|last| last.revision());
        assert!(last.is_none_or(|last| last <= batch.until));
        assert!(!batch.is_fragment || last.is_none_or(|last| last == batch.until));
        assert_eq!(batch.ends_fragments, self.is_fragment && !batch.is_fragment);
        if !batch.is_fragment {
            let missing = self.expected(&world.history, batch.until);
            assert_eq!(missing, None, "missing up to {}", batch.until);
        }
        (self.is_waiting, self.is_fragment) = (!batch.more, batch.is_fragment);
        self.until = self.until.max(Revision(batch.until.0 - u64::from(batch.is_fragment)));
        true
    }
}

fn range((from, to): &(Vec<u8>, Option<Vec<u8>>)) -> KeyRange<'_> {
    match to {
        Some(to) if to == from => KeyRange::ALL,
        Some(to) => KeyRange { from, to: End::Before(to) },
        None => KeyRange::key(from),
    }
}

fn to_model(change: &Change<'_>) -> ModelChange {
    let value = |found: crate::store::Versioned<'_>| found.value.to_vec();
    let now = change.value().map(value);
    let before = change.prev_value().map(value);
    ModelChange { revision: change.revision(), key: change.key().to_vec(), now, before }
}

/// Random watchers of one hub, and counts of what has happened to them.
struct Crowd {
    hub: Arc<Hub>,
    notifier: Arc<Notifier>,
    clients: BTreeMap<u64, Client>,
    compacted: usize,
    notifications: usize,
    quiet: usize,
    fragments: usize,
}

impl Crowd {
    /// Advances the hub, but not always completely, and returns the revision that it has reached.
    fn advance(&mut self, world: &World, random: &mut Random) -> Revision {
        if random.below(4) > 0 {
            world.advance(&self.hub);
        }
        let matched = self.hub.advance(&world.store.reader(), world.store.revision());
        if random.below(60) == 0 {
            self.hub.wake_all();
        }
        for number in self.notifier.take() {
            // The notified watcher may have been dropped.
            if let Some(client) = self.clients.get_mut(&number) {
                client.is_waiting = false;
                self.notifications += 1;
            }
        }
        matched
    }

    /// Checks that the waiting watchers have missed nothing up to revision `matched`.
    fn check_waiting(&mut self, world: &World, matched: Revision) {
        for client in self.clients.values_mut().filter(|client| client.is_waiting) {
            self.quiet += 1;
            assert_eq!(client.expected(&world.history, matched), None, "missed notification");
            let next = client.watcher.next_revision();
            assert_eq!(client.watcher.progress(), (next <= matched.next()).then_some(matched));
            client.until = client.until.max(matched);
        }
    }

    /// Lets most watchers read. `before` is the revision from before the last writes.
    fn read(&mut self, world: &World, before: Revision, random: &mut Random) {
        self.clients.retain(|number, client| {
            // Some watchers read rarely, and some read even though nothing has changed.
            let is_slow = number % 5 == 0 && random.below(60) > 0;
            if is_slow || (client.is_waiting && random.below(9) > 0) {
                return true;
            }
            // A reader on another thread may still see the revision from before the last write.
            let at = if random.below(3) == 0 { before } else { world.store.revision() };
            for _ in 0..=random.below(16) {
                if !client.read(world, at) {
                    self.compacted += 1;
                    return false;
                }
                self.fragments += usize::from(client.is_fragment);
                if client.is_waiting {
                    break;
                }
            }
            random.below(400) > 0
        });
        assert_eq!(self.hub.watchers(), self.clients.len());
    }
}

/// Runs random writes and watchers with batches of this many items, or of the full size for 0.
fn run_model(batch_items: usize, rounds: u64) -> Crowd {
    batch_size::shrink(batch_items);
    let mut random = Random(11 + batch_items as u64);
    let mut world = World::new();
    let (hub, notifier, clients) = (Arc::new(Hub::new(5)), Arc::default(), BTreeMap::new());
    let mut crowd =
        Crowd { hub, notifier, clients, compacted: 0, notifications: 0, quiet: 0, fragments: 0 };
    for round in 0..rounds {
        let before = world.store.revision();
        for _ in 0..random.below(if round % 100 == 0 { 600 } else { 8 }) {
            match random.below(12) {
                0 => world.change_many(&mut random),
                _ => world.change_some(&mut random),
            }
        }
        match random.below(60) {
            0 => world.reload(),
            1 => {
                let newest = world.store.revision().0;
                world.compact(Revision(newest.saturating_sub(random.below(400)).max(1)));
            }
            _ => {}
        }

        let matched = crowd.advance(&world, &mut random);
        crowd.check_waiting(&world, matched);
        if crowd.clients.len() < 60 {
            let client = Client::new(&crowd.hub, &crowd.notifier, round, &world, &mut random);
            crowd.clients.insert(round, client);
        }
        crowd.read(&world, before, &mut random);
    }
    crowd
}

#[test]
fn each_watcher_sees_each_change_to_its_keys_once_and_in_order() {
    let Crowd { compacted, notifications, quiet, .. } = run_model(0, test_size(1200, 4000));
    assert!(
        compacted > 20 && notifications > 1000 && quiet > 1000,
        "{compacted} {notifications} {quiet}"
    );
}

#[test]
fn the_changes_of_a_watcher_do_not_depend_on_the_size_of_batches() {
    for batch_items in 1..=8 {
        let Crowd { notifications, quiet, fragments, .. } =
            run_model(batch_items, test_size(200, 4000));
        assert!(notifications > 50 && quiet > 50 && fragments > 50, "batches of {batch_items}");
    }
}

/// Creates a watcher that starts at revision 1.
fn client(
    hub: &Arc<Hub>,
    notifier: &Arc<Notifier>,
    keys: [&[u8]; 2],
    kinds: ChangeKinds,
) -> Client {
    let from = keys[0].to_vec();
    let to = (!keys[1].is_empty()).then(|| keys[1].to_vec());
    let keys = (from, to);
    let from = Revision(1);
    let spec = WatchSpec { keys: range(&keys), from, kinds, previous: false };
    let watcher = Watcher::new(hub, &spec, Arc::clone(notifier), 0);
    let until = Revision(0);
    Client { watcher, keys, kinds, from, next: 0, until, is_waiting: false, is_fragment: false }
}

/// Reads until the watcher is caught up. Returns the number of reads, and how many of them ended in
/// the middle of a revision.
fn read_all(client: &mut Client, world: &World) -> (usize, usize) {
    let (mut reads, mut fragmented) = (0, 0);
    client.is_waiting = false;
    while !client.is_waiting {
        assert!(client.read(world, world.store.revision()));
        reads += 1;
        fragmented += usize::from(client.is_fragment);
    }
    assert_eq!(client.expected(&world.history, world.store.revision()), None);
    (reads, fragmented)
}

#[test]
fn a_large_revision_is_split_into_flagged_fragments() {
    let hub = Arc::new(Hub::new(5));
    let notifier = Arc::new(Notifier::default());
    let mut world = World::new();
    let keys: Vec<Vec<u8>> = (0..20_000).map(|key| format!("{key:05}").into_bytes()).collect();
    for keys in keys.chunks(100) {
        let keys: Vec<_> = keys.iter().map(|key| (key.clone(), Some(Vec::new()))).collect();
        world.change(&keys);
    }
    world.advance(&hub);
    let cases = [([&b""[..], b"\xff"], ChangeKinds::All), ([b"19000", b""], ChangeKinds::All)];
    let cases = cases.into_iter().chain([([&b""[..], b"\xff"], ChangeKinds::Puts)]);
    let mut clients: Vec<_> =
        cases.map(|(keys, kinds)| client(&hub, &notifier, keys, kinds)).collect();
    for client in &mut clients {
        assert_eq!(read_all(client, &world).1, 0, "a small revision was fragmented");
    }
    world.clear(KeyRange::ALL);
    world.advance(&hub);
    assert_eq!(notifier.take().len(), 3);
    let found = clients.iter_mut().map(|client| read_all(client, &world).1);
    assert_eq!(found.collect::<Vec<_>>(), [2, 0, 0]);

    // A few changes with large values, far back in the history.
    let mut world = World::new();
    world.change(&[b"a", b"b", b"c", b"d", b"e"].map(|key| (key.to_vec(), Some(vec![1; 600_000]))));
    (0..500).for_each(|_| world.change(&[(b"z".to_vec(), Some(Vec::new()))]));
    let hub = Arc::new(Hub::new(5));
    world.advance(&hub);
    let mut long = client(&hub, &notifier, [b"a", b"f"], ChangeKinds::All);
    assert_eq!(read_all(&mut long, &world), (4, 2));
}

#[test]
fn only_the_first_watch_visits_all_changes_of_a_large_revision() {
    let hub = Arc::new(Hub::new(5));
    let mut world = World::new();
    let keys: Vec<_> = (0..30_000).map(|key| (format!("{key:05}").into(), Some(vec![]))).collect();
    world.change(&keys);
    world.change(&[(b"other".to_vec(), Some(Vec::new()))]);
    world.advance(&hub);

    let reads = |keys, kinds| read_all(&mut client(&hub, &Arc::default(), keys, kinds), &world).0;
    assert_eq!(reads([b"other", b""], ChangeKinds::All), 4);
    assert_eq!(reads([b"other", b""], ChangeKinds::All), 1);
    assert_eq!(reads([b"15000", b""], ChangeKinds::All), 1);
    assert_eq!(reads([b"29000", b"29100"], ChangeKinds::All), 1);
    assert_eq!(reads([b"0", b"9"], ChangeKinds::Deletes), 1);
}

#[test]
fn a_revision_of_many_slices_wakes_only_the_watchers_of_its_keys() {
    batch_size::shrink(4);
    let hub = Arc::new(Hub::new(5));
    let notifier = Arc::new(Notifier::default());
    let mut world = World::new();
    let keys: Vec<_> = (0..100).map(|key| (format!("{key:02}").into(), Some(vec![]))).collect();
    world.change(&keys);
    world.advance(&hub);
    let ranges: [[&[u8]; 2]; 5] =
        [[b"/", b""], [b"50", b""], [b"50a", b"51"], [b"97", b"99"], [b"a", b"z"]];
    let mut clients = ranges.map(|keys| client(&hub, &notifier, keys, ChangeKinds::All));
    clients.iter_mut().for_each(|client| _ = read_all(client, &world));

    world.clear(KeyRange::ALL);
    let at = world.store.revision();
    assert!(hub.advance(&world.store.reader(), at) < at, "one call matches only a slice");
    world.advance(&hub);
    assert_eq!(notifier.take().len(), 2);
    let progress = clients.map(|client| client.watcher.progress());
    assert_eq!(progress, [Some(at), None, Some(at), None, Some(at)]);
}

#[test]
fn a_watch_of_a_rarely_changed_key_does_not_read_through_all_changes() {
    let hub = Arc::new(Hub::new(5));
    let notifier = Arc::new(Notifier::default());
    let mut world = World::new();
    for number in 0..60_000_u32 {
        let key = if number % 20_000 == 7 { b"rare".to_vec() } else { vec![number as u8] };
        world.change(&[(key, Some(Vec::new()))]);
    }
    world.advance(&hub);
    let mut all = client(&hub, &notifier, [b"", b"\xff"], ChangeKinds::All);
    assert!(read_all(&mut all, &world).0 > 7);
    let mut rare = client(&hub, &notifier, [b"rare", b""], ChangeKinds::All);
    assert_eq!(read_all(&mut rare, &world).0, 1);
}

#[test]
fn lagging_watches_on_many_keys_share_one_scan_of_the_other_changes() {
    let hub = Arc::new(Hub::new(5));
    let notifier = Arc::new(Notifier::default());
    let mut world = World::new();
    let puts = |prefix: u8, count| -> Vec<_> {
        (0..count).map(|key| (vec![prefix, key], Some(Vec::new()))).collect()
    };
    world.change(&puts(b'a', 100));
    world.change(&puts(b'b', 100));
    for number in 0..600 {
        let rare = puts(b'a' + u8::from(number % 2 == 0), u8::from(number % 5 == 0));
        world.change(&[rare, puts(b'h', if number < 300 { 60 } else { 1 })].concat());
    }
    world.advance(&hub);
    let reads = |keys| read_all(&mut client(&hub, &notifier, keys, ChangeKinds::All), &world).0;
    for keys in [[&b"a"[..], b"b"], [b"b", b"c"]] {
        assert_eq!([reads(keys), reads(keys)], [3, 1]);
    }
    // A watch that reads up to an older revision must not report the rest of a shared scan.
    let mut behind = client(&hub, &notifier, [b"a", b"b"], ChangeKinds::All);
    assert!(behind.read(&world, Revision(300)));
    assert_eq!(behind.until, Revision(300));
    assert_eq!(read_all(&mut behind, &world).0, 1);
}

#[test]
fn the_hub_reports_the_lag_of_the_slowest_watcher() {
    let hub = Arc::new(Hub::new(5));
    let notifier = Arc::new(Notifier::default());
    let mut world = World::new();
    let put = |world: &mut World, key: &[u8], times| {
        for _ in 0..times {
            world.change(&[(key.to_vec(), Some(Vec::new()))]);
            world.advance(&hub);
        }
    };
    put(&mut world, b"a", 1);
    let mut quick = client(&hub, &notifier, [b"a", b""], ChangeKinds::All);
    let mut slow = client(&hub, &notifier, [b"b", b""], ChangeKinds::All);
    read_all(&mut quick, &world);
    read_all(&mut slow, &world);
    put(&mut world, b"c", 3);
    assert_eq!(hub.lag(), 0, "both watchers are caught up");
    put(&mut world, b"b", 5);
    assert_eq!(hub.lag(), 5);
    put(&mut world, b"a", 7);
    read_all(&mut quick, &world);
    assert_eq!(hub.lag(), 12);
    read_all(&mut slow, &world);
    assert_eq!(hub.lag(), 0);
}
