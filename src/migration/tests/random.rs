//! Property tests: random histories round-trip through etcd's format, and bad input never panics.

use aws_lc_rs::digest::{SHA256, digest};
use proptest::prelude::*;

use super::{OPTIONS, apply, assert_same, golden, loaded, put, saved, state};
use crate::proto::command::Op;
use crate::proto::lease::LeaseId;
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{NewLease, Step, Txn};
use crate::store::Store;
use crate::test_size::test_size;

#[derive(Clone, Debug)]
enum Act {
    Put {
        key: Vec<u8>,
        value: Vec<u8>,
        lease: Option<u64>,
    },
    Delete {
        key: Vec<u8>,
    },
    /// Deletes all keys at or after `key`.
    Clear {
        key: Vec<u8>,
    },
    Grant {
        id: u64,
    },
    Revoke {
        id: u64,
    },
    /// Compacts the history at `share` percent of the current revision.
    Compact {
        share: u64,
    },
}

fn act() -> impl Strategy<Value = Act> {
    let key = || proptest::collection::vec(prop_oneof![Just(0), Just(b'a'), Just(0xff)], 1..4);
    let value = prop_oneof![
        8 => proptest::collection::vec(any::<u8>(), 0..40),
        1 => (1..9000_usize).prop_map(|len| vec![b'x'; len]),
    ];
    let id = || 1..4_u64;
    prop_oneof![
        12 => (key(), value, proptest::option::of(id()))
            .prop_map(|(key, value, lease)| Act::Put { key, value, lease }),
        4 => key().prop_map(|key| Act::Delete { key }),
        1 => key().prop_map(|key| Act::Clear { key }),
        2 => id().prop_map(|id| Act::Grant { id }),
        1 => id().prop_map(|id| Act::Revoke { id }),
        1 => (0..100_u64).prop_map(|share| Act::Compact { share }),
    ]
}

fn play(store: &mut Store, act: &Act) {
    match act {
        Act::Put { key, value, lease } => {
            let lease = lease.filter(|&id| store.lease(LeaseId(id)).is_some());
            put(
                store,
                key,
                value,
                lease.map_or(NewLease::None, |id| NewLease::Attach(LeaseId(id))),
            );
        }
        Act::Delete { key } => _ = apply(store, Op::Delete { key }),
        Act::Clear { key } => {
            let keys = KeyRange { from: key, to: End::Open };
            let steps = vec![Step::Delete { keys, previous: false }];
            apply(store, Op::Transact(Txn { steps }));
        }
        Act::Grant { id } => _ = apply(store, Op::GrantLease { id: LeaseId(*id), ttl_s: 60 + id }),
        Act::Revoke { id } => _ = apply(store, Op::RevokeLease { id: LeaseId(*id) }),
        Act::Compact { share } => {
            let revision = store.revision().0 * share / 100;
            apply(store, Op::Compact { revision });
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_size(16, 64)))]

    #[test]
    fn a_store_round_trips_through_an_etcd_snapshot(
        acts in proptest::collection::vec(act(), 0..200),
    ) {
        let mut store = Store::new(OPTIONS).unwrap();
        acts.iter().for_each(|act| play(&mut store, act));
        let (back, _) = loaded(&saved(&store)).unwrap();
        assert_same(&back, &store);
    }

    /// The checksum is recomputed after the mutations, so that the parser is exercised.
    #[test]
    fn any_content_gives_a_store_or_an_error(
        changes in proptest::collection::vec((0..40_960_usize, any::<u8>()), 1..30),
    ) {
        let mut bytes = std::fs::read(golden()).unwrap();
        bytes.truncate(bytes.len() - 32);
        // Leave the meta pages intact, or their checksum would stop the parser early.
        changes.iter().filter(|(at, _)| *at >= 8192).for_each(|&(at, byte)| bytes[at] = byte);
        let checksum = digest(&SHA256, &bytes);
        bytes.extend(checksum.as_ref());
        if let Ok((store, _)) = loaded(&bytes) {
            prop_assert_eq!(store.keys(), state(&store, store.revision().0).len() as u64);
        }
    }
}
