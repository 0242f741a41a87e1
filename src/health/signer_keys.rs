//! The finding about revoked nodes that may still have the intermediate CA's key.

use std::collections::BTreeSet;

use super::facts::ClusterState;
use super::finding::{Name, finding, with_command};
use crate::proto::report::{Finding, Severity};
use crate::text::sanitize_fragment;

/// A warning until all members use a new CA, and then a notice until the old CA is dropped.
pub(super) fn findings(facts: &ClusterState) -> Option<Finding> {
    let holders = || facts.responding().flat_map(|(_, report)| &report.revoked_key_holders);
    let is_ca_replaced = holders().all(|holder| holder.is_ca_replaced);
    let urgent = holders().filter(|holder| holder.is_ca_replaced == is_ca_replaced);
    let names: BTreeSet<String> = urgent.map(|holder| sanitize_fragment(&holder.name)).collect();
    if names.is_empty() {
        return None;
    }

    let nodes = if names.len() == 1 { "node" } else { "nodes" };
    let who = format!("the revoked {nodes} {}", Vec::from_iter(names).join(", "));
    let (severity, text, command) = if is_ca_replaced {
        let text = format!("{who} can issue admin certificates until the old CA is dropped");
        (Severity::Notice, text, "quicraft ca drop --now")
    } else {
        let text = format!(
            "{who} may still have the intermediate CA's key, which can issue admin certificates: \
             rotate the CA with `quicraft ca add` and `quicraft ca use --now`"
        );
        (Severity::Warning, text, "quicraft ca add")
    };
    let found = finding(Name::CaKeyExposed, severity, Vec::new(), text);
    Some(with_command(found, command, "on a machine with an admin certificate"))
}
