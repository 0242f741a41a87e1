//! Keeps the hosts in a node's certificate in step with its addresses.
//!
//! Nodes and native clients verify a node by its name, but etcd clients and browsers verify the
//! host that they dialed. Hosts that an operator added to the certificate are preserved.

use std::net::IpAddr;

use crate::pki::{Authority, Credentials, IssueParams, has_signer, node_dns_name};
use crate::proto::address::{check_address, host_of};
use crate::proto::mode::Mode;
use crate::raft::Contact;
use crate::server::Settings;
use crate::server::settings::setup::own_member;

/// Reissues the node's certificate if it lacks one of the node's hosts, and returns whether it did.
/// `former` has the node's addresses according to the Raft log. A failure is only logged, because
/// the node can run with its current certificate.
pub(crate) fn follow(settings: &Settings, current: &Credentials, former: Option<&Contact>) -> bool {
    let Settings { certs, name, certificate_life, .. } = settings;
    let listed = &current.certificate().hosts;
    if settings.mode() == Mode::EtcdFlags {
        return false;
    }
    if !has_signer(certs) {
        warn_if_missing(settings, current);
        return false;
    }
    let Ok(own) = own_member(settings) else { return false };
    let http = settings.http.listen.filter(|_| settings.http.is_tls).map(|it| it.to_string());
    let addresses = [own.peer_address.clone(), own.client_address.clone()];
    let wanted = hosts_of(addresses.into_iter().chain(etcd_addresses(settings, false)).chain(http));
    let former = former.into_iter().flat_map(|it| [&it.peer_address, &it.client_address]);
    let Some(hosts) = updated(listed, &wanted, &hosts_of(former.cloned())) else { return false };
    let terms = IssueParams::for_node(*certificate_life);
    let issued = Authority::load_signer(certs)
        .and_then(|signer| signer.reissue(name, terms, false, Some(&hosts)));
    let wanted = wanted.join(", ");
    match &issued {
        Ok(path) => tracing::info!("reissued {} for {wanted}", path.display()),
        Err(error) => tracing::warn!("cannot reissue the certificate for {wanted}: {error}"),
    }
    issued.is_ok()
}

/// Warns if etcd clients would reject a certificate that the node cannot reissue itself.
fn warn_if_missing(settings: &Settings, current: &Credentials) {
    let listed = &current.certificate().hosts;
    let advertised = hosts_of(etcd_addresses(settings, true));
    let has_wildcard = listed.iter().any(|host| host.starts_with('*'));
    if let Some(host) = advertised.iter().find(|host| !contains(listed, host))
        && !has_wildcard
    {
        let name = &settings.name;
        let implicit = node_dns_name(&current.identity().cluster, name);
        let kept = listed.iter().filter(|host| **host != implicit);
        let hosts = kept.chain([host]).cloned().collect::<Vec<_>>().join(" --host ");
        tracing::warn!(
            "etcd clients will reject this node's certificate, because it is not valid for {host}: \
             run `quicraft cert node {name} --host {hosts} --overwrite` on the machine that \
             has ca.key, and copy {name}.crt and {name}.key to {}",
            settings.certs.display()
        );
    }
}

/// The advertised etcd addresses, unless the etcd port presents another certificate.
fn etcd_addresses(settings: &Settings, is_tls_only: bool) -> impl Iterator<Item = String> {
    let is_own = settings.etcd.external.cert.is_none();
    let urls = settings.etcd_urls().into_iter();
    urls.filter(move |url| is_own && (!is_tls_only || url.is_tls == Some(true)))
        .map(|url| url.address)
}

/// The hosts for a new certificate, or `None` if `listed` already has all the `wanted` ones.
fn updated(listed: &[String], wanted: &[String], former: &[String]) -> Option<Vec<String>> {
    if wanted.iter().all(|host| contains(listed, host)) {
        return None;
    }
    let is_local = |host: &str| ["localhost", "127.0.0.1"].contains(&host);
    let others = listed.iter().filter(|host| !contains(wanted, host));
    let kept = others.filter(|host| is_local(host) || !contains(former, host));
    Some(wanted.iter().chain(kept).cloned().collect())
}

/// The distinct hosts of the addresses that can be dialed, as a certificate spells them.
fn hosts_of(addresses: impl Iterator<Item = String>) -> Vec<String> {
    let mut hosts = Vec::new();
    for address in addresses.filter(|address| check_address(address).is_ok()) {
        // A certificate has neither an IPv6 scope ID nor the trailing dot of a DNS name.
        let host = host_of(&address).split('%').next().unwrap_or_default().trim_end_matches('.');
        let host = host.parse::<IpAddr>().map_or_else(|_| host.to_owned(), |ip| ip.to_string());
        if !contains(&hosts, &host) {
            hosts.push(host);
        }
    }
    hosts
}

fn contains(hosts: &[String], host: &str) -> bool {
    hosts.iter().any(|known| known.eq_ignore_ascii_case(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(words: &str) -> Vec<String> {
        words.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn a_new_address_replaces_the_former_one_and_other_hosts_are_kept() {
        for (listed, wanted, former, expected) in [
            ("10.0.0.1 localhost", "10.0.0.1", "10.0.0.1", None),
            ("DB.example", "db.example", "", None),
            ("10.0.0.1 localhost lb", "10.0.0.2", "10.0.0.1", Some("10.0.0.2 localhost lb")),
            ("127.0.0.1 localhost", "10.0.0.2", "127.0.0.1", Some("10.0.0.2 127.0.0.1 localhost")),
            ("10.0.0.1", "10.0.0.1 etcd.example", "10.0.0.1", Some("10.0.0.1 etcd.example")),
        ] {
            assert_eq!(updated(&list(listed), &list(wanted), &list(former)), expected.map(list));
        }
    }

    #[test]
    fn hosts_are_spelled_as_in_a_certificate() {
        let addresses =
            list("[2001:db8:0::1]:1 [fe80::1%2]:1 db.example.:1 db.example:2 0.0.0.0:1");
        assert_eq!(hosts_of(addresses.into_iter()), list("2001:db8::1 fe80::1 db.example"));
    }
}
