//! Keeps contacting the member that bootstrapped the cluster alone, after it has been removed.
//!
//! Its unchanged command line bootstraps a second cluster once its data directory is emptied, and
//! only a hello from this cluster stops it (`Admission::is_wiped`). No link leads to a removed
//! member, so the probe sends that hello.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::dialler::LinkContext;
use super::streams::framed;
use crate::node::Node;
use crate::proto::frame::FrameKind;
use crate::raft::{DataId, NodeId};
use crate::task;

/// Decides when and where to contact a removed first member.
#[derive(Default)]
pub(crate) struct FirstMemberProbe {
    /// The member's last known peer addresses.
    addresses: Vec<String>,
    /// The probes since the removal, or since this node started.
    sent: u32,
    next_ms: u64,
}

impl FirstMemberProbe {
    /// Sends a probe if one is due.
    pub(crate) fn poll(&mut self, node: &Node, context: &Arc<LinkContext>, clock_ms: u64) {
        let membership = node.core().membership();
        let initial = &membership.bootstrap.members;
        let first = initial.first_key_value().filter(|_| initial.len() == 1);
        let Some((&id, name)) = first.filter(|_| clock_ms >= self.next_ms) else { return };
        self.next_ms = clock_ms + INTERVAL_MS;
        let is_member = membership.members().iter().any(|&it| membership.name_of(it) == Some(name));
        if is_member || self.addresses.is_empty() {
            self.addresses = node.known_nodes().remove(name).unwrap_or_default();
        }
        if is_member {
            self.sent = 0;
            return;
        }
        let is_free = |at: &&String| membership.contacts.values().all(|it| it.peer_address != **at);
        let addresses: Vec<String> = self.addresses.iter().filter(is_free).cloned().collect();
        if self.sent < PROBES_MAX && !addresses.is_empty() {
            self.sent += 1;
            let probe = send_hello(Arc::clone(context), id, name.clone(), addresses);
            task::spawn(timeout(TIMEOUT, probe));
        }
    }
}

/// Sends a hello that every receiver rejects, because no data directory has the ID 0.
async fn send_hello(context: Arc<LinkContext>, id: NodeId, name: String, addresses: Vec<String>) {
    let hello = framed(FrameKind::PeerHello, &context.hello(id, Some(DataId(0))));
    if let Ok(connection) = context.dial(&name, &addresses).await
        && let Ok(mut stream) = connection.open_uni().await
        && stream.write_all(&hello).await.is_ok()
    {
        connection.closed().await;
    }
}

const INTERVAL_MS: u64 = 1000;
/// One day of probes. The address may eventually be assigned to an unrelated machine.
const PROBES_MAX: u32 = 24 * 60 * 60;
const TIMEOUT: Duration = Duration::from_secs(2);
