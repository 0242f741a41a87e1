//! A client's routing state: the cluster's members and the connection state of each address.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::client::connections::connection::Link;
use crate::client::connections::dial_error::{DialError, ForeignCluster, Mismatch};
use crate::proto::client::{ClusterFingerprint, HelloReply, MemberInfo};
use crate::proto::handshake::TailWith;
use crate::text;

/// The dial timeout for a node other than the leader. After it, a pending dial is treated as failed
/// if there is another candidate.
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) type Dialled = Option<Result<Arc<Link>, DialError>>;

#[derive(Debug)]
pub(super) enum Slot {
    Dialling { since: Instant, done: watch::Sender<Dialled> },
    Up(Arc<Link>),
    Down { until: Instant, error: DialError },
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) endpoints: Vec<String>,
    pub(super) members: BTreeMap<u64, MemberInfo>,
    pub(super) slots: HashMap<String, Slot>,
    /// The cached connection to the leader, or a pinned client's current connection. This is the
    /// fast path for almost every request.
    pub(super) leader_link: Option<Arc<Link>>,
    pub(super) value_bytes_max: Option<u64>,
    pub(super) applied_index: u64,
    /// The cluster identity reported by the nodes.
    pub(super) mark: ClusterFingerprint,
    pub(super) next: usize,
    pub(super) closed: bool,
}

impl State {
    /// Whether a dial to this address failed recently, or has been pending for too long.
    pub(super) fn is_down(&self, address: &str) -> bool {
        match self.slots.get(address) {
            Some(Slot::Down { until, .. }) => Instant::now() < *until,
            Some(Slot::Dialling { since, .. }) => since.elapsed() >= DIAL_TIMEOUT,
            Some(Slot::Up(_)) | None => false,
        }
    }

    /// Returns the version mismatch error if all these nodes have incompatible protocol versions.
    pub(super) fn version_mismatch(&self, nodes: &[(String, Option<String>)]) -> Option<DialError> {
        let errors = nodes.iter().map(|(address, _)| match self.slots.get(address)? {
            Slot::Down { error, .. } if matches!(error.mismatch, Some(Mismatch::Versions(_))) => {
                Some(error.clone())
            }
            _ => None,
        });
        errors.collect::<Option<Vec<_>>>()?.pop()
    }

    /// Merges the cluster view of the node at `address`. If this shows that the client was
    /// connected to the wrong cluster, returns the connections that must be closed.
    ///
    /// # Errors
    /// If the node belongs to a different cluster than the nodes that responded earlier.
    pub(super) fn learn(
        &mut self,
        address: &str,
        hello: &HelloReply,
    ) -> Result<Vec<Arc<Link>>, DialError> {
        let HelloReply { members, tail: TailWith(mark), .. } = hello;
        let mut foreign_links = Vec::new();
        if self.mark.conflicts_with(mark) {
            if self.covers_endpoints() || !self.covers_known_addresses(address, hello) {
                let found = names(members);
                let known = names(self.members.values());
                let foreign = ForeignCluster { mark: mark.clone(), found, known };
                return Err(DialError::foreign_cluster(address, foreign));
            }
            foreign_links = self.open_links().cloned().collect();
            (self.mark, self.members) = (ClusterFingerprint::default(), BTreeMap::new());
            (self.leader_link, self.applied_index) = (None, 0);
            self.slots.clear();
        }
        if mark.bootstrap != 0 {
            self.mark.bootstrap = mark.bootstrap;
            self.mark.bindings.extend(&mark.bindings);
        }
        // A lagging node may not know the newest members.
        if !members.is_empty() && hello.applied_index >= self.applied_index {
            self.members = members.iter().map(|member| (member.id, member.clone())).collect();
        }
        self.value_bytes_max = Some(hello.value_bytes_max);
        self.applied_index = self.applied_index.max(hello.applied_index);
        Ok(foreign_links)
    }

    /// Whether a node is connected, and every endpoint belongs to its cluster.
    pub(super) fn covers_endpoints(&self) -> bool {
        let has = |endpoint: &String| {
            let is_up = |slot: &Slot| matches!(slot, Slot::Up(link) if link.is_open());
            let mut members = self.members.values();
            members.any(|member| member.client_address == *endpoint)
                || self.slots.get(endpoint).is_some_and(is_up)
        };
        self.open_links().next().is_some() && self.endpoints.iter().all(has)
    }

    /// Whether the node's cluster covers every address that this client knows. If so, it is the
    /// cluster that the user intended, or has replaced it.
    fn covers_known_addresses(&self, address: &str, hello: &HelloReply) -> bool {
        let TailWith(mark) = &hello.tail;
        let has = |known: &String| {
            let agrees = |slot: &Slot| match slot {
                Slot::Down {
                    error: DialError { mismatch: Some(Mismatch::Cluster(found)), .. },
                    ..
                } => !found.mark.conflicts_with(mark),
                Slot::Down { .. } | Slot::Dialling { .. } | Slot::Up(_) => false,
            };
            known == address
                || hello.members.iter().any(|member| member.client_address == *known)
                || self.slots.get(known).is_some_and(agrees)
        };
        let members = self.members.values().map(|member| &member.client_address);
        self.endpoints.iter().chain(members).all(has)
    }

    pub(super) fn open_links(&self) -> impl Iterator<Item = &Arc<Link>> {
        self.slots.values().filter_map(|slot| match slot {
            Slot::Up(link) if link.is_open() => Some(link),
            Slot::Up(_) | Slot::Down { .. } | Slot::Dialling { .. } => None,
        })
    }
}

fn names<'a>(members: impl IntoIterator<Item = &'a MemberInfo>) -> String {
    let names = members.into_iter().map(|member| text::part(&member.name));
    names.collect::<Vec<_>>().join(", ")
}
