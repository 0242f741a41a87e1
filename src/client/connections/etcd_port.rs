//! Dials a node through its etcd port: TCP, TLS, and an HTTP/1.1 upgrade to the native protocol.

use std::fmt;
use std::io;
use std::path::PathBuf;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio_rustls::TlsConnector;

use super::dial_error::{Cause, DialError};
use crate::proto::address::{check_address, host_of};
use crate::proto::{UPGRADE_PATH, UPGRADE_PROTOCOL};
use crate::quic::{Connection, Upgraded, connect_tcp};
use crate::{text, tls};

/// The credentials for a cluster's etcd port, as `etcdctl` takes them; see
/// [`Builder::etcd_port`](crate::client::Builder::etcd_port). The default has none. The files are
/// read again for each connection.
#[derive(Clone, Default)]
pub struct EtcdCredentials {
    ca: Option<PathBuf>,
    certificate: Option<(PathBuf, PathBuf)>,
    user: Option<(String, String)>,
    pub(crate) skips_verification: bool,
}

impl EtcdCredentials {
    /// Sets the file with the CAs that verify the nodes.
    #[must_use]
    pub fn ca(self, file: impl Into<PathBuf>) -> EtcdCredentials {
        EtcdCredentials { ca: Some(file.into()), ..self }
    }

