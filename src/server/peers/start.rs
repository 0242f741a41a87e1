//! The requests that a node of `quicraft etcd` sends before it runs as a member: to join, to
//! replace itself after data corruption, and to find another process of the same member.
//!
//! Such a cluster has no native port, so the requests go to the peer URLs (`etcd_members`).

use std::time::Duration;

use quinn::Endpoint;

use super::etcd_members::JOIN_TIMEOUT;
use super::streams::{self, framed};
use crate::pki::Credentials;
use crate::proto;
use crate::proto::closing::Closing;
use crate::proto::frame::FrameKind;
use crate::proto::peer::{MEMBERS_BYTES_MAX, StartRequest, StartResponse};
use crate::proto::standby::{LogEnd, Offer};
use crate::quic::{self, EtcdPeers, Purpose};
use crate::server::settings::setup::{etcd_peers, load_credentials};
use crate::server::{Error, Settings};

/// Sends requests from an ephemeral port.
pub(crate) struct StartClient {
    /// The full name of the sender's cluster.
    pub(crate) cluster: String,
    peers: EtcdPeers,
    endpoint: Endpoint,
    /// The end of the etcd log, if the sender is a standby.
    log_end: Option<LogEnd>,
}

impl StartClient {
    /// The time within which a running member responds.
    pub(crate) const TIMEOUT: Duration = JOIN_TIMEOUT.saturating_mul(3);

    pub(crate) fn new(settings: &Settings) -> Result<StartClient, Error> {
        StartClient::with_credentials(settings, &load_credentials(settings)?)
    }

    pub(crate) fn with_credentials(
        settings: &Settings,
        credentials: &Credentials,
    ) -> Result<StartClient, Error> {
        let peers = etcd_peers(settings, credentials)?.expect("the node has peer URLs");
        let cluster = credentials.identity().cluster.clone();
        Ok(StartClient { cluster, peers, endpoint: quic::client_endpoint()?, log_end: None })
    }

    pub(crate) fn with_log_end(self, log_end: LogEnd) -> StartClient {
        StartClient { log_end: Some(log_end), ..self }
    }

    /// Like [`StartClient::send`], but dials again after each timeout.
    pub(crate) async fn send_until_connected(
        &self,
        request: &StartRequest,
        urls: &str,
    ) -> Result<StartResponse, quic::Error> {
        loop {
            match self.send(request, urls).await {
                Err(quic::Error::TimedOut { .. }) => {}
                response => return response,
            }
        }
    }

    pub(crate) async fn send(
        &self,
        request: &StartRequest,
        urls: &str,
    ) -> Result<StartResponse, quic::Error> {
        let lists = [urls.to_owned()];
        let connection = self.peers.dial(&self.endpoint, &lists, Purpose::Start).await?;
        let is_offer = matches!(request, StartRequest::Offer(_));
        let bytes_max = if is_offer { Offer::BYTES_MAX } else { MEMBERS_BYTES_MAX };
        let mut request = framed(FrameKind::StartRequest, request);
        request.extend(self.log_end.iter().flat_map(|end| framed(FrameKind::StartRequest, end)));
        let response = streams::request(&connection, &request, bytes_max).await;
        connection.close(Closing::Done.into(), b"asked");
        Ok(proto::decode(&response?.body, "start response")?)
    }
}
