//! Client options and endpoint parsing.

use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::connections::etcd_port::is_tls;
use super::connections::routes::{Routes, Routing};
use super::connections::transport::{NativePort, Transport};
use super::directory::{client_file, client_name};
use super::{Client, Error, EtcdCredentials};
use crate::pki::Credentials;
use crate::proto::address::check_address;
use crate::proto::limits::WAIT_MAX;
use crate::quic::Mtu;
use crate::text;

/// Options for a client that loads its certificates from files; see also [`Client::builder`].
///
/// This struct will never gain fields, so it is safe to construct with a struct literal. New
/// options are added to [`Builder`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// One or more node addresses, in any format that [`Builder::endpoints`] accepts.
    pub endpoints: Vec<String>,
    /// Directory with `ca.crt`, `NAME.crt` and `NAME.key`.
    pub certs: PathBuf,
    /// The name in the client's certificate.
    pub name: String,
    /// The timeout of each operation, including its retries. Capped at [`TIMEOUT_MAX`].
    pub timeout: Duration,
}

/// The maximum operation timeout: one month. Longer timeouts are reduced to this value.
pub const TIMEOUT_MAX: Duration = WAIT_MAX;

impl Default for Options {
    /// Options for a local cluster started by `quicraft cluster`.
    fn default() -> Options {
        Options {
            endpoints: vec![client_file::LOCAL_ENDPOINT.into()],
            certs: "certs".into(),
            name: client_name::DEFAULT.into(),
            timeout: Duration::from_secs(5),
        }
    }
}

/// A client builder, created by [`Client::builder`]. See [`Options::default`] for the defaults.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use quicraft::client::{Client, Credentials};
///
/// // Load certificates from memory, as from a secret store. Use `certs` for files.
/// let credentials = Credentials::from_pem(
///     std::env::var("CLUSTER_CA")?,
///     std::env::var("CLUSTER_CERTIFICATE")?,
///     std::env::var("CLUSTER_KEY")?,
/// )?;
/// let client = Client::builder()
///     .endpoints(["https://n1.example:7001", "n2.example"])
///     .credentials(credentials)
///     .timeout(Duration::from_secs(2))
///     .connect()
///     .await?;
/// client.put("greeting", "hello").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Builder {
    endpoints: Option<Vec<String>>,
    certs: PathBuf,
    name: Option<String>,
    /// Whether `certs` supplies the endpoints and the name if they are not set.
    has_directory_defaults: bool,
    pub(super) timeout: Duration,
    credentials: Option<Credentials>,
    etcd: Option<EtcdCredentials>,
    routing: Routing,
    mtu: Mtu,
}

impl Default for Builder {
    fn default() -> Builder {
        let defaults = Builder::from(Options::default());
        Builder { endpoints: None, name: None, ..defaults }
    }
}

impl From<Options> for Builder {
    fn from(options: Options) -> Builder {
        Builder {
            endpoints: Some(options.endpoints),
            certs: options.certs,
            name: Some(options.name),
            has_directory_defaults: false,
            timeout: options.timeout,
            credentials: None,
            etcd: None,
            routing: Routing::Leader,
            mtu: Mtu::Discovered,
        }
    }
}

impl Builder {
    /// Uses a certificate directory as the CLI does, such as one that `quicraft login` or `quicraft
    /// cluster` has written. Unlike the CLI, the library reads no environment variables.
    ///
    /// - Unless [`Builder::endpoints`] is set, the endpoints come from `client.toml`, or are
    ///   `127.0.0.1:7001` if there is no such file. Connecting updates a generated `client.toml` to
    ///   the current members, if the directory is writable.
    /// - Unless [`Builder::name`] or [`Builder::credentials`] is set, the certificate is `client`
    ///   if it exists, otherwise the only client certificate, otherwise the node's.
    #[must_use]
    pub fn directory(mut self, dir: impl Into<PathBuf>) -> Builder {
        self.certs = dir.into();
        self.has_directory_defaults = true;
        self
    }

