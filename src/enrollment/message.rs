//! The request and response of the enrollment protocol, which is versioned by its ALPN name.

use std::io;
use std::time::SystemTime;

use rustls::ConnectionCommon;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::pki::{Enrolled, JoinToken};
use crate::unix_time::unix_ms;

/// The ALPN name of the enrollment protocol.
pub const ALPN: &[u8] = b"quicraft-join/1";

/// The request of a joining machine.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The join token's secret.
    pub secret: [u8; 16],
    /// The name that the machine explicitly requests, if any.
    pub name: Option<String>,
    /// The machine's host name, which becomes its name if it is available.
    pub host_name: Option<String>,
    /// The IP addresses and DNS names to include in a node's certificate.
    pub hosts: Vec<String>,
    /// The DER-encoded public key to certify.
    pub public_key: Vec<u8>,
    /// The machine's clock, in Unix milliseconds.
    pub now_ms: u64,
    /// A signature over the TLS channel binding, which proves possession of the private key.
    pub proof: Vec<u8>,
}

impl Request {
    /// Creates a request without a name, hosts or proof.
    pub fn new(token: &JoinToken, public_key: Vec<u8>) -> Request {
        Request {
            secret: token.secret(),
            name: None,
            host_name: None,
            hosts: Vec::new(),
            public_key,
            now_ms: unix_ms(SystemTime::now()),
            proof: Vec::new(),
        }
    }
}

/// Exports the TLS channel binding that the joining machine signs. Only the two ends know it.
///
/// # Errors
/// If the handshake is not complete.
pub fn channel_binding<S>(tls: &ConnectionCommon<S>) -> io::Result<[u8; 32]> {
    tls.export_keying_material([0; 32], ALPN, None).map_err(io::Error::other)
}

/// The response to a successful enrollment.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrollResponse {
    pub files: Enrolled,
    /// The client addresses of the cluster's members.
    pub endpoints: Vec<String>,
}

/// The response to an enrollment request. A rejection is a message for the operator.
pub type Response = Result<EnrollResponse, String>;

/// Sends a length-prefixed message.
///
/// # Errors
/// If the connection closes.
pub async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    let body = postcard::to_vec(message).map_err(io::Error::other)?;
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], &body].concat()).await?;
    stream.flush().await
}

/// Receives a length-prefixed message.
///
/// # Errors
/// If the connection closes, or the message is too large or malformed.
pub async fn receive<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let length = stream.read_u32().await? as usize;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    postcard::from_bytes(&body).map_err(|_| io::ErrorKind::InvalidData.into())
}

/// The maximum message size: enough for several CAs and the addresses of all members.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
