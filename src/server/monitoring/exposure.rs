//! Finds the listeners at which other machines get full access without credentials.

use crate::server::{EtcdPort, EtcdTls, EtcdUrl, Settings};

/// The listeners that other machines can reach without a certificate.
pub(crate) struct Exposure {
    /// The etcd listeners, which a password can still protect.
    etcd: Vec<String>,
    /// With etcd's flags, the peer address.
    peer: Option<String>,
}

impl Exposure {
    pub(crate) fn of(settings: &Settings) -> Exposure {
        let is_open = settings.etcd_member.is_some()
            && settings.verified_peers().is_none()
            && !settings.peer_listen.ip().is_loopback();
        Exposure {
            etcd: settings.etcd.open_listeners().map(EtcdUrl::to_string).collect(),
            peer: is_open.then(|| format!("the peer port {}", settings.peer_listen)),
        }
    }

    /// The listeners that are open to anyone.
    pub(crate) fn open_listeners(&self, needs_password: bool) -> Vec<String> {
        self.etcd.iter().filter(|_| !needs_password).chain(&self.peer).cloned().collect()
    }
}

impl EtcdPort {
    /// The listeners that other machines can reach, and at which clients need no certificate.
    pub fn open_listeners(&self) -> impl Iterator<Item = &EtcdUrl> {
        let needs_certificate = |url: &EtcdUrl| self.tls == EtcdTls::Mutual && self.is_tls(url);
        self.listen.iter().filter(move |url| !url.is_loopback() && !needs_certificate(url))
    }
}
