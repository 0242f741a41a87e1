//! The peer port of a standby.
//!
//! A query at most makes its receiver poll the sender. A standby acts only on responses, which come
//! from a connection that it has dialed and verified.

use std::sync::Arc;
use std::time::Duration;

use quinn::{Endpoint, Incoming};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::streams::{self, Frames, framed};
use crate::pki::Credentials;
use crate::proto;
use crate::proto::closing::Closing;
use crate::proto::frame::FrameKind;
use crate::proto::peer::{StartRequest, StartResponse};
use crate::proto::standby::StandbyQuery;
use crate::quic::{EtcdPeers, Purpose};
use crate::server::settings::setup::etcd_peers;
use crate::server::{Error, Settings};

/// The peer port of a standby.
pub(crate) struct StandbyPort {
    peers: EtcdPeers,
    endpoint: Endpoint,
}

impl StandbyPort {
    pub(crate) fn bind(settings: &Settings, credentials: &Credentials) -> Result<Self, Error> {
        let port = StandbyPort::bind_udp(settings, credentials)?;
        crate::quic::fallback::listen_tcp(&port.endpoint);
        Ok(port)
    }

    /// Leaves the TCP side of the port to etcd.
    pub(crate) fn bind_udp(settings: &Settings, credentials: &Credentials) -> Result<Self, Error> {
        let peers = etcd_peers(settings, credentials)?.expect("the node has peer URLs");
        let secret = credentials.derive_secret(b"quicraft standby port");
        let endpoint = peers.listen_udp(settings.peer_listen, secret, &Arc::default())?;
        Ok(StandbyPort { peers, endpoint })
    }

    /// Responds to queries until the future is dropped. The handler's second argument is whether
    /// a query asks for the offer.
    pub(crate) async fn serve(
        self,
        handler: impl Fn(StandbyQuery, bool) -> StartResponse + Clone + Send + 'static,
    ) {
        let endpoint =
            scopeguard::guard(self.endpoint, |it| it.close(Closing::Done.into(), REASON));
        let mut connections = JoinSet::new();
        while let Some(incoming) = endpoint.accept().await {
            while connections.try_join_next().is_some() {}
            // Dropping a connection refuses it, and its sender repeats the query.
            if connections.len() < CONNECTIONS_MAX {
                let responded = respond(incoming, self.peers.clone(), handler.clone());
                connections.spawn(timeout(TIMEOUT, responded));
            }
        }
    }
}

async fn respond(
    incoming: Incoming,
    peers: EtcdPeers,
    handler: impl Fn(StandbyQuery, bool) -> StartResponse,
) -> Option<()> {
    let connection = incoming.await.ok()?;
    if peers.purpose_of(&connection) == Some(Purpose::Start) {
        let (send, receive) = connection.accept_bi().await.ok()?;
        let frame = Frames::of(receive, REQUEST_BYTES_MAX).next().await.ok()?;
        let request = proto::decode(&frame.body, "start request").ok()?;
        let wants_offer = matches!(request, StartRequest::Offer(_));
        let response = match request {
            StartRequest::Standby(query) => match handler(query, false) {
                StartResponse::StandbyContent(report, _) => StartResponse::Standby(report),
                response => response,
            },
            StartRequest::StandbyContent(query) | StartRequest::Offer(query) => {
                // A node applies the same rule, which must not fail first after the takeover.
                let source = connection.remote_address().ip();
                if peers.proves(&connection, source, &query.peer_urls).await {
                    handler(query, wants_offer)
                } else {
                    let why = format!("rejects the hosts in the peer certificate from {source}");
                    StartResponse::Unavailable(why)
                }
            }
            StartRequest::Bootstrap { .. } | StartRequest::Restore => {
                StartResponse::Rejected("is in standby with etcd's data".to_owned())
            }
            StartRequest::Identify | StartRequest::EtcdIds | StartRequest::Join { .. } => {
                StartResponse::Unavailable("the member is in standby".to_owned())
            }
        };
        streams::respond(send, &framed(FrameKind::StartResponse, &response)).await;
    }
    connection.close(Closing::Done.into(), REASON);
    Some(())
}

const REASON: &[u8] = b"in standby";
const CONNECTIONS_MAX: usize = 256;
const REQUEST_BYTES_MAX: usize = 16 << 10;
const TIMEOUT: Duration = Duration::from_secs(5);
