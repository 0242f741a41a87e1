//! Findings about clients that use a certificate although its renewal is overdue.

use super::facts::ClusterState;
use super::finding::{Name, finding, with_command};
use super::resources::DAYS_MIN;
use crate::proto::address::is_name;
use crate::proto::certificate_use::{
    CertificateIssuer, DAY_MS, EXPIRING_CLIENTS_MAX, ExpiringClient,
};
use crate::proto::report::{Finding, Severity};
use crate::text::{sanitize_fragment, shell_quote};

/// The clients that any member reports, each once and with a sanitized name, the first to expire
/// first.
pub(super) fn expiring(facts: &ClusterState) -> Vec<ExpiringClient> {
    let mut all: Vec<ExpiringClient> = facts
        .responding()
        .flat_map(|(_, report)| &report.expiring_clients)
        .map(|client| ExpiringClient { name: sanitize_fragment(&client.name), ..client.clone() })
        .collect();
    all.sort_by(|a, b| (&a.name, a.expires_ms).cmp(&(&b.name, b.expires_ms)));
    all.dedup_by(|a, b| a.name == b.name);
    all.sort_by_key(|client| client.expires_ms);
    all.truncate(EXPIRING_CLIENTS_MAX);
    all
}

pub(super) fn findings(facts: &ClusterState, clients: &[ExpiringClient]) -> Vec<Finding> {
    // Use the median of the members' clocks, because one of them may be wrong.
    let mut clocks: Vec<u64> = facts.responding().map(|(_, report)| report.now_ms).collect();
    clocks.sort_unstable();
    let now_ms = clocks.get(clocks.len() / 2).copied().unwrap_or(0);
    clients.iter().map(|client| of_client(client, now_ms)).collect()
}

fn of_client(client: &ExpiringClient, now_ms: u64) -> Finding {
    let ExpiringClient { name, role, issuer, expires_ms, address, is_renewed } = client;
    let left_ms = expires_ms.checked_sub(now_ms);
    let problem = match left_ms.map(rough_duration) {
        None => "has expired: its connections fail".to_owned(),
        Some(left) if *is_renewed => format!("expires in {left}: it has not loaded the new one"),
        Some(left) => format!("expires in {left}, and is not being renewed"),
    };
    let from = address.as_deref().map(|it| format!(" at {}", sanitize_fragment(it)));
    let text = format!("the certificate of client {name}{} {problem}", from.unwrap_or_default());
    let is_near = (left_ms.unwrap_or(0) / DAY_MS).cast_signed() < DAYS_MIN;
    let needs_operator = is_near && *issuer == CertificateIssuer::Manual;
    let severity = if needs_operator { Severity::Warning } else { Severity::Notice };
    let found = finding(Name::ClientCertificateExpiring, severity, Vec::new(), text);
    let found = Finding { client: Some(name.clone()), ..found };
    match issuer {
        _ if *is_renewed || *issuer == CertificateIssuer::External || !is_name(name) => {
            with_command(found, "quicraft client list", "anywhere")
        }
        CertificateIssuer::Cluster if left_ms.is_some() => {
            let command = format!("quicraft cert renew {name} --watch");
            with_command(found, command, "on the client's machine")
        }
        CertificateIssuer::Cluster => {
            let role = shell_quote(&sanitize_fragment(role));
            with_command(found, format!("quicraft token client {name} --role {role}"), "anywhere")
        }
        CertificateIssuer::Manual | CertificateIssuer::External => {
            with_command(found, format!("quicraft cert renew {name}"), "where ca.key is stored")
        }
    }
}

fn rough_duration(milliseconds: u64) -> String {
    match milliseconds / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} hours", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}
