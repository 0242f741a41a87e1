//! Evaluates name constraints (RFC 5280, 4.2.1.10). As in etcd, they apply to the subject
//! alternative names of four types, and not to the subject.

use std::net::{IpAddr, Ipv6Addr};

use x509_parser::prelude::{GeneralName, GeneralSubtree, NameConstraints};

use super::Defect;

/// Checks the names of the certificates below a CA against its constraints.
pub(super) fn check<'a>(
    constraints: &NameConstraints<'_>,
    names: impl Iterator<Item = &'a GeneralName<'a>>,
) -> Result<(), Defect> {
    let names: Vec<_> = names.filter(|name| is_supported(name)).collect();
    if names.len() * subtrees(constraints).count() > COMPARISONS_MAX {
        return Err(Defect::TooComplex);
    }
    for name in names {
        let permitted = compare(name, &constraints.permitted_subtrees);
        let excluded = compare(name, &constraints.excluded_subtrees);
        let is_allowed = is_comparable(name)
            && (permitted.is_empty() || permitted.contains(&Overlap::Full))
            && excluded.iter().all(|it| *it == Overlap::None);
        if !is_allowed {
            return Err(Defect::NameConstraint);
        }
    }
    Ok(())
}

/// How much of what a name stands for is within a subtree.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Overlap {
    None,
    /// The name is a wildcard that may match a host of the subtree.
    Partial,
    Full,
}

/// Compares a name with each subtree of its type.
fn compare(name: &GeneralName<'_>, subtrees: &Option<Vec<GeneralSubtree<'_>>>) -> Vec<Overlap> {
    use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
    let full_if = |is_within| if is_within { Overlap::Full } else { Overlap::None };
    let overlap = |subtree: &GeneralSubtree<'_>| match (name, &subtree.base) {
        (DNSName(host), DNSName(domain)) => Some(compare_host(host, domain)),
        (URI(uri), URI(domain)) => Some(compare_host(uri_host(uri)?, domain)),
        (RFC822Name(address), RFC822Name(base)) => {
            let (user, host) = mailbox(address)?;
            Some(match mailbox(base) {
                Some(exact) => full_if(exact.0 == user && exact.1.eq_ignore_ascii_case(host)),
                None => compare_host(host, base),
            })
        }
        (IPAddress(ip), IPAddress(network)) => {
            let (base, mask) = network.split_at(network.len() / 2);
            let mut bytes = ip.iter().zip(base).zip(mask);
            Some(full_if(ip.len() == base.len() && bytes.all(|((a, b), mask)| (a ^ b) & mask == 0)))
        }
        _ => None,
    };
    subtrees.iter().flatten().filter_map(overlap).collect()
}

/// A domain includes its subdomains. With a leading dot, it includes only them.
fn compare_host(host: &str, domain: &str) -> Overlap {
    let (host, domain) = (host.to_ascii_lowercase(), domain.to_ascii_lowercase());
    let is_within = host.strip_suffix(&domain).is_some_and(|labels| {
        domain.is_empty() || domain.starts_with('.') || labels.is_empty() || labels.ends_with('.')
    });
    let parents = host.split_once('.').zip(domain.split_once('.'));
    if is_within {
        Overlap::Full
    } else if host.starts_with('*') && parents.is_some_and(|(a, b)| a.1 == b.1) {
        Overlap::Partial
    } else {
        Overlap::None
    }
}

/// Whether a name has the form that a comparison needs. Any other name violates every constraint.
fn is_comparable(name: &GeneralName<'_>) -> bool {
    match name {
        GeneralName::DNSName(host) => is_domain(host),
        GeneralName::RFC822Name(address) => mailbox(address).is_some(),
        GeneralName::URI(uri) => uri_host(uri).is_some_and(|host| {
            let is_ip = host.starts_with('[') || host.parse::<IpAddr>().is_ok();
            !host.is_empty() && !is_ip && is_domain(host)
        }),
        _ => true,
    }
}

pub(super) fn is_supported(name: &GeneralName<'_>) -> bool {
    use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
    matches!(name, DNSName(_) | IPAddress(_) | RFC822Name(_) | URI(_))
}

