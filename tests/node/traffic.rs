//! A node compacts its memory before a snapshot only if that is worth the additional writes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quicraft::node::RequestBody;
use quicraft::proto::command::{Command, Op, SessionId};
use quicraft::proto::txn::{NewLease, NewValue, Step, Txn};

use crate::cluster::Cluster;

/// About 10 MB of values that are short enough to be stored next to their keys.
const KEYS: usize = 40_000;

struct Fixture {
    cluster: Cluster,
    session: SessionId,
    seq: u64,
}

impl Fixture {
    /// A node whose two snapshots both contain all keys.
    fn new(store_bytes_max: u64) -> Fixture {
        let mut cluster = Cluster::with_limits(1, u64::MAX, store_bytes_max);
        cluster.elect();
        cluster.connect_to(0);
        let session = cluster.open_session(0);
        let mut fixture = Fixture { cluster, session, seq: 0 };
        fixture.overwrite(1);
        fixture.two_snapshots();
        fixture
    }

    fn write(&mut self, op: Op<'_>) {
        self.seq += 1;
        let Fixture { session, seq, .. } = *self;
        self.cluster.write(0, &Command::Write { session, seq, acked_below: seq, op });
    }

    /// Writes every `step`th key, and discards the history.
    fn overwrite(&mut self, step: usize) {
        let keys: Vec<_> = (0..KEYS).step_by(step).map(|key| format!("{key:0100}")).collect();
        for keys in keys.chunks(100) {
            let steps = keys.iter().map(|key| Step::Put {
                key: key.as_bytes(),
                value: NewValue::Set(&[7; 90]),
                lease: NewLease::None,
                previous: false,
            });
            self.write(Op::Transact(Txn { steps: steps.collect() }));
        }
        self.write(Op::Compact { revision: self.cluster.status(0).revision });
    }

    /// Takes two snapshots, and returns the size of the files that they created.
    fn two_snapshots(&mut self) -> u64 {
        let disk = self.cluster.cells[0].disk.clone();
        let mut bytes = 0;
        for _ in 0..2 {
            self.write(Op::Put { key: b"progress", value: b"" });
            let before = disk.files();
            let saved = self.cluster.send(0, RequestBody::Snapshot);
            self.cluster.wait(0, saved);
            let mut new = disk.files();
            new.retain(|path| path.starts_with("n1/snapshots") && !before.contains(path));
            bytes += new.iter().map(|path| disk.dump(path).unwrap().len() as u64).sum::<u64>();
        }
        bytes
    }

    fn store_bytes(&self) -> u64 {
        self.cluster.status(0).store_bytes
    }
}

#[test]
fn snapshots_rewrite_the_store_only_after_much_of_it_was_overwritten() {
    let mut fixture = Fixture::new(128 << 20);
    let full = fixture.store_bytes();
    fixture.overwrite(10);
    let written = fixture.two_snapshots();
    println!("{written} bytes written for a store of {full}");
    assert!(written < full, "{written} bytes written for a store of {full}");
    fixture.overwrite(1);
    fixture.two_snapshots();
    assert!(fixture.store_bytes() < full + full / 10, "{} of {full}", fixture.store_bytes());
}

#[test]
fn a_store_that_is_over_half_full_is_compacted_for_a_small_gain() {
    let mut fixture = Fixture::new(20 << 20);
    let full = fixture.store_bytes();
    fixture.overwrite(5);
    let written = fixture.two_snapshots();
    println!("{written} bytes written for a store of {full}");
    assert!(fixture.store_bytes() < full + full / 50, "{} of {full}", fixture.store_bytes());
}
