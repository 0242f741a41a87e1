//! Dials members of `quicraft etcd` whose peer URLs may mix `http://` and `https://`.
//!
//! As in etcd, a member is verified unless its URL is `http://`. Only the current membership can
//! exempt a member, because the dialed addresses also include former URLs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, Endpoint};
use tokio::time::timeout;

use crate::lock::Mutex;
use crate::quic::{self, EtcdPeers, Purpose};
use crate::server::Service;
use crate::task;

/// Decides which dialed members must have a valid certificate.
#[derive(Default)]
pub(crate) struct Schemes {
    /// The members that have presented a valid certificate at an `http://` URL. They are not exempt
    /// while this member has such a URL too, as in a cluster that enabled TLS without updating any.
    certified: Mutex<BTreeSet<String>>,
}

impl Schemes {
    pub(super) async fn dial(
        &self,
        peers: &EtcdPeers,
        endpoint: &Endpoint,
        service: &Arc<Service>,
        name: &str,
        addresses: &[String],
    ) -> Result<Connection, quic::Error> {
        if !peers.verifies_peers() {
            return peers.dial(endpoint, addresses, Purpose::Member).await;
        }
        let is_certified = self.certified.lock().contains(name);
        let is_exempt = has_http_url(service, name)
            && !(is_certified && has_http_url(service, &service.status().name));
        let scheme = if is_exempt { "http://" } else { "https://" };
        let urls: Vec<_> = addresses.iter().map(|urls| urls.replace("http://", scheme)).collect();
        let connection = peers.dial(endpoint, &urls, Purpose::Member).await?;
        let is_verified = !is_exempt || peers.has_trusted_server(&connection);
        if urls.iter().any(|urls| urls.contains("http://")) {
            let text = format!(
                "{name} is not authenticated, because its peer URL starts with http://: change the \
                 URL with `etcdctl member update`"
            );
            service.limits.gates.peer.refusals.warn(&text.clone(), text);
            self.certified.lock().extend(is_verified.then(|| name.to_owned()));
        }
        let (peers, service, name) = (peers.clone(), Arc::clone(service), name.to_owned());
        let watched = connection.clone();
        task::spawn(async move {
            while !is_verified && has_http_url(&service, &name) {
                if timeout(URL_CHECK_INTERVAL, watched.closed()).await.is_ok() {
                    return;
                }
            }
            peers.close_when_invalid(watched).await;
        });
        Ok(connection)
    }
}

/// A node that has yet to learn the membership relies on the URLs that it was given.
fn has_http_url(service: &Service, name: &str) -> bool {
    match service.members().iter().find(|member| member.name == name) {
        Some(member) => member.peer_address.contains("http://"),
        None => !service.membership.admission.borrow().is_bound(),
    }
}

const URL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
