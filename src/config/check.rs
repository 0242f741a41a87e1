//! Validation rules that involve several keys. The range of each value is defined in `keys`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::machine::Machine;
use super::{Config, Error, Origin};
use crate::proto::address::check_address;
use crate::proto::limits::MEMBERS_MAX;
use crate::server::{EtcdPort, EtcdTls, EtcdUrl, Settings};
use crate::tls::TlsVersion;

/// More members than this slow down every write and add little fault tolerance.
const MEMBERS_RECOMMENDED_MAX: usize = 7;
/// With fewer heartbeats per election timeout, a healthy leader would often be considered dead.
const HEARTBEATS_PER_ELECTION_MIN: u32 = 5;

/// Checks all validation rules.
pub(super) fn check(config: &Config, machine: Machine) -> Result<(), Error> {
    let settings = &config.settings;
    let same = Some(settings.peer_listen) == settings.client_listen;
    refuse(same, config.origin(first_given(config, "client_listen", "peer_listen")), || {
        format!("client_listen and peer_listen are both {}; they must differ", settings.peer_listen)
    })?;
    let heartbeat = settings.heartbeat;
    let election = settings.election_timeout;
    let show = |time: Duration| humantime::format_duration(time).to_string();
    let least = heartbeat.saturating_mul(HEARTBEATS_PER_ELECTION_MIN);
    let key = first_given(config, "election_timeout", "heartbeat");
    refuse(election < least, config.origin(key), || {
        format!(
            "election_timeout is {} with heartbeat {}; it must be at least \
             {HEARTBEATS_PER_ELECTION_MIN} times the heartbeat: {}",
            show(election),
            show(heartbeat),
            show(least)
        )
    })?;
    if let Some(rule) = machine.address_space_error(settings.store_bytes_max) {
        return Err(Error::Rule { origin: config.origin("store_max"), rule });
    }
    check_etcd_listeners(config)?;
    check_etcd_tls(config)?;
    check_members(config)
}

/// Checks that the schemes of the etcd listeners agree with `etcd_tls` and `etcd_insecure`.
fn check_etcd_listeners(config: &Config) -> Result<(), Error> {
    let etcd = &config.settings.etcd;
    if let Some(listener) = exposed(etcd).find(|it| !etcd.is_tls(it) && !etcd.is_insecure) {
        let (key, cause, remedy) = match listener.is_tls {
            None => ("etcd_tls", "etcd_tls is \"off\"".to_owned(), "\"mutual\" or \"server\""),
            Some(_) => ("etcd_listen", format!("{listener} has no TLS"), "https://"),
        };
        let rule = format!(
            "{cause} but etcd_listen is reachable from other machines, which could read and write \
             all keys and eavesdrop on clients; use {remedy}, or allow this with \
             etcd_insecure = true"
        );
        return Err(Error::Rule { origin: config.origin(key), rule });
    }
    let has_https = etcd.listen.iter().chain(&etcd.metrics_listen).any(|it| etcd.is_tls(it));
    refuse(has_https && etcd.tls == EtcdTls::Off, config.origin("etcd_tls"), || {
        "etcd_tls is \"off\" but a listen URL starts with https://; use \"mutual\" or \"server\""
            .to_owned()
    })
}

/// Checks that the TLS settings of the etcd port are complete, and that none would be ignored.
fn check_etcd_tls(config: &Config) -> Result<(), Error> {
    let EtcdPort { tls, external, policy, .. } = &config.settings.etcd;
    let key = first_given(config, "etcd_cert", "etcd_key");
    refuse(external.cert.is_some() != external.key.is_some(), config.origin(key), || {
        "etcd_cert and etcd_key must be set together".to_owned()
    })?;
    for (key, is_set) in [
        ("etcd_ca", external.ca.is_some()),
        ("etcd_crl", external.crl.is_some()),
        ("etcd_allowed_names", !external.allowed_names.is_empty()),
        ("etcd_allowed_hosts", !external.allowed_hosts.is_empty()),
    ] {
        refuse(is_set && *tls != EtcdTls::Mutual, config.origin(key), || {
            let key = config.settings.mode().setting(key);
            format!("{key} applies to client certificates, so it requires etcd_tls = \"mutual\"")
        })?;
    }
    refuse(policy.min > policy.max, config.origin("etcd_tls_max"), || {
        "etcd_tls_max is lower than etcd_tls_min".to_owned()
    })?;
    refuse(!policy.accepts(policy.max), config.origin("etcd_ciphers"), || {
        no_cipher(&config.settings)
    })
}

fn no_cipher(settings: &Settings) -> String {
    format!(
        "no client can connect with TLS 1.2, because {} lists no supported cipher suite; add one \
         that uses ECDHE with AES-GCM or ChaCha20",
        settings.mode().setting("etcd_ciphers")
    )
}

