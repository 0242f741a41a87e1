//! Checks that no read returns a value that was written after its caller's access was withdrawn,
//! however it is interleaved with the turns that apply and publish both (see `interleave`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use futures_util::FutureExt;

use crate::auth::{Access, Verb};
use crate::interleave::{self, explore, random};
use crate::node::ReadView;
use crate::pki::{Authority, Credentials, Identity, Issue, Role};
use crate::proto::client::{ChangeKinds, Watch};
use crate::proto::command::{Command, Op, Outcome, Principal};
use crate::proto::level::Levels;
use crate::proto::range::KeyRange;
use crate::proto::users::access::{AccessChange, ClientChange};
use crate::proto::users::{MetadataOp, Permission, Revocation};
use crate::quic::Keyring;
use crate::server::service::caller::Authentication;
use crate::server::{Caller, Service};
use crate::store::{Options, Store};
use crate::test_size::test_size;

const KEY: &[u8] = b"app/key";
const SECRET: &[u8] = b"written while the client had no access";

/// The part of a node that applies entries and publishes its state.
struct EventLoop {
    store: Store,
    service: Arc<Service>,
}

impl EventLoop {
    fn new() -> EventLoop {
        static KEYRING: LazyLock<Keyring> = LazyLock::new(|| {
            let dir = tempfile::tempdir().unwrap();
            let authority = Authority::create(dir.path(), "demo").unwrap();
            authority.issue_node("n1", &[], Issue::default()).unwrap();
            Keyring::new(Credentials::load(dir.path(), "n1").unwrap())
        });
        let mut store = Store::new(Options::new(64 << 20, 1)).unwrap();
        let raise = Command::RaiseLevel { to: Levels::OWN.highest };
        store.apply(store.applied_index().next(), Principal::CLUSTER, &raise);

        let service = Arc::new(Service::without_node(KEYRING.clone()));
        let mut node = EventLoop { store, service };
        node.put(b"first");
        node.service.publish_view(&ReadView::of(&node.store));
        node
    }

    /// Applies an entry, which may be the last of its turn.
    fn apply(&mut self, op: Op<'_>) -> Outcome {
        let index = self.store.applied_index().next();
        let write = Command::WriteOnce { id: index.0, since_index: index.0 - 1, op };
        let outcome = self.store.apply(index, Principal(1), &write);
        if random(2) == 0 {
            self.service.publish_view(&ReadView::of(&self.store));
        }
        outcome
    }

    fn put(&mut self, value: &[u8]) {
        assert!(matches!(self.apply(Op::Put { key: KEY, value }), Outcome::Written { .. }));
    }

    fn change_access(&mut self, change: fn(Vec<Permission>) -> AccessChange) {
        let change = change(vec![Permission::of_prefix(b"app/", true, false)]);
        let change = ClientChange { name: "app".to_owned(), external: None, change };
        assert_eq!(self.apply(Op::Users(MetadataOp::ChangeClient(change.into()))), Outcome::Done);
    }

    fn caller(&self) -> Caller {
        let how = Authentication { issued_ms: Some(1), ..Authentication::NONE };
        self.service.new_caller(Identity::client("demo-1", "app", Role::ReadOnly), how)
    }
}

/// Runs `withdraw` and then a put, next to threads that get and watch the key.
fn run(withdraw: fn(&mut EventLoop)) {
    let mut node = EventLoop::new();
    if random(2) == 0 {
        node.change_access(AccessChange::Grant);
    }
    assert!(get(&node.service, &node.caller()).is_some());

    let is_finished = Arc::new(AtomicBool::new(false));
    let readers = [get, watch].map(|read| {
        let service = Arc::clone(&node.service);
        let caller = node.caller();
        let is_finished = Arc::clone(&is_finished);
        interleave::spawn(move || {
            while !is_finished.load(Ordering::Relaxed) {
                assert_ne!(read(&service, &caller).as_deref(), Some(SECRET));
            }
            assert_eq!(read(&service, &caller), None);
        })
    });

    node.put(b"second");
    withdraw(&mut node);
    node.put(SECRET);
    node.service.publish_view(&ReadView::of(&node.store));
    is_finished.store(true, Ordering::Relaxed);
    for reader in readers {
        reader.join().unwrap();
    }
}

/// The key's value according to a local read, unless that is rejected.
fn get(service: &Service, caller: &Caller) -> Option<Vec<u8>> {
    let view = service.read_now(caller, &[Access::key(Verb::Read, KEY)]).ok()?;
    Some(view.reader.get(KEY, view.at).unwrap().value.to_vec())
}

/// The key's last value according to a watch, unless that is rejected.
fn watch(service: &Service, caller: &Caller) -> Option<Vec<u8>> {
    let keys = KeyRange::key(KEY);
    let watch = Watch { keys, from: Some(1), previous: false, kinds: ChangeKinds::All };
    let started = service.watch(caller, &watch, Arc::default(), 0).now_or_never().unwrap();
    let mut watch = started.ok()?;

    let view = service.read_changes().unwrap();
    watch.authorize(caller, &view).ok()?;
    let batch = watch.watcher.read(&view.reader, view.at).unwrap();
    Some(batch.changes.last()?.value()?.value.to_vec())
}

#[test]
fn a_client_reads_nothing_that_was_written_after_its_keys_were_denied() {
    explore(test_size(200, 10_000), || run(|node| node.change_access(AccessChange::Deny)));
}

#[test]
fn a_client_reads_nothing_that_was_written_after_its_certificate_was_revoked() {
    explore(test_size(200, 10_000), || {
        run(|node| {
            let owner = node.caller().identity.owner();
            let revocation = Revocation { before_ms: 2, until_ms: u64::MAX };
            let revoke = MetadataOp::RevokeCertificates { owner, revocation };
            assert_eq!(node.apply(Op::Users(revoke)), Outcome::Done);
        });
    });
}
