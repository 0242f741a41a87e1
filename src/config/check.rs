//! Validation rules that involve several keys. The range of each value is defined in `keys`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::machine::Machine;
use super::{Config, Error, Origin};
use crate::proto::address::check_address;
use crate::proto::limits::MEMBERS_MAX;
use crate::server::{EtcdPort, EtcdTls, Settings};

/// More members than this slow down every write and add little fault tolerance.
const MEMBERS_RECOMMENDED_MAX: usize = 7;
/// With fewer heartbeats per election timeout, a healthy leader would often be considered dead.
const HEARTBEATS_PER_ELECTION_MIN: u32 = 5;

/// Checks all validation rules.
pub(super) fn check(config: &Config, machine: Machine) -> Result<(), Error> {
    let settings = &config.settings;
    let same = settings.peer_listen == settings.client_listen;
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
    let etcd = &settings.etcd;
    let is_open = etcd.tls == EtcdTls::Off && is_exposed(etcd) && !etcd.is_insecure;
    refuse(is_open, config.origin("etcd_tls"), || {
        "etcd_tls is \"off\" but etcd_listen is reachable from other machines, which could read \
         and write all keys and eavesdrop on clients; use \"mutual\" or \"server\", or allow this \
         with etcd_insecure = true"
            .to_owned()
    })?;
    check_members(config)
}

/// Whether the etcd port is enabled on a non-loopback address.
fn is_exposed(etcd: &EtcdPort) -> bool {
    etcd.listen.is_some_and(|address| !address.ip().is_loopback())
}

/// Returns the first key if it was set explicitly, otherwise the second.
fn first_given(config: &Config, first: &'static str, second: &'static str) -> &'static str {
    if config.origins.contains_key(first) { first } else { second }
}

/// Warnings about settings that are valid but not recommended.
pub(super) fn warnings(settings: &Settings, machine: Machine) -> Vec<String> {
    let mut warnings = machine.warnings(settings.store_bytes_max, settings.segment_bytes);
    let n = settings.members.len();
    if n > MEMBERS_RECOMMENDED_MAX {
        warnings.push(format!(
            "{n} members: more than {MEMBERS_RECOMMENDED_MAX} slow down every write"
        ));
    }
    if n == 2 {
        warnings.push("2 members: the cluster is unavailable if either one fails".to_owned());
    }
    if settings.etcd.tls != EtcdTls::Mutual && is_exposed(&settings.etcd) {
        warnings.push(
            "etcd_tls is not \"mutual\": anyone who can reach etcd_listen has full read, write \
             and admin access"
                .to_owned(),
        );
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
        for fact in [
            format!("id {}", member.id),
            format!("name {}", member.name),
            format!("address {}", member.client_address),
            format!("address {}", member.peer_address),
        ] {
            let first = seen.insert(fact.clone(), origin);
            refuse(first.is_some(), origin.clone(), || {
                format!("{fact} appears twice in the member list; it must be unique")
            })?;
        }
    }
    Ok(())
}

fn refuse(wrong: bool, origin: Origin, rule: impl FnOnce() -> String) -> Result<(), Error> {
    if wrong { Err(Error::Rule { origin, rule: rule() }) } else { Ok(()) }
}
