//! Maintains the URLs that members advertise to etcd clients.
//!
//! The URLs are replicated through the Raft log, so every node also knows the URLs of members that
//! are down. Each node writes its own URL. The leader removes the URLs of former members, and those
//! restored from another cluster's snapshot.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{ClusterView, Service};
use crate::pki::{Identity, Role};
use crate::proto::command::Op;
use crate::proto::limits::URL_BYTES_MAX;
use crate::proto::users::MetadataOp;
use crate::server::admission::check_contact;
use crate::server::{EtcdUrl, Settings};

/// The URLs that this node advertises.
pub(crate) fn advertised(settings: &Settings) -> Vec<String> {
    let mut urls = settings.etcd_urls();
    let setting = settings.mode().setting("etcd_advertise");
    // A wildcard address is advertised only if the operator has asked for it.
    urls.retain(|url| match check_contact([&url.address]) {
        Err(why) if settings.etcd.advertise.is_empty() => {
            tracing::warn!("not advertising this node to etcd clients: {why}; set {setting}");
            false
        }
        Ok(()) | Err(_) => true,
    });
    let urls: Vec<String> = urls.iter().map(EtcdUrl::to_string).collect();
    if urls.join(",").len() > URL_BYTES_MAX {
        tracing::warn!(
            "the other members advertise only the first {URL_BYTES_MAX} bytes of this node's etcd \
             URLs: shorten {setting}"
        );
    }
    urls
}

/// The replicated form of a member's URLs: as many as fit, separated by commas.
fn join(urls: &[String]) -> Option<String> {
    let mut lists = (1..=urls.len()).rev().map(|count| urls[..count].join(","));
    lists.find(|list| list.len() <= URL_BYTES_MAX)
}

/// Keeps the replicated URLs and IDs up to date. Runs until dropped.
pub(crate) async fn run(service: Arc<Service>) {
    let cluster = service.status().cluster;
    let caller = service.caller(Identity::client(&cluster, WRITER, Role::Admin));
    // A node that has just joined or restarted can be far behind.
    let _ = service.monitoring.outage.subscribe().wait_for(Option::is_none).await;
    let next_change = || service.outdated_url().or_else(|| service.unreplicated_ids());
    loop {
        let until = Instant::now() + TIMEOUT;
        // The local state may be stale, so catch up and check again before writing.
        if next_change().is_none() {
            service.pulse.next().await;
            continue;
        }
        if service.catch_up(&caller, until).await.is_ok()
            && let Some(op) = next_change()
        {
            // On failure, the next iteration finds the same outdated URL and retries.
            let _ = service.apply(&caller, &Op::Users(op), until).await;
        }
        sleep(INTERVAL).await;
    }
}

impl Service {
    /// The URLs that a member advertises to etcd clients.
    pub fn etcd_urls(&self, member: u64) -> Vec<String> {
        if member == self.node_id() {
            return self.etcd_urls.clone();
        }
        let metadata = self.metadata();
        let list = metadata.as_ref().and_then(|metadata| metadata.urls.get(&self.url_key(member)));
        // Validate the URLs: an administrator could have written any value to the log.
        let is_url = |url: &&str| EtcdUrl::parse(url).is_some_and(|url| url.is_tls.is_some());
        list.into_iter()
            .flat_map(|list| list.split(','))
            .filter(is_url)
            .map(str::to_owned)
            .collect()
    }

    /// Returns an operation that corrects one outdated replicated URL, if there is one.
    fn outdated_url(&self) -> Option<MetadataOp> {
        let metadata = self.metadata()?;
        let ClusterView { members, leader, .. } = self.cluster_view();
        let members: Vec<u64> = members.iter().map(|member| self.url_key(member.id)).collect();
        let id = self.node_id();
        let own = self.url_key(id);
        let url = join(&self.etcd_urls);
        if members.contains(&own) && metadata.urls.get(&own) != url.as_ref() {
            return Some(MetadataOp::SetUrl { member: own, url });
        }
        let mut former = metadata.urls.keys().filter(|number| !members.contains(number));
        let former = former.next().filter(|_| leader == Some(id))?;
        Some(MetadataOp::SetUrl { member: *former, url: None })
    }

    /// A member's key in the URL table. A cluster restored from a snapshot uses different keys than
    /// the original, whose URLs would direct clients to the old nodes.
    fn url_key(&self, member: u64) -> u64 {
        let admission = self.membership.admission.borrow();
        let origin = admission.bootstrap().map_or([0; 16], |bootstrap| bootstrap.origin);
        key(origin, member)
    }
}

fn key(origin: [u8; 16], member: u64) -> u64 {
    (u128::from_le_bytes(origin) as u64).wrapping_add(member)
}

/// The entry of the URL table for a member of a new cluster with this origin.
pub(crate) fn url_entry(origin: [u8; 16], member: u64, urls: &[String]) -> Option<(u64, String)> {
    Some((key(origin, member), join(urls)?))
}

/// The client name that owns the session for URL updates.
const WRITER: &str = "etcd-urls";
/// How often a node checks whether the replicated URLs are outdated.
const INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for one attempt to catch up with the leader and update a replicated URL.
const TIMEOUT: Duration = Duration::from_secs(10);