    /// Selects `NAME.crt` and `NAME.key` in the certificate directory.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Builder {
        self.name = Some(name.into());
        self
    }

    /// Sets the node addresses. One reachable node is enough, because the client discovers the
    /// other members from it. Each endpoint is `HOST:PORT` or `HOST` (port 7001), optionally
    /// prefixed with `https://` or `quicraft://`. All IP addresses of a host name are tried.
    #[must_use]
    pub fn endpoints<E: Into<String>>(mut self, endpoints: impl IntoIterator<Item = E>) -> Builder {
        self.endpoints = Some(endpoints.into_iter().map(Into::into).collect());
        self
    }

    /// Loads the certificates from `ca.crt`, `NAME.crt` and `NAME.key` in a directory. The files
    /// are reloaded when they change, so certificates can be rotated without a restart. To also
    /// read the endpoints from the directory, use [`Builder::directory`].
    #[must_use]
    pub fn certs(mut self, dir: impl Into<PathBuf>, name: impl Into<String>) -> Builder {
        self.certs = dir.into();
        self.name = Some(name.into());
        self.credentials = None;
        self
    }

    /// Uses in-memory certificates instead of files.
    #[must_use]
    pub fn credentials(mut self, credentials: Credentials) -> Builder {
        self.credentials = Some(credentials);
        self
    }

    /// Connects through the etcd port instead of the native port, with the permissions that these
    /// credentials have in the etcd API. The endpoints are then etcd's client URLs, and the client
    /// is [pinned](Builder::pinned) to them.
    #[must_use]
    pub fn etcd_port(mut self, credentials: EtcdCredentials) -> Builder {
        self.etcd = Some(credentials);
        self.pinned()
    }

    /// Sets the timeout of [`Builder::connect`] and of each operation, including its retries.
    /// Capped at [`TIMEOUT_MAX`].
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Builder {
        self.timeout = timeout;
        self
    }

    /// Connects only to the endpoints, whichever node is the leader. Use this behind a load
    /// balancer or NAT: any node accepts reads and writes and forwards them to the leader. By
    /// default the client connects directly to the leader, which is faster, and falls back to other
    /// nodes if the leader is unreachable.
    ///
    /// A request for a specific node still goes to that node, or is relayed to it.
    #[must_use]
    pub fn pinned(mut self) -> Builder {
        self.routing = Routing::Pinned;
        self
    }

    /// Like [`Builder::pinned`], but starts with the endpoint that responds first.
    #[cfg(feature = "server")]
    pub(crate) fn nearest(mut self) -> Builder {
        self.routing = Routing::Nearest;
        self
    }

    /// Lets a follower serve the first read, for a process that may send no other request.
    #[cfg_attr(not(feature = "server"), allow(dead_code))]
    pub(crate) fn with_shortcut(mut self) -> Builder {
        self.routing = Routing::Shortcut;
        self
    }

    /// Omits MTU discovery on the native port, for a client that moves little data.
    #[cfg_attr(not(feature = "server"), allow(dead_code))]
    pub(crate) fn with_minimum_mtu(mut self) -> Builder {
        self.mtu = Mtu::Minimum;
        self
    }

    /// Dials the endpoints and uses the first that responds.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub async fn connect(self) -> Result<Client, Error> {
        Client::open(self).await.map_err(|detailed| detailed.error)
    }

    /// The directory whose `client.toml` supplies the endpoints, if one does.
    pub(super) fn endpoints_dir(&self) -> Option<&Path> {
        let is_used =
            self.has_directory_defaults && self.endpoints.is_none() && self.etcd.is_none();
        is_used.then_some(&self.certs)
    }

    fn select_endpoints(&self) -> Result<Vec<String>, Error> {
        match self.endpoints_dir() {
            Some(dir) => {
                client_file::read(dir).map_err(|error| Error::Credentials(error.to_string()))
            }
            None => Ok(self.endpoints.clone().unwrap_or_else(|| Options::default().endpoints)),
        }
    }

    fn select_name(&self) -> Result<String, Error> {
        match &self.name {
            Some(name) => Ok(name.clone()),
            None if self.has_directory_defaults => {
                client_name::select(&self.certs).map_err(|error| {
                    Error::Credentials(format!("{error}: select one with `Builder::name`"))
                })
            }
            None => Ok(client_name::DEFAULT.to_owned()),
        }
    }

    /// Checks the endpoints and loads the credentials.
    pub(super) fn routes(mut self) -> Result<Arc<Routes>, Error> {
        let parse = |endpoint: &String| match &self.etcd {
            Some(etcd) => etcd.url(endpoint).map_err(|reason| invalid(endpoint, reason)),
            None => parse_endpoint(endpoint),
        };
        let endpoints =
            self.select_endpoints()?.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        let transport = match (self.etcd.take(), self.credentials.take()) {
            (Some(etcd), _) => {
                if endpoints.iter().any(|url| is_tls(url)) {
                    etcd.connector().map_err(Error::Credentials)?;
                }
                Transport::Etcd(etcd)
            }
            (None, Some(credentials)) => {
                Transport::Native(NativePort::new(credentials, None, self.mtu)?)
            }
            (None, None) => Transport::Native(NativePort::from_files(
                &self.certs,
                &self.select_name()?,
                self.mtu,
            )?),
        };
        Ok(Routes::new(transport, endpoints, self.routing))
    }
}

const DEFAULT_PORT: u16 = 7001;

fn invalid(endpoint: &str, reason: String) -> Error {
    Error::Endpoint { endpoint: text::sanitize_fragment(endpoint), reason }
}

/// Normalizes an endpoint to `HOST:PORT`.
fn parse_endpoint(endpoint: &str) -> Result<String, Error> {
    let bad = |reason| invalid(endpoint, reason);
    let host_port = match endpoint.split_once("://") {
        Some((scheme, rest)) if matches!(&*scheme.to_ascii_lowercase(), "https" | "quicraft") => {
            rest.strip_suffix('/').unwrap_or(rest)
        }
        Some(_) => return Err(bad("the scheme must be https or quicraft".to_owned())),
        None => endpoint,
    };
    let address = match host_port.parse::<Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]:{DEFAULT_PORT}"),
        Err(_) if host_port.ends_with(']') || !host_port.contains(':') => {
            format!("{host_port}:{DEFAULT_PORT}")
        }
        Err(_) => host_port.to_owned(),
    };
    check_address(&address).map_err(|why| bad(why.to_string()))?;
    Ok(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_normalized_and_get_the_default_port() {
        for (endpoint, address) in [
            ("127.0.0.1:7002", "127.0.0.1:7002"),
            ("db.example", "db.example:7001"),
            ("https://db.example:443", "db.example:443"),
            ("HTTPS://db.example/", "db.example:7001"),
            ("quicraft://[::1]:7002", "[::1]:7002"),
            ("[::1]", "[::1]:7001"),
            ("2001:db8::1", "[2001:db8::1]:7001"),
        ] {
            assert_eq!(parse_endpoint(endpoint).as_deref(), Ok(address));
        }
        for bad in
            ["", ":7001", "host:", "host:0", "host:65536", "host:x", "http://host", "host/path"]
        {
            let error = parse_endpoint(bad).unwrap_err();
            assert!(matches!(error, Error::Endpoint { .. }), "{bad}: {error}");
        }
        let error = parse_endpoint("0.0.0.0:7001").unwrap_err().to_string();
        assert!(error.starts_with("invalid endpoint 0.0.0.0:7001: "), "{error}");
    }
}
