//! Delays the first election of a cluster that starts empty.
//!
//! Members that have lost their data cannot tell that from a first start. A surviving member that
//! they cannot dial proves it with its next hello (`Admission::has_lost_data`), which must arrive
//! before they elect a leader.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use quinn::Connection;
use tokio::time::{Instant, sleep};

use crate::node::{Admission, Input, Node};
use crate::proto::address::{check_address, host_of, url_address};
use crate::raft::{Body, NodeId};
use crate::server::Settings;
use crate::server::peers::links::Links;

/// Keeps an initial member out of the first election. It only drops messages, as a network may.
pub(super) struct ElectionDelay {
    started: Instant,
    /// The other initial members whose hello has been accepted.
    present: BTreeSet<NodeId>,
}

impl ElectionDelay {
    pub(super) fn new() -> ElectionDelay {
        ElectionDelay { started: Instant::now(), present: BTreeSet::new() }
    }

    /// Drops the messages of a first election until the delay has passed, and permanently if the
    /// cluster is known to exist. The node still votes for candidates of that cluster.
    pub(super) fn filter(&mut self, input: &mut Input, node: &Node, links: &Links) {
        let core = node.core();
        if !core.membership().starts_empty() {
            return;
        }
        self.present.extend(input.levels.iter().map(|(id, _)| *id));
        let delay = if self.has_missing_member(node) {
            DELAY_MAX
        } else {
            let round_trip = links.connections().iter().map(Connection::rtt).max();
            DELAY_MAX.min(DELAY_MIN + DIAL_ROUND_TRIPS * round_trip.unwrap_or_default())
        };
        let exists = links.context().service.membership.bootstrapped_peer().is_some();
        if exists || self.started.elapsed() < delay {
            input.messages.retain(|(message, _)| match message.body {
                Body::RequestVote { last_log_index, .. } => last_log_index > core.last_index(),
                Body::VoteReply { .. } => false,
                _ => true,
            });
        }
    }

    /// Whether to query the membership before the delay ends. The node at a missing member's
    /// address may have another ID by now, and then responds to nothing else.
    pub(super) fn needs_discovery(&self, node: &Node) -> bool {
        node.core().membership().starts_empty()
            && self.has_missing_member(node)
            && self.started.elapsed() >= DELAY_MIN
    }

    fn has_missing_member(&self, node: &Node) -> bool {
        let core = node.core();
        core.membership().voters.iter().any(|id| *id != core.id() && !self.present.contains(id))
    }
}

/// Delays the first start of a single member, which needs no votes. A test server does not wait: it
/// has neither peer certificates nor an address that another machine could dial.
pub(super) async fn delay_single_member(settings: &Settings, admission: Admission) {
    if !admission.is_solo_bootstrap() || admission.is_bound() {
        return;
    }
    let mut addresses = settings.members.iter().flat_map(|it| it.peer_address.split(','));
    if settings.etcd_member.as_ref().is_some_and(|it| it.peer_files.is_some()) {
        sleep(SINGLE_DELAY_WITH_CERTIFICATES).await;
    } else if addresses.any(|it| is_routable(url_address(it).unwrap_or(it))) {
        sleep(SINGLE_DELAY).await;
    }
}

fn is_routable(address: &str) -> bool {
    let host = host_of(address);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    check_address(address).is_ok() && !is_loopback
}

/// The delay if all initial members are present, so that only a member that was added later can
/// have survived: twice the longest pause between its dials.
const DELAY_MIN: Duration = Duration::from_millis(500);
/// The round trips of a dial that falls back to TCP, up to the arrival of the hello.
const DIAL_ROUND_TRIPS: u32 = 5;
/// The delay while an initial member is missing. In this time, a survivor detects that its
/// connection is dead, and completes two dials that take as long as their timeout.
const DELAY_MAX: Duration = Duration::from_secs(3);
/// Exceeds the time in which a peer replaces a dead connection.
const SINGLE_DELAY: Duration = Duration::from_secs(1);
/// Also exceeds the interval at which a removed first member is probed.
const SINGLE_DELAY_WITH_CERTIFICATES: Duration = Duration::from_secs(2);
