//! The messages that a write costs, when followers learn of its commit, and when nodes need a turn.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quicraft::node::Node;
use quicraft::proto::command::SessionId;
use quicraft::raft::{Body, Message, NOTICE_ROUND, NodeId};

use crate::cluster::Cluster;
use crate::put;

/// A cluster with one writer, in which time passes only when a test runs a round.
struct Writer {
    cluster: Cluster,
    leader: usize,
    followers: [usize; 2],
    session: SessionId,
    seq: u64,
}

impl Writer {
    fn new() -> Writer {
        let mut cluster = Cluster::new(3);
        let leader = cluster.elect();
        cluster.connect_to(leader);
        let session = cluster.open_session(leader);
        cluster.run(20);
        let followers = [(leader + 1) % 3, (leader + 2) % 3];
        Writer { cluster, leader, followers, session, seq: 0 }
    }

    /// Writes without a tick, and returns the messages that were exchanged.
    fn write(&mut self) -> Vec<Message> {
        self.seq += 1;
        self.cluster.delivered = Some(Vec::new());
        let request = self.cluster.send_write(self.leader, &put(self.session, self.seq, "k", "v"));
        self.cluster.turns();
        assert!(self.cluster.response(self.leader, request).is_some());
        self.cluster.delivered.take().unwrap()
    }

    fn stream(&mut self) {
        (0..20).for_each(|_| drop(self.write()));
    }

    /// Whether each follower has applied the last write.
    fn applied(&self) -> [bool; 2] {
        let revision = |node| self.cluster.status(node).revision;
        self.followers.map(|node| revision(node) == revision(self.leader))
    }

    fn node(&self, node: usize) -> &Node {
        &self.cluster.cells[node].running.as_ref().unwrap().0
    }
}

fn notified(messages: &[Message]) -> Vec<NodeId> {
    let is_notice = |it: &&Message| matches!(it.body, Body::Heartbeat { round: NOTICE_ROUND, .. });
    messages.iter().filter(is_notice).map(|message| message.to).collect()
}

#[test]
fn an_occasional_write_reaches_all_followers_at_once() {
    let mut writer = Writer::new();
    writer.stream();
    writer.cluster.run(10);
    let messages = writer.write();
    assert_eq!(writer.applied(), [true, true]);
    assert_eq!((messages.len(), notified(&messages).len()), (6, 2), "{messages:?}");
}

#[test]
fn a_stream_of_writes_costs_two_messages_per_follower_without_clients() {
    let mut writer = Writer::new();
    writer.stream();
    let messages = writer.write();
    assert_eq!(messages.len(), 4, "{messages:?}");
    assert_eq!(writer.applied(), [false, false]);
    writer.cluster.run(2);
    assert_eq!(writer.applied(), [true, true], "a heartbeat has the commit index");
}

#[test]
fn a_follower_with_a_watch_or_a_local_read_gets_each_commit_at_once() {
    for is_watch in [true, false] {
        let mut writer = Writer::new();
        writer.stream();
        let [follower, _] = writer.followers;
        let input = &mut writer.cluster.cells[follower].input;
        (input.has_watchers, input.was_read) = (is_watch, !is_watch);
        writer.cluster.turns();
        assert_eq!(writer.applied(), [true, false]);
        let messages = writer.write();
        assert_eq!(writer.applied(), [true, false]);
        assert_eq!(notified(&messages), [NodeId(follower as u64 + 1)]);
        assert_eq!(messages.len(), 5, "{messages:?}");
        writer.cluster.run(101);
        writer.stream();
        assert_eq!(notified(&writer.write()), [], "the client has left");
    }
}

#[test]
fn a_notice_also_covers_the_entries_that_a_follower_has_not_acknowledged() {
    let mut writer = Writer::new();
    let [slow, _] = writer.followers;
    writer.cluster.hang_disk(slow);
    assert!(notified(&writer.write()).contains(&NodeId(slow as u64 + 1)));
}

#[test]
fn an_idle_node_needs_a_turn_only_for_a_heartbeat_or_when_one_is_overdue() {
    let mut writer = Writer::new();
    while writer.node(writer.leader).ticks_until_due() == 1 {
        writer.cluster.run(1);
    }
    let [follower, _] = writer.followers;
    assert_eq!(writer.node(writer.leader).ticks_until_due(), 2, "the heartbeat interval");
    // Idle ticks precede the heartbeat that ends them.
    writer.cluster.cells[writer.leader].input.ticks = 2;
    writer.cluster.turn(writer.leader);
    let input = &mut writer.cluster.cells[follower].input;
    (input.ticks, input.idle_ticks) = (4, 4);
    writer.cluster.turn(follower);
    assert_eq!(writer.node(follower).ticks_until_due(), 5, "half of the election timeout");
    writer.cluster.isolate(writer.leader);
    writer.cluster.run(5);
    assert_eq!(writer.node(follower).ticks_until_due(), 1);
}

#[test]
fn a_leader_awaits_its_fsync_only_once_a_follower_has_responded() {
    let mut writer = Writer::new();
    let (leader, [follower, stopped]) = (writer.leader, writer.followers);
    writer.cluster.crash(stopped);
    writer.cluster.hang_disk(leader);
    writer.cluster.send_write(leader, &put(writer.session, 1, "k", "v"));
    writer.cluster.turn(leader);
    assert!(!writer.node(leader).core().awaits_persistence());
    writer.cluster.turns();
    assert!(writer.node(leader).core().awaits_persistence());
    assert!(writer.node(follower).core().awaits_persistence());
}
