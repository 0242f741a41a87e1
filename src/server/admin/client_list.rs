//! Derives the list of clients, and the clients that are not renewing, from certificate records.
//!
//! Each certificate is evaluated separately, so one replica that keeps an old certificate is found
//! although others with the same name renew theirs.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::acceptance::{Acceptance, role_of, role_rank};
use super::join_tokens::list_tokens;
use crate::auth::{Access, Verb};
use crate::pki::Role;
use crate::proto::certificate_use::{
    CertificateRecord, CertificateState, EXPIRING_CLIENTS_MAX, ExpiringClient,
};
use crate::proto::certificates::ClientInfo;
use crate::proto::client::Refusal;
use crate::server::activity::wall_clock_ms;
use crate::server::service::Service;
use crate::server::service::caller::{Caller, invalid};
use crate::store::CertificateTable;

/// Lists the clients in the replicated table, by name. The caller must already be authorized.
///
/// # Errors
/// If the caller is revoked, or there is no quorum.
pub(crate) async fn list_clients(
    service: &Service,
    caller: &Caller,
) -> Result<Vec<ClientInfo>, Refusal> {
    service.confirm_access(caller).await?;
    service.replicate_certificates().await;
    service.catch_up(caller, Instant::now() + TIMEOUT).await?;
    // This node may only now have applied a withdrawal.
    caller.check(&[Access::all(Verb::Snapshot)])?;
    let metadata = service.metadata().ok_or(Refusal::BUSY)?;
    let now_ms = wall_clock_ms();
    let acceptance = Acceptance::new(service, &metadata);
    let client = |records| describe(records, &acceptance, now_ms);
    Ok(metadata.certificates.by_client().map(client).collect())
}

/// The role for a client's next certificate, which does not promote a read-only client. The
/// caller must already be authorized.
///
/// # Errors
/// If the client's former role may be unknown, the caller is revoked, or there is no quorum.
pub(crate) async fn default_role(
    service: &Service,
    caller: &Caller,
    name: &str,
) -> Result<String, Refusal> {
    service.replicate_certificates().await;
    let tokens = list_tokens(service, caller).await?;
    let metadata = service.metadata().ok_or(Refusal::BUSY)?;
    let (acceptance, known) = (Acceptance::new(service, &metadata), metadata.certificates.of(name));
    let mut relevant = states(known, |it| acceptance.rejects(it), wall_clock_ms());
    if relevant.iter().any(|(state, _)| state.is_accepted()) {
        relevant.retain(|(state, _)| state.is_accepted());
    }
    // A client that has not enrolled yet has the role of its earlier token.
    let tokens = tokens.iter().filter(|it| known.is_empty() && it.name.as_deref() == Some(name));
    let pending = tokens.filter_map(|it| it.role.as_ref()?.parse().ok());
    let mut roles = relevant.iter().filter_map(|(_, it)| role_of(it)).chain(pending);
    if metadata.read_only.contains(name) || roles.any(|role| !role.can_write()) {
        Ok(Role::ReadOnly.to_string())
    } else if known.is_empty() && metadata.read_only.is_full() {
        Err(invalid("the cluster cannot record any more readonly clients: specify --role"))
    } else {
        Ok(Role::ReadWrite.to_string())
    }
}

/// The clients that use a certificate whose renewal is overdue, the first to expire first.
pub(crate) fn expiring_clients(service: &Service, now_ms: u64) -> Vec<ExpiringClient> {
    let Some(metadata) = service.metadata() else { return Vec::new() };
    let seen = &service.enrollment.seen;
    let is_late = |it: &CertificateRecord| it.role.is_some() && is_used_late(it, now_ms);
    let replicated = metadata.certificates.by_client().flatten().filter(|it| is_late(it)).cloned();
    let names: BTreeSet<String> =
        replicated.chain(seen.records(is_late)).map(|it| it.name).collect();
    if names.is_empty() {
        return Vec::new();
    }
    let mut merged = CertificateTable::default();
    let own = seen.records(|it| it.role.is_some() && names.contains(&it.name));
    let replicated = names.iter().flat_map(|name| metadata.certificates.of(name));
    replicated.chain(&own).for_each(|record| merged.merge(record));
    let acceptance = Acceptance::new(service, &metadata);
    let mut found: Vec<ExpiringClient> = merged
        .by_client()
        .filter_map(|all| expiring(all, |it| acceptance.rejects(it), now_ms))
        .collect();
    found.sort_by_key(|client| client.expires_ms);
    found.truncate(EXPIRING_CLIENTS_MAX);
    found
}