/// The etcd listeners that other machines can reach.
fn exposed(etcd: &EtcdPort) -> impl Iterator<Item = &EtcdUrl> {
    etcd.listen.iter().filter(|listener| !listener.is_loopback())
}

/// Returns the first key if it was set explicitly, otherwise the second.
fn first_given(config: &Config, first: &'static str, second: &'static str) -> &'static str {
    if config.origins.contains_key(first) { first } else { second }
}

/// Warnings about settings that are valid but not recommended.
pub(super) fn warnings(settings: &Settings, machine: Machine) -> Vec<String> {
    let mut warnings = machine.warnings(settings.store_bytes_max, settings.segment_bytes);
    warnings.extend(machine.budget_warning(settings.memory));
    let n = settings.members.len();
    if n > MEMBERS_RECOMMENDED_MAX {
        warnings.push(format!(
            "{n} members: more than {MEMBERS_RECOMMENDED_MAX} slow down every write"
        ));
    }
    if n == 2 {
        warnings.push("2 members: the cluster is unavailable if either one fails".to_owned());
    }
    let etcd = &settings.etcd;
    if etcd.policy.min == TlsVersion::V1_2 && !etcd.policy.accepts(TlsVersion::V1_2) {
        warnings.push(no_cipher(settings));
    }
    // Listed member addresses are already validated. Without a list, the listen addresses are
    // advertised, and they may be wildcards.
    for member in &settings.members {
        for address in [&member.peer_address, &member.client_address] {
            if let Err(why) = check_address(address) {
                warnings.push(format!(
                    "cannot advertise {} at {address}: {why}; add a [[members]] entry for it",
                    member.name
                ));
            }
        }
    }
    warnings
}

/// The variable from which the scripts of some etcd images create the root user. They also read a
/// file from the same name with `_FILE`.
pub(crate) const ROOT_PASSWORD_VARIABLE: &str = "ETCD_ROOT_PASSWORD";

/// Warns that a root password in the environment does not protect the node.
pub(crate) fn root_password_warning(is_set: impl Fn(&str) -> bool) -> Option<String> {
    let names = ["", "_FILE"].map(|suffix| format!("{ROOT_PASSWORD_VARIABLE}{suffix}"));
    let name = names.into_iter().find(|name| is_set(name))?;
    Some(format!(
        "ignoring environment variable {name}, which does not enable authentication: to give a new \
         cluster a root password, set root_password_file (QUICRAFT_ROOT_PASSWORD_FILE) to a file \
         that contains it"
    ))
}

/// Checks that the members are unique and include this node.
fn check_members(config: &Config) -> Result<(), Error> {
    check_list(config)?;
    let settings = &config.settings;
    let known = settings.members.iter().any(|member| member.name == settings.name);
    refuse(!known, config.origin("name"), || {
        let names: Vec<_> = settings.members.iter().map(|member| member.name.as_str()).collect();
        format!("name {:?} is not in [[members]], which lists {}", settings.name, names.join(", "))
    })
}

/// Checks the number of members, and that their IDs, names and addresses are unique.
pub(super) fn check_list(config: &Config) -> Result<(), Error> {
    let settings = &config.settings;
    let n = settings.members.len();
    let last = config.member_origins.last().cloned().unwrap_or(Origin::Default);
    refuse(n > MEMBERS_MAX, last, || format!("{n} members; the maximum is {MEMBERS_MAX}"))?;
    let mut seen = BTreeMap::new();
    for (member, origin) in settings.members.iter().zip(&config.member_origins) {
        // The prefixes keep an ID from colliding with a name or address in `seen`. Client and peer
        // addresses share a prefix, because one address cannot be used for both.
        let facts = [
            format!("id {}", member.id),
            format!("name {}", member.name),
            format!("address {}", member.client_address),
            format!("address {}", member.peer_address),
        ];
        // A member without a native port lists its peer address twice.
        let is_doubled =
            settings.client_listen.is_none() && member.client_address == member.peer_address;
        for fact in facts.into_iter().take(if is_doubled { 3 } else { 4 }) {
            let first = seen.insert(fact.clone(), origin);
            refuse(first.is_some(), origin.clone(), || {
                let advice = " (a node that joined after the bootstrap can have any unused id)";
                let advice = if fact.starts_with("id ") { advice } else { "" };
                format!("{fact} appears twice in the member list; it must be unique{advice}")
            })?;
        }
    }
    Ok(())
}

fn refuse(wrong: bool, origin: Origin, rule: impl FnOnce() -> String) -> Result<(), Error> {
    if wrong { Err(Error::Rule { origin, rule: rule() }) } else { Ok(()) }
}
