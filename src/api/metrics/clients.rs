//! Metrics for client requests, connections, watches and certificates.

use super::Families;
use crate::proto::client::Status;
use crate::server::Service;

pub(super) fn add(families: &mut Families, service: &Service, status: &Status) {
    add_requests(families, service);
    add_connections(families, service, status);
    families.set("quicraft_watches", status.watches);
    families.set("quicraft_watch_lag_revisions", service.watch_lag());
    families.set("quicraft_watches_compacted_total", service.metrics.watches_compacted.get());
    let certificates = families.add("quicraft_certificate_expiry_timestamp_seconds");
    let (authorities, own): (Vec<_>, Vec<_>) =
        status.certificates.iter().partition(|certificate| certificate.name == "ca");
    for (subject, found) in [("node", own), ("authority", authorities)] {
        if let Some(first) = found.iter().map(|certificate| certificate.not_after_s).min() {
            certificates.set([subject], first);
        }
    }
}

fn add_requests(families: &mut Families, service: &Service) {
    let requests = families.add("quicraft_requests_total");
    for (op, code, count) in service.metrics.requests.counts() {
        requests.set(["quicraft", op, code], count);
    }
    let calls = service.metrics.calls.get();
    for method in calls.iter().flat_map(|calls| &calls.methods) {
        for (code, count) in method.codes().filter(|&(_, count)| count > 0) {
            requests.set(["etcd", &snake_case(method.name), &snake_case(code)], count);
        }
    }
}

fn add_connections(families: &mut Families, service: &Service, status: &Status) {
    let frontends = &status.doors;
    families
        .add("quicraft_connections")
        .set(["client"], frontends.client.connections)
        .set(["peer"], frontends.peer.connections);
    families
        .add("quicraft_connections_refused_total")
        .set(["client"], frontends.client.refused)
        .set(["peer"], frontends.peer.refused);
    let handshakes = families.add("quicraft_handshake_failures_total");
    let gates = &service.limits.gates;
    let ports = [
        ("client", &gates.client.handshakes),
        ("peer", &gates.peer.handshakes),
        ("etcd", &gates.etcd),
    ];
    for (port, counted) in ports {
        for (reason, count) in counted.counts() {
            handshakes.set([port, reason], count);
        }
    }
    families
        .add("quicraft_streams_ended_total")
        .set(["unread"], frontends.not_taken)
        .set(["incomplete"], frontends.half_frames);
    families
        .add("quicraft_buffer_bytes")
        .set(["replies"], frontends.reply_bytes)
        .set(["requests"], frontends.half_frame_bytes);
}

/// Converts a name to snake case: `DeleteRange` to `delete_range`, and `OK` to `ok`.
fn snake_case(name: &str) -> String {
    let mut words = String::new();
    let mut is_after_lower = false;
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && is_after_lower {
            words.push('_');
        }
        is_after_lower = !letter.is_ascii_uppercase();
        words.push(letter.to_ascii_lowercase());
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_names_are_converted_to_snake_case() {
        for (name, expected) in [
            ("Put", "put"),
            ("DeleteRange", "delete_range"),
            ("LeaseTimeToLive", "lease_time_to_live"),
            ("HashKV", "hash_kv"),
            ("OK", "ok"),
            ("DeadlineExceeded", "deadline_exceeded"),
        ] {
            assert_eq!(snake_case(name), expected);
        }
    }
}