/// Describes a client by the most that any of its certificates allows.
fn describe(all: &[CertificateRecord], acceptance: &Acceptance<'_>, now_ms: u64) -> ClientInfo {
    let certificates = states(all, |it| acceptance.rejects(it), now_ms);
    let accepted = || certificates.iter().filter(|(state, _)| state.is_accepted());
    let is_unconfined = accepted().any(|(_, it)| acceptance.ranges(it).is_none());
    let first = certificates.first().filter(|_| !is_unconfined);
    let untrusted = all.iter().filter(|it| acceptance.is_untrusted(it));
    let mut needed = accepted().filter(|(state, it)| is_needed(*state, it, all, now_ms));
    let locked_out = accepted().filter(|(_, it)| acceptance.is_locked_out(it));
    let unconfined = certificates.first().filter(|_| is_unconfined);
    ClientInfo {
        locked_out: locked_out.map(|(_, it)| it.serial.clone()).collect(),
        etcd_permissions: unconfined.and_then(|(_, it)| acceptance.etcd_ranges(it)),
        permissions: first.and_then(|(_, it)| acceptance.ranges(it)),
        untrusted: untrusted.map(|it| it.serial.clone()).collect(),
        blocks_rotation: needed.any(|(_, it)| acceptance.blocks_rotation(it)),
        certificates,
    }
}

/// Describes the first of a client's certificates that is in use although it is overdue.
fn expiring(
    all: &[CertificateRecord],
    is_rejected: impl Fn(&CertificateRecord) -> bool,
    now_ms: u64,
) -> Option<ExpiringClient> {
    let record = all.iter().find(|it| !is_rejected(it) && is_stuck(it, all, now_ms))?;
    Some(ExpiringClient {
        name: record.client().to_owned(),
        role: record.role.clone()?,
        issuer: record.issuer,
        expires_ms: record.expires_ms,
        address: record.address.clone(),
        is_renewed: record.renewed_ms.is_some(),
    })
}

/// A client's certificates with their states, starting with the strongest accepted role.
fn states(
    all: &[CertificateRecord],
    is_rejected: impl Fn(&CertificateRecord) -> bool,
    now_ms: u64,
) -> Vec<(CertificateState, CertificateRecord)> {
    let state = |record: &CertificateRecord| match record {
        _ if is_rejected(record) => CertificateState::Revoked,
        _ if now_ms > record.expires_ms => CertificateState::Expired,
        _ if is_stuck(record, all, now_ms) => CertificateState::Expiring,
        CertificateRecord { renewed_ms: Some(_), .. } => CertificateState::Renewed,
        CertificateRecord { renewed_ms: None, .. } => CertificateState::Valid,
    };
    let mut states: Vec<_> = all.iter().map(|record| (state(record), record.clone())).collect();
    states.sort_by_key(|(state, record)| {
        let rank = if state.is_accepted() { role_rank(record) } else { u8::MAX };
        (rank, *state, Reverse(age_order(record)))
    });
    states
}

/// Whether a certificate was used recently, and after it became overdue.
fn is_used_late(record: &CertificateRecord, now_ms: u64) -> bool {
    record.last_seen_ms.is_some_and(|seen_ms| {
        seen_ms > record.overdue_ms() && now_ms.saturating_sub(seen_ms) <= record.idle_ms()
    })
}

/// Whether a client still depends on an overdue certificate. `all` has the client's certificates.
fn is_stuck(record: &CertificateRecord, all: &[CertificateRecord], now_ms: u64) -> bool {
    is_used_late(record, now_ms) && !is_replaced(record, all, now_ms)
}

/// Whether a client may still depend on an accepted certificate. A renewed certificate stays valid,
/// so only its use shows that the client has not loaded the successor.
fn is_needed(
    state: CertificateState,
    record: &CertificateRecord,
    all: &[CertificateRecord],
    now_ms: u64,
) -> bool {
    let is_still_used = record.last_seen_ms > record.switch_ms()
        && now_ms.saturating_sub(record.active_ms()) <= record.idle_ms();
    (state != CertificateState::Renewed || is_still_used) && !is_replaced(record, all, now_ms)
}

/// Orders certificates from the oldest to the newest. Most expire together, with their CA.
fn age_order(record: &CertificateRecord) -> (u64, u64) {
    (record.expires_ms, record.issued_ms)
}

