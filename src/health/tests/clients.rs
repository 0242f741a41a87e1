//! Tests the findings about client certificates.

use super::states::healthy;
use crate::health::evaluate;
use crate::proto::certificate_use::{CertificateIssuer, DAY_MS, ExpiringClient};

#[test]
fn each_client_is_named_once_with_the_command_for_its_certificate() {
    let mut state = healthy(3);
    let now_ms = state.report(1).now_ms;
    let client = |name: &str, issuer, days| ExpiringClient {
        name: name.to_owned(),
        issuer,
        expires_ms: now_ms + days * DAY_MS + DAY_MS / 2,
        ..ExpiringClient::default()
    };
    let address = Some("10.0.0.7".to_owned());
    state.report(1).expiring_clients = vec![
        client("billing", CertificateIssuer::Cluster, 9),
        client("a\x1b[2J`id`", CertificateIssuer::External, 5),
    ];
    state.report(2).expiring_clients = vec![
        ExpiringClient { address, ..client("billing", CertificateIssuer::Cluster, 2) },
        client("cron", CertificateIssuer::Manual, 3),
        ExpiringClient { is_renewed: true, ..client("web", CertificateIssuer::Cluster, 4) },
    ];
    let evaluation = evaluate(&state);
    let found = evaluation.findings.iter().filter(|finding| finding.client.is_some());
    let found: Vec<String> = found
        .map(|it| format!("{} > {}", it.text, it.command.as_ref().unwrap()))
        .map(|line| line.replace("the certificate of client ", ""))
        .collect();
    let expected = [
        "cron expires in 3 days, and is not being renewed > quicraft cert renew cron",
        "billing at 10.0.0.7 expires in 2 days, and is not being renewed > quicraft cert renew \
         billing --watch",
        "web expires in 4 days: it has not loaded the new one > quicraft client list",
        "a\\u{1b}[2J`id` expires in 5 days, and is not being renewed > quicraft client list",
    ];
    assert_eq!(found, expected);
    assert_eq!((evaluation.expiring_clients.len(), evaluation.code()), (4, 4));
    state.report(2).expiring_clients = vec![client("cron", CertificateIssuer::Manual, 31)];
    assert_eq!(evaluate(&state).code(), 0);
}