pub(super) fn subtrees<'a>(
    constraints: &'a NameConstraints<'a>,
) -> impl Iterator<Item = &'a GeneralName<'a>> {
    let both = constraints.permitted_subtrees.iter().chain(&constraints.excluded_subtrees);
    both.flatten().map(|subtree| &subtree.base)
}

/// Whether a subject alternative name is well-formed.
pub(super) fn is_valid_name(name: &GeneralName<'_>) -> bool {
    match name {
        GeneralName::DNSName(text) | GeneralName::RFC822Name(text) => text.is_ascii(),
        GeneralName::URI(uri) => uri_host(uri).is_some(),
        GeneralName::IPAddress(ip) => is_ip(ip),
        GeneralName::Invalid(..) => false,
        _ => true,
    }
}

pub(super) fn are_valid_constraints(constraints: &NameConstraints<'_>) -> bool {
    let is_base = |it: &str| it != "." && is_domain(it.strip_prefix('.').unwrap_or(it));
    let is_valid = |base: &GeneralName<'_>| match base {
        GeneralName::DNSName(domain) => is_base(domain),
        GeneralName::URI(domain) => is_base(domain) && domain.parse::<IpAddr>().is_err(),
        GeneralName::RFC822Name(base) if base.contains('@') => mailbox(base).is_some(),
        GeneralName::RFC822Name(domain) => is_base(domain),
        GeneralName::IPAddress(network) => {
            let (base, mask) = network.split_at(network.len() / 2);
            let bits = mask.iter().flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1));
            is_ip(base) && base.len() == mask.len() && bits.is_sorted_by(|a, b| a >= b)
        }
        GeneralName::Invalid(..) => false,
        _ => true,
    };
    subtrees(constraints).next().is_some() && subtrees(constraints).all(is_valid)
}

/// An IPv4 address in IPv6 form is invalid, because it would escape the constraints on IPv4.
fn is_ip(bytes: &[u8]) -> bool {
    let is_v6 = |it: [u8; 16]| Ipv6Addr::from(it).to_ipv4_mapped().is_none();
    bytes.len() == 4 || bytes.try_into().is_ok_and(is_v6)
}

fn is_domain(text: &str) -> bool {
    let is_label = |it: &str| !it.is_empty() && it.bytes().all(|byte| byte.is_ascii_graphic());
    text.is_empty() || text.split('.').all(is_label)
}

/// Splits an email address into its user and its host. A quoted user is not supported.
fn mailbox(address: &str) -> Option<(&str, &str)> {
    let (user, host) = address.split_once('@')?;
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-/=?^_`{|}~".contains(&byte);
    let is_valid_user =
        user.split('.').all(|atom| !atom.is_empty() && atom.bytes().all(is_allowed));
    (is_valid_user && is_domain(host) && !host.contains('@')).then_some((user, host))
}

/// The host of a URI, which is empty if it has none. Returns `None` if the URI is malformed.
fn uri_host(uri: &str) -> Option<&str> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let has_only = |text: &str, symbols: &[u8]| {
        text.bytes().all(|byte| byte.is_ascii_alphanumeric() || symbols.contains(&byte))
    };
    if !uri.bytes().all(|byte| matches!(byte, b' '..=b'~'))
        || !uri.split('%').skip(1).all(is_escape)
    {
        return None;
    }

    let mut rest = uri.split(['?', '#']).next()?;
    if let Some((scheme, after)) = rest.split_once(':').filter(|(it, _)| !it.contains('/')) {
        if !scheme.starts_with(|it: char| it.is_ascii_alphabetic()) || !has_only(scheme, b"+-.") {
            return None;
        }
        rest = after;
    }
    let Some(rest) = rest.strip_prefix("//") else { return Some("") };
    let authority = rest.split('/').next()?;
    let (user, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let split = address.rsplit_once(':').filter(|_| !address.ends_with(']'));
    let (host, port) = split.unwrap_or((address, ""));

    let is_valid_host = match host.strip_prefix('[') {
        Some(ip) => ip.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok(),
        None => is_domain(host) && has_only(host, b"-._~!$&'()*+,;="),
    };
    let is_valid_port = port.bytes().all(|byte| byte.is_ascii_digit());
    (is_valid_host && is_valid_port && has_only(user, b"-._~!$&'()*+,;=:%@")).then_some(host)
}

/// The limit on the work for the constraints of one CA.
const COMPARISONS_MAX: usize = 250_000;