fn is_replaced(record: &CertificateRecord, all: &[CertificateRecord], now_ms: u64) -> bool {
    // A newer certificate has taken over if it was first used after this one's last use. During a
    // rolling restart the two overlap, so it has also taken over if this one has been idle since.
    let is_idle = now_ms.saturating_sub(record.active_ms()) > REPLACED_IDLE_MS;
    let has_taken_over = |newer: &CertificateRecord| {
        let is_used_later = |first_ms| first_ms >= record.active_ms() || is_idle;
        age_order(newer) > age_order(record) && newer.first_seen_ms.is_some_and(is_used_later)
    };
    all.iter().any(has_taken_over)
}

/// How long a certificate counts as in use after its last connection, if a newer one is in use too.
const REPLACED_IDLE_MS: u64 = 3_600_000;
const TIMEOUT: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::certificate_use::DAY_MS;

    /// A certificate as percentages of the lifetime: issued, first seen, last seen, and renewed.
    type Sample = (u64, u64, u64, Option<u64>);

    /// The situation, the current time, the client's certificates, and whether it is reported.
    const CASES: &[(&str, u64, &[Sample], bool)] = &[
        ("not due yet", 70, &[(0, 0, 70, None)], false),
        ("in use, never renewed", 76, &[(0, 0, 76, None)], true),
        ("just locked out", 100, &[(0, 0, 100, None)], true),
        ("gone before it was due", 76, &[(0, 0, 74, None)], false),
        ("gone long ago", 120, &[(0, 0, 80, None)], false),
        ("renewed in time", 90, &[(0, 0, 76, Some(64)), (64, 65, 90, None)], false),
        ("rarely used, renewed on its first late use", 91, &[(0, 0, 91, Some(91))], false),
        ("renewed files that are not loaded", 80, &[(0, 0, 80, Some(60))], true),
        ("one replica is stuck", 80, &[(0, 0, 80, None), (60, 61, 80, None)], true),
        ("replaced by hand", 80, &[(0, 0, 80, None), (79, 80, 80, None)], false),
    ];

    fn records(samples: &[Sample], percent_ms: u64) -> Vec<CertificateRecord> {
        let record = |&(issued, first, last, renewed): &Sample| CertificateRecord {
            name: "app".to_owned(),
            role: Some("readwrite".to_owned()),
            issued_ms: issued * percent_ms,
            expires_ms: (issued + 100) * percent_ms,
            first_seen_ms: Some(first * percent_ms),
            last_seen_ms: Some(last * percent_ms),
            renewed_ms: renewed.map(|renewed| renewed * percent_ms),
            ..CertificateRecord::default()
        };
        samples.iter().map(record).collect()
    }

    #[test]
    fn only_a_client_that_uses_an_overdue_certificate_is_reported_at_any_lifetime() {
        for percent_ms in [300, 36_000, DAY_MS] {
            for (case, now, samples, is_reported) in CASES {
                let (all, now_ms) = (records(samples, percent_ms), now * percent_ms);
                let found = expiring(&all, |_| false, now_ms);
                assert_eq!(found.is_some(), *is_reported, "{case}, 1% = {percent_ms} ms");
                assert_eq!(expiring(&all, |_| true, now_ms), None, "{case}");
                let first = states(&all, |_| false, now_ms)[0].0;
                assert_eq!(first == CertificateState::Expiring, *is_reported, "{case}");
            }
        }
    }

    #[test]
    fn a_certificate_that_lasts_as_long_as_its_ca_is_needed_until_its_successor_takes_over() {
        for (case, samples, expected) in [
            ("idle, never renewed", &[(0, 0, 1, None)][..], true),
            ("issued again", &[(0, 0, 1, None), (2, 2, 90, None)], false),
            ("renewed and loaded", &[(0, 0, 74, Some(60)), (60, 60, 90, None)], false),
            ("renewed and not loaded", &[(0, 0, 90, Some(60)), (60, 60, 90, None)], true),
        ] {
            let mut all = records(samples, DAY_MS);
            all.iter_mut().for_each(|record| record.expires_ms = 3650 * DAY_MS);
            let states = states(&all, |_| false, 90 * DAY_MS);
            let (state, old) = states.last().unwrap();
            assert_eq!(old.issued_ms, 0, "{case}");
            assert_eq!(is_needed(*state, old, &all, 90 * DAY_MS), expected, "{case}");
        }
    }

    #[test]
    fn a_certificate_that_overlapped_with_its_replacement_is_reported_for_an_hour() {
        let all = records(&[(0, 0, 80, None), (79, 79, 80, None)], DAY_MS);
        let is_reported = |idle_ms| is_stuck(&all[0], &all, 80 * DAY_MS + idle_ms);
        assert!(is_reported(REPLACED_IDLE_MS) && !is_reported(REPLACED_IDLE_MS + 1));
    }
}
