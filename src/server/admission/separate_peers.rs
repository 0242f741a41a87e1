//! Remembers the peers that were bootstrapped or restored separately, for the health report.

use std::collections::BTreeMap;
use std::time::Instant;

use super::FOREIGN_TTL;
use crate::lock::Mutex;
use crate::node::Admission;
use crate::proto::limits::MEMBERS_MAX;
use crate::proto::peer::PeerHello;
use crate::proto::report::{ClusterOrigin, SeparatePeer};
use crate::proto::restore::RestoreOrigin;
use crate::raft::{Bootstrap, NodeId};
use crate::text::sanitize_fragment;

/// The latest failed connection with each peer, in each direction. A full table ignores new peers.
#[derive(Default)]
pub(crate) struct SeparatePeers(Mutex<BTreeMap<(String, Direction), Observation>>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Incoming,
    Outgoing,
}

struct Observation {
    origin: Option<ClusterOrigin>,
    time: Instant,
}

impl SeparatePeers {
    /// Records the sender of a rejected hello if it is a member, or waits for this node in order to
    /// bootstrap. Any other sender is a former member, or has dialed a reused address.
    pub(crate) fn on_hello(&self, admission: &Admission, name: &str, hello: &PeerHello) {
        // A membership query does not show whether its sender has data.
        let (Some(theirs), NodeId(1..)) = (&hello.bootstrap, hello.to) else { return };
        let own = admission.name_of(admission.own());
        let lists_this_node = theirs.members.values().any(|member| Some(&**member) == own);
        let is_formed = hello.has_bindings();
        let is_relevant = if is_formed { admission.id_of(name).is_some() } else { lists_this_node };
        if is_relevant && own != Some(name) {
            self.record(name, Direction::Incoming, Some(describe(theirs, is_formed)));
        }
    }

    /// Records a member that has rejected this node's hello.
    pub(crate) fn on_rejected_by(&self, name: &str) {
        self.record(name, Direction::Outgoing, None);
    }

    fn record(&self, name: &str, direction: Direction, origin: Option<ClusterOrigin>) {
        let key = (sanitize_fragment(name), direction);
        let mut peers = self.0.lock();
        if peers.len() < 2 * MEMBERS_MAX || peers.contains_key(&key) {
            peers.insert(key, Observation { origin, time: Instant::now() });
        }
    }

    /// The recently observed peers, except those that have connected as members since.
    pub(crate) fn current(&self, is_connected: impl Fn(&str) -> bool) -> Vec<SeparatePeer> {
        let mut peers = self.0.lock();
        peers.retain(|(name, _), seen| seen.time.elapsed() < FOREIGN_TTL && !is_connected(name));
        let listed = peers.iter().map(|((name, _), seen)| SeparatePeer {
            name: name.clone(),
            origin: seen.origin.clone(),
        });
        listed.collect()
    }
}

/// The origin of this node's cluster, unless the node is joining or cannot read its log.
pub(crate) fn own_origin(admission: &Admission) -> Option<ClusterOrigin> {
    let bootstrap = admission.bootstrap()?;
    (admission.committed().index.0 > 0).then(|| describe(bootstrap, !admission.is_bootstrapping()))
}

fn describe(bootstrap: &Bootstrap, is_formed: bool) -> ClusterOrigin {
    // Members that were restored from one state differ until they agree on a first revision.
    let first = RestoreOrigin::from_bytes(bootstrap.origin).map_or(0, |it| it.revision().0);
    let state = u128::from_le_bytes(bootstrap.origin) - u128::from(first);
    let members = bootstrap.members.iter().map(|(id, name)| format!("{}={name}", id.0));
    let members = crc32fast::hash(members.collect::<Vec<_>>().join(",").as_bytes());
    ClusterOrigin {
        key: format!("{state:x}-{members:x}"),
        bootstrap: sanitize_fragment(&bootstrap.to_string()),
        is_restored: bootstrap.has_origin(),
        is_formed,
    }
}
