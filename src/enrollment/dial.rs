//! Client side of enrollment: exchanges a join token for a certificate.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::message::{ALPN, EnrollResponse, Request, Response, channel_binding, receive, send};
use super::node_join::{NODE_ALPN, NodeRequest, NodeResponse};
use crate::pki::{JoinToken, NewKey};
use crate::tls::{Rejection, ServerVerifier, pinned_client};

/// Presents the token to the node whose client address is `address` (`HOST:PORT`), and returns the
/// issued certificate.
///
/// # Errors
/// A message for the operator, and whether a retry may succeed.
pub async fn enroll(
    address: &str,
    token: &JoinToken,
    request: &Request,
    key: &NewKey,
) -> Result<EnrollResponse, (String, bool)> {
    let exchange = async |stream: &mut TlsStream<TcpStream>| -> io::Result<Response> {
        let request = signed(request, key, stream)?;
        send(stream, &request).await?;
        receive(stream).await
    };
    with_connection(address, token, ALPN, exchange).await?.map_err(|refusal| (refusal, false))
}

/// The result of [`enroll_node`].
pub struct NodeReply {
    /// The name of the token's cluster.
    pub cluster: String,
    pub response: NodeResponse,
}

/// Sends one step of a node's enrollment to the node whose client address is `address`.
///
/// # Errors
/// As [`enroll`], except that a rejection is a [`NodeResponse`].
pub async fn enroll_node(
    address: &str,
    token: &JoinToken,
    node: &NodeRequest,
    key: &NewKey,
) -> Result<NodeReply, (String, bool)> {
    let exchange = async |stream: &mut TlsStream<TcpStream>| {
        let cluster = cluster_of(stream)?;
        let request = signed(&node.request, key, stream)?;
        send(stream, &NodeRequest { request, ..node.clone() }).await?;
        Ok(NodeReply { cluster, response: receive(stream).await? })
    };
    with_connection(address, token, NODE_ALPN, exchange).await
}

/// Returns the name of the token's cluster, without sending the token.
///
/// # Errors
/// As [`enroll`].
pub async fn cluster_name(address: &str, token: &JoinToken) -> Result<String, (String, bool)> {
    let exchange = async |stream: &mut TlsStream<TcpStream>| cluster_of(stream);
    with_connection(address, token, ALPN, exchange).await
}

fn cluster_of(stream: &TlsStream<TcpStream>) -> io::Result<String> {
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let certificate = crate::tls::certificate(chain).map_err(io::Error::other)?;
    Ok(certificate.identity().map_err(io::Error::other)?.cluster.clone())
}

/// A token names only an intermediate CA, so these causes cannot be told apart.
const FOREIGN_TOKEN: &str = "the token is from before a restore or a CA rotation, or is for \
    another cluster. Create a new token";

/// Runs `exchange` on a connection to a node of the token's cluster.
async fn with_connection<T>(
    address: &str,
    token: &JoinToken,
    protocol: &[u8],
    exchange: impl AsyncFnOnce(&mut TlsStream<TcpStream>) -> io::Result<T>,
) -> Result<T, (String, bool)> {
    let verifier = Arc::new(ServerVerifier::from_token(token.clone()));
    let exchanged = async { exchange(&mut connect(address, &verifier, protocol).await?).await };
    let result = timeout(ENROLL_TIMEOUT, exchanged).await;
    match result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
        Ok(response) => Ok(response),
        Err(error) => match verifier.rejection() {
            Some(rejection) => {
                let why = match rejection {
                    Rejection::ForeignAuthority => FOREIGN_TOKEN.to_owned(),
                    other => other.to_string(),
                };
                Err((format!("refusing to send the token to the node at {address}: {why}"), false))
            }
            None => {
                let why = match error.kind() {
                    io::ErrorKind::TimedOut => "timed out".to_owned(),
                    _ => error.to_string(),
                };
                let text = format!(
                    "cannot reach a node at {address} (TCP) to redeem the token: {why}. Is it the \
                     address that was printed with the token, and does the firewall allow TCP to \
                     it?"
                );
                Err((text, true))
            }
        },
    }
}

async fn connect(
    address: &str,
    verifier: &Arc<ServerVerifier>,
    protocol: &[u8],
) -> io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(address).await?;
    let settings = pinned_client(&[protocol], Arc::clone(verifier)).map_err(io::Error::other)?;
    // With an IP address as the server name, TLS sends no SNI.
    let name = ServerName::IpAddress(stream.peer_addr()?.ip().to_canonical().into());
    let connector = TlsConnector::from(Arc::new(settings));
    connector.connect(name, stream).await
}

/// Adds the proof of possession of the private key, which is valid only on this connection.
fn signed(request: &Request, key: &NewKey, stream: &TlsStream<TcpStream>) -> io::Result<Request> {
    let proof = key.sign(&channel_binding(stream.get_ref().1)?).map_err(io::Error::other)?;
    Ok(Request { proof, ..request.clone() })
}

/// The timeout of an enrollment. A node responds immediately unless its disk hangs.
const ENROLL_TIMEOUT: Duration = Duration::from_secs(10);
