//! The finding for nodes that list each other, but were bootstrapped or restored separately.
//!
//! The advice gives up only data directories whose cluster has never formed, and that therefore
//! hold nothing, or nothing but a backup.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::cluster::severity;
use super::facts::ClusterState;
use super::finding::{Name, finding, with_command};
use super::quorum::Quorum;
use super::restart_hint::shell_quote;
use crate::proto::report::{ClusterOrigin, Finding};
use crate::text::sanitize_fragment;

/// A node's name, and the origin of its cluster if that is known.
type Origins<'a> = BTreeMap<&'a str, Option<&'a ClusterOrigin>>;

/// Compares the node that has the most to lose with the nodes that are outside its cluster.
pub(super) fn separate_clusters(facts: &ClusterState, quorum: &Quorum<'_>) -> Option<Finding> {
    let pairs = facts.separated_pairs();
    let separated_from = |name: &str| -> Origins<'_> {
        let others = pairs.iter().filter(|(one, _)| *one == name);
        others.map(|&(_, other)| (other, facts.origin_of(other))).collect()
    };
    let main = pairs.iter().map(|&(name, _)| name).min_by_key(|name| {
        let data = facts.origin_of(name).map(|it| (it.is_formed, it.is_restored));
        (Reverse(data), separated_from(name).len())
    })?;
    let origin = facts.origin_of(main);
    let others = separated_from(main);
    let all = || [(main, origin)].into_iter().chain(others.clone());
    let are_restored = all().all(|(_, origin)| origin.is_some_and(|it| it.is_restored));
    let members: Vec<String> = others.keys().map(|name| sanitize_fragment(name)).collect();
    let text = format!(
        "{} {} to a different {} than {}",
        members.join(", "),
        if members.len() == 1 { "belongs" } else { "belong" },
        if are_restored { "restore" } else { "cluster" },
        sanitize_fragment(main)
    );
    let reasons = all().filter_map(|(name, origin)| Some(describe(name, origin?))).collect();
    let found = Finding { reasons, ..finding(Name::SplitBrain, severity(quorum), members, text) };
    Some(with_advice(found, facts, main, &others))
}

fn describe(name: &str, origin: &ClusterOrigin) -> String {
    let data = match (origin.is_formed, origin.is_restored) {
        (true, _) => "has the data of a cluster",
        (false, true) => "has only a restored backup, and waits for a cluster",
        (false, false) => "has no data, and waits for a cluster",
    };
    let bootstrap = sanitize_fragment(&origin.bootstrap);
    format!("{}: {data} bootstrapped with {bootstrap}", sanitize_fragment(name))
}

fn with_advice(
    mut found: Finding,
    facts: &ClusterState,
    main: &str,
    others: &Origins<'_>,
) -> Finding {
    let list = found.members.join(", ");
    let are_waiting = others.values().all(|origin| origin.is_some_and(|it| !it.is_formed));
    let are_empty = others.values().flatten().all(|origin| !origin.is_restored);
    let (Some(origin), true) = (facts.origin_of(main), are_waiting) else {
        found.text += ". Either side may have the only copy of some data: compare the status of \
                       both sides before changing any data directory";
        return found;
    };
    let view = facts.nodes().find(|view| view.member.name == main);
    let address = view.map_or("HOST:PORT", |view| &view.member.client_address);
    let join = format!("quicraft node --join {} --rejoin", shell_quote(address));
    let main = sanitize_fragment(main);
    let can_join = origin.is_formed && !facts.has_etcd_flags();
    let remedy = if can_join {
        format!("restart {list} with `{join}`")
    } else if origin.is_restored {
        format!(
            "stop {list}, move the data of {list} away, and restore {list} with the same backup \
             and members as {main}, and with the same --successor and --rehearsal flags, if any"
        )
    } else if origin.is_formed {
        format!(
            "stop {list}, move the data of {list} away, and add {list} to the cluster of {main}"
        )
    } else {
        format!(
            "stop {list}, move the unused data directory of {list} away, and bootstrap {list} with \
             the same cluster configuration as {main}"
        )
    };
    if are_empty && can_join {
        found.text += &format!(". The data is on {main}, so {list} must join {main}");
        let first = &found.members[0];
        let location = format!("on the machine of {first}, after stopping {first}");
        return with_command(found, join, &location);
    }
    let condition = if origin.is_formed { ", if that cluster has a quorum" } else { "" };
    let mut choices = vec![format!("To continue with the cluster of {main}{condition}, {remedy}")];
    if !are_empty {
        choices.push(format!(
            "To continue with the backup on {list}, which discards any later writes on {main}, \
             restore that backup on {main} and on all other members, and keep their old data \
             directories"
        ));
    }
    found.text += &format!(". {}", choices.join(". "));
    found
}
