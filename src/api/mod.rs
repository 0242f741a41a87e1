//! The frontends of a node. Each serves one client protocol and passes its requests to
//! [`crate::server::Service`].

pub mod etcd;
pub(crate) mod etcd_client;
pub(crate) mod etcd_ids;
pub mod http;
mod http2;
mod join;
pub mod metrics;
mod port;
pub mod quic;
pub(crate) mod standby;
mod subscription;
mod tls;

pub(crate) use self::etcd_ids::VERSION as ETCD_VERSION;

use std::io;
use std::sync::Arc;

use quinn::Endpoint;

use crate::quic::Keyring;
use crate::server::{Overview, Service, Settings};
use crate::task::Workers;
use crate::tls::ExternalKeyring;

/// The frontends of a node, with the TCP listeners that they bind. The HTTP frontend is served as
/// soon as it is bound, and stays available while the node is being repaired.
pub struct Frontends {
    site: Arc<http::Site>,
    _http: Option<Workers>,
    _etcd_metrics: Option<Workers>,
    etcd: Option<etcd::Port>,
}

/// A handle that keeps the etcd and enrollment frontends running until it is dropped.
pub struct FrontendsGuard {
    _etcd: Option<Workers>,
    _join: Option<Workers>,
}

impl Frontends {
    /// Binds the TCP ports and starts serving health probes from `overview`.
    ///
    /// # Errors
    /// If a port cannot be bound, or its TLS files are unusable.
    pub fn bind(settings: &Settings, overview: Arc<Overview>) -> io::Result<Frontends> {
        let site = Arc::new(http::Site::new(settings, overview).map_err(io::Error::other)?);
        let external = ExternalKeyring::load(settings.etcd.external.clone());
        let external = Arc::new(external.map_err(io::Error::other)?);
        Ok(Frontends {
            etcd: etcd::Port::bind(settings, Arc::clone(&external))?,
            _http: http::open(settings, &site)?,
            _etcd_metrics: http::open_etcd_metrics(&settings.etcd, &site, external)?,
            site,
        })
    }

    /// Loads the files that [`Frontends::bind`] needs.
    pub(crate) fn check_files(settings: &Settings) -> io::Result<()> {
        http::Site::new(settings, Arc::default()).map_err(io::Error::other)?;
        etcd::check_files(settings)
    }

    /// Starts serving clients on the current runtime. Native clients connect through `endpoint`.
    pub fn open(
        &self,
        service: Arc<Service>,
        endpoint: Option<Endpoint>,
        keyring: Keyring,
    ) -> FrontendsGuard {
        let native = quic::Frontend::new(Arc::clone(&service), Arc::clone(&self.site));
        let etcd = self.etcd.as_ref().and_then(|port| {
            let site = Arc::clone(&self.site);
            let opened = port.open(Arc::clone(&service), site, native.clone(), keyring.clone());
            opened.inspect_err(|error| tracing::error!("cannot serve the etcd port: {error}")).ok()
        });
        let join = endpoint.as_ref().and_then(|port| {
            let opened = join::open(port, Arc::clone(&service));
            opened
                .inspect_err(|error| {
                    tracing::error!("this node cannot accept join tokens: {error}")
                })
                .ok()
        });
        if let Some(endpoint) = endpoint {
            native.listen(endpoint, keyring);
        }
        FrontendsGuard { _etcd: etcd, _join: join }
    }
}
