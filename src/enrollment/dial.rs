//! Client side of enrollment: exchanges a join token for a certificate.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::message::{ALPN, EnrollResponse, Request, Response, channel_binding, receive, send};
use crate::pki::{JoinToken, NewKey};
use crate::tls::{ServerVerifier, pinned_client};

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
    let verifier = Arc::new(ServerVerifier::from_token(token.clone()));
    let result = timeout(ENROLL_TIMEOUT, exchange(address, &verifier, request, key)).await;
    match result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
        Ok(Ok(welcome)) => Ok(welcome),
        Ok(Err(refusal)) => Err((refusal, false)),
        Err(error) => match verifier.rejection() {
            Some(rejection) => Err((
                format!("refusing to send the token to the node at {address}: {rejection}"),
                false,
            )),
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

async fn exchange(
    address: &str,
    verifier: &Arc<ServerVerifier>,
    request: &Request,
    key: &NewKey,
) -> io::Result<Response> {
    let stream = TcpStream::connect(address).await?;
    let settings = pinned_client(ALPN, Arc::clone(verifier)).map_err(io::Error::other)?;
    // With an IP address as the server name, TLS sends no SNI.
    let name = ServerName::IpAddress(stream.peer_addr()?.ip().to_canonical().into());
    let connector = TlsConnector::from(Arc::new(settings));
    let mut stream = connector.connect(name, stream).await?;
    let proof = key.sign(&channel_binding(stream.get_ref().1)?).map_err(io::Error::other)?;
    send(&mut stream, &Request { proof, ..request.clone() }).await?;
    receive(&mut stream).await
}

/// The timeout of an enrollment. A node responds immediately unless its disk hangs.
const ENROLL_TIMEOUT: Duration = Duration::from_secs(10);
