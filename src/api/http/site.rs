//! State shared by all HTTP requests.

use std::path::PathBuf;
use std::sync::Arc;

use http::Request;

use super::hosts;
use super::page::StatusCache;
use crate::lock::Mutex;
use crate::pki::{self, Credentials, Stamp, Token};
use crate::proto::address::host_of;
use crate::server::{HttpPort, Overview, Settings};

/// The state that the HTTP frontend serves, and the settings of its port.
pub struct Site {
    /// The state of the node.
    pub(super) overview: Arc<Overview>,
    pub(super) settings: HttpPort,
    /// The bearer token that is required to scrape metrics, if one is configured.
    pub(super) metrics_token: Option<Token>,
    /// The cached status of all members.
    pub(super) cache: Arc<StatusCache>,
    files: Files,
}

/// Loads the node's certificate from disk during recovery or repair, when no `Service` is running.
struct Files {
    dir: PathBuf,
    name: String,
    /// The credentials loaded last, with the state of their files just before loading.
    read: Mutex<Option<(Stamp, Option<Arc<Credentials>>)>>,
}

impl Site {
    /// Creates the HTTP state for a node.
    ///
    /// # Errors
    /// If the metrics token file cannot be loaded.
    pub fn new(settings: &Settings, overview: Arc<Overview>) -> Result<Site, pki::Error> {
        let dir = settings.certs.clone();
        let name = settings.name.clone();
        let files = Files { dir, name, read: Mutex::default() };
        let etcd_urls = settings.etcd.listen.iter().chain(&settings.etcd.advertise);
        let mut settings = settings.http.clone();
        settings.hosts.extend(etcd_urls.map(|url| host_of(&url.address).to_owned()));
        let metrics_token = settings.metrics_token.as_deref().map(Token::load).transpose()?;
        Ok(Site { overview, settings, metrics_token, cache: Arc::default(), files })
    }

    /// Whether `name` is one of the host names in the node's certificate, its etcd URLs or
    /// `http_hosts`.
    pub(super) fn is_own_name(&self, name: &str) -> bool {
        self.settings.hosts.iter().any(|own| own == "*") || self.is_listed_name(name)
    }

    /// Whether a request addresses this node by an IP address or by a name that is listed, here or
    /// in `others`. A `*` allows nothing.
    pub(crate) fn is_addressed_by<B>(&self, request: &Request<B>, others: &[String]) -> bool {
        let is_other = |name: &str| others.iter().any(|other| other.eq_ignore_ascii_case(name));
        let is_listed = |name: &str| name != "*" && (self.is_listed_name(name) || is_other(name));
        hosts::are_allowed(request, is_listed)
    }

    fn is_listed_name(&self, name: &str) -> bool {
        let credentials = self.credentials();
        let hosts = credentials.iter().flat_map(|it| &it.certificate().hosts);
        hosts.chain(&self.settings.hosts).any(|own| own.eq_ignore_ascii_case(name))
    }

    /// Returns the node's certificate and key. `None` if they are unusable, which stops the node.
    pub(super) fn credentials(&self) -> Option<Arc<Credentials>> {
        match self.overview.service() {
            Some(service) => Some(service.credentials()),
            None => self.files.credentials(),
        }
    }
}

impl Files {
    /// Returns the credentials, reloading them if the files have changed, which can happen during a
    /// long recovery or repair.
    fn credentials(&self) -> Option<Arc<Credentials>> {
        let now = Stamp::of(&self.dir, &self.name);
        let mut read = self.read.lock();
        if let Some((seen, credentials)) = &*read
            && *seen == now
        {
            return credentials.clone();
        }
        let credentials = Credentials::load(&self.dir, &self.name).ok().map(Arc::new);
        *read = Some((now, credentials.clone()));
        credentials
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::{Authority, Issue};

    #[test]
    fn new_certificates_are_loaded_while_the_node_has_no_service() {
        let dir = tempfile::tempdir().unwrap();
        let files =
            Files { dir: dir.path().to_owned(), name: "n1".to_owned(), read: Mutex::default() };
        assert!(files.credentials().is_none());
        let authority = Authority::create(dir.path(), "demo").unwrap();
        authority.issue_node("n1", &[], Issue::default()).unwrap();
        let first = files.credentials().unwrap();
        assert!(Arc::ptr_eq(&first, &files.credentials().unwrap()));
        authority.issue_node("n1", &[], Issue { overwrite: true, ..Issue::default() }).unwrap();
        assert!(!files.credentials().unwrap().same_as(&first));
    }
}