    /// Sets the files of the client certificate and its key.
    #[must_use]
    pub fn certificate(self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> EtcdCredentials {
        EtcdCredentials { certificate: Some((cert.into(), key.into())), ..self }
    }

    /// Sets the etcd user. It is ignored while authentication is disabled.
    #[must_use]
    pub fn user(self, name: impl Into<String>, password: impl Into<String>) -> EtcdCredentials {
        EtcdCredentials { user: Some((name.into(), password.into())), ..self }
    }

    /// Normalizes an endpoint to a URL. Without a scheme, it uses TLS if any TLS option is set.
    pub(in crate::client) fn url(&self, endpoint: &str) -> Result<String, String> {
        let is_tls = self.ca.is_some() || self.certificate.is_some() || self.skips_verification;
        let implied = if is_tls { "https" } else { "http" };
        let (scheme, address) = endpoint.split_once("://").unwrap_or((implied, endpoint));
        let scheme = scheme.to_ascii_lowercase();
        let mut address = address.trim_end_matches('/').to_owned();
        match &*scheme {
            "http" | "https" => {
                if address.ends_with(']') || !address.contains(':') {
                    address += ":2379";
                }
                // Like etcd's clients, this one reaches a wildcard address on the local machine.
                if let Some(port) = address.strip_prefix("0.0.0.0:").or(address.strip_prefix(':')) {
                    address = format!("127.0.0.1:{port}");
                }
                check_address(&address).map_err(|why| why.to_string())?;
            }
            "unix" | "unixs" if cfg!(unix) => {}
            _ => return Err("the scheme must be http, https, unix or unixs".to_owned()),
        }
        Ok(format!("{scheme}://{address}"))
    }

    /// Loads the TLS files.
    pub(in crate::client) fn connector(&self) -> Result<TlsConnector, String> {
        let own = self.certificate.as_ref().map(|(cert, key)| (&**cert, &**key));
        tls::etcd_connector(self.ca.as_deref(), own, self.skips_verification, &[b"http/1.1"])
            .map_err(|error| error.to_string())
    }

    /// Connects and logs in. The caller must apply a timeout.
    pub(super) async fn dial(&self, url: &str) -> Result<(Upgraded, Connection), DialError> {
        let failed = |error| io_failure(url, &error);
        let mut stream = BufReader::new(self.open(url).await.map_err(failed)?);
        stream.write_all(self.request(url).as_bytes()).await.map_err(failed)?;
        stream.flush().await.map_err(failed)?;
        let (status, body) = read_response(&mut stream).await.map_err(failed)?;
        let reason = text::sanitize_line(String::from_utf8_lossy(&body).trim());
        let http = |reason: &str| DialError::new(url, reason, Cause::Http(status));
        match status {
            101 => Upgraded::connect(stream).await.map_err(failed),
            403 => Err(DialError { is_cluster_wide: true, ..rejected(url, reason) }),
            400 => Err(rejected(url, reason)),
            404 => Err(http("it runs etcd or an older version of Quicraft (HTTP 404)")),
            _ if reason.is_empty() => Err(http(&format!("HTTP {status}"))),
            _ => Err(http(&format!("{reason} (HTTP {status})"))),
        }
    }

    /// Returns the body of a successful `GET`, without a login. The caller must apply a timeout.
    #[cfg(feature = "server")]
    pub(crate) async fn get(&self, url: &str, path: &str) -> Option<Vec<u8>> {
        let mut stream = BufReader::new(self.open(url).await.ok()?);
        let request = format!("GET {path} HTTP/1.1\r\nhost: {}\r\n\r\n", authority(url));
        stream.write_all(request.as_bytes()).await.ok()?;
        stream.flush().await.ok()?;
        let (status, body) = read_response(&mut stream).await.ok()?;
        (status == 200).then_some(body)
    }

    async fn open(&self, url: &str) -> io::Result<Box<dyn Stream>> {
        let (scheme, address) = url.split_once("://").unwrap_or_default();
        let stream: Box<dyn Stream> = match scheme {
            #[cfg(unix)]
            "unix" | "unixs" => Box::new(tokio::net::UnixStream::connect(address).await?),
            _ => {
                let stream = connect_tcp(address).await?;
                stream.set_nodelay(true)?;
                Box::new(stream)
            }
        };
        if !is_tls(url) {
            return Ok(stream);
        }
        let host = host_of(authority(url)).trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        let connector = self.connector().map_err(io::Error::other)?;
        Ok(Box::new(connector.connect(name, stream).await?))
    }

    fn request(&self, url: &str) -> String {
        let authorization = self.user.as_ref().map_or_else(String::new, |(name, password)| {
            let name = name.replace('%', "%25").replace(':', "%3A");
            let encoded = BASE64_STANDARD.encode(format!("{name}:{password}"));
            format!("authorization: Basic {encoded}\r\n")
        });
        format!(
            "GET {UPGRADE_PATH} HTTP/1.1\r\nhost: {}\r\nconnection: upgrade\r\nupgrade: \
             {UPGRADE_PROTOCOL}\r\n{authorization}\r\n",
            authority(url)
        )
    }
}

impl fmt::Debug for EtcdCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdCredentials")
            .field("ca", &self.ca)
            .field("certificate", &self.certificate)
            .field("user", &self.user.as_ref().map(|(name, _)| name))
            .finish_non_exhaustive()
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(in crate::client) fn is_tls(url: &str) -> bool {
    url.starts_with("https://") || url.starts_with("unixs://")
}

fn authority(url: &str) -> &str {
    crate::proto::address::url_address(url).unwrap_or("localhost:2379")
}

/// Reads the status code and the body.
async fn read_response(stream: &mut BufReader<Box<dyn Stream>>) -> io::Result<(u16, Vec<u8>)> {
    let invalid = || io::Error::other("no HTTP response: is this the etcd port, with this scheme?");
    let mut stream = stream.take(RESPONSE_BYTES_MAX);
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if stream.read_until(b'\n', &mut head).await? == 0 {
            return Err(invalid());
        }
    }
    let head = String::from_utf8_lossy(&head).to_ascii_lowercase();
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).ok_or_else(invalid)?;
    let length = |line: &str| line.strip_prefix("content-length:")?.trim().parse().ok();
    let mut body = Vec::new();
    stream.take(head.lines().find_map(length).unwrap_or(0)).read_to_end(&mut body).await?;
    Ok((status, body))
}

fn io_failure(url: &str, error: &io::Error) -> DialError {
    if error.get_ref().is_some_and(|cause| cause.is::<rustls::Error>()) {
        return rejected(url, tls::describe_io(error));
    }
    match error.kind() {
        io::ErrorKind::ConnectionRefused => DialError::nothing_listening(url),
        _ => DialError::unreachable(url, error.to_string()),
    }
}

fn rejected(url: &str, reason: String) -> DialError {
    DialError::new(url, reason, Cause::Rejected)
}

const RESPONSE_BYTES_MAX: u64 = 16 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_without_a_scheme_uses_tls_if_there_are_tls_files() {
        let plain = EtcdCredentials::default().user("root", "secret");
        assert_eq!(plain.url("db").unwrap(), "http://db:2379");
        assert_eq!(plain.url("HTTPS://[::1]:1/").unwrap(), "https://[::1]:1");
        assert_eq!(plain.clone().ca("ca.crt").url(":2").unwrap(), "https://127.0.0.1:2");
        for invalid in ["ftp://db:1", "http://db:0", "http://a\r\nb:1", "http://ann:x@db:1"] {
            assert!(plain.url(invalid).is_err(), "{invalid}");
        }
        assert!(!format!("{plain:?}").contains("secret"));
    }
}
