//! Evaluates certificate policies (RFC 5280, 6.1) for a verifier that accepts any policy. They then
//! matter only if a certificate of the path requires an explicit policy.
//!
//! The result depends only on whether the RFC's policy tree is empty, so only its deepest level is
//! stored. As in the RFC and in etcd, the policies of the trusted CA do not apply.

use std::collections::{BTreeMap, BTreeSet};

use super::profile::Profile;

/// The valid policies at one depth, each with the policies that satisfy it at the next depth.
type Level<'a> = BTreeMap<&'a [u8], Vec<&'a [u8]>>;

/// Whether a path, which starts with the leaf and ends with the trusted CA, is valid.
pub(super) fn are_valid(path: &[&Profile<'_>]) -> bool {
    let [leaf, intermediates @ .., _] = path else { return true };
    // Each counter is the number of certificates until its restriction applies.
    let [mut until_explicit, mut until_no_mapping, mut until_no_any] = [u32::MAX; 3];
    let mut level = Level::from([(ANY_POLICY, vec![ANY_POLICY])]);
    let mut has_policies = true;
    for ca in intermediates.iter().rev() {
        level = next_level(&level, ca, until_no_any > 0 || ca.is_self_issued());
        has_policies &= !ca.policies.is_empty();

        let mut mappings = Level::new();
        for mapping in &ca.policy_mappings {
            let subject = mapping.subject_domain_policy.as_bytes();
            mappings.entry(mapping.issuer_domain_policy.as_bytes()).or_default().push(subject);
        }
        for (issuer, subjects) in mappings {
            if until_no_mapping == 0 {
                level.remove(issuer);
            } else if has_policies && (issuer == ANY_POLICY || subjects.contains(&ANY_POLICY)) {
                return false;
            } else if level.contains_key(issuer) || level.contains_key(ANY_POLICY) {
                level.insert(issuer, subjects);
            }
        }

        let advance = |counter: u32, limit: Option<u32>| {
            counter.saturating_sub(u32::from(!ca.is_self_issued())).min(limit.unwrap_or(u32::MAX))
        };
        let limits = ca.policy_constraints.as_ref();
        until_explicit = advance(until_explicit, limits.and_then(|it| it.require_explicit_policy));
        until_no_mapping =
            advance(until_no_mapping, limits.and_then(|it| it.inhibit_policy_mapping));
        until_no_any = advance(until_no_any, ca.inhibit_any_policy);
    }

    let own_limit = leaf.policy_constraints.as_ref().and_then(|it| it.require_explicit_policy);
    let is_required = until_explicit <= 1 || own_limit == Some(0);
    !is_required || !next_level(&level, leaf, until_no_any > 0).is_empty()
}

/// The policies that remain valid after `certificate` (RFC 5280, 6.1.3 (d) and (e)).
fn next_level<'a>(level: &Level<'a>, certificate: &'a Profile<'_>, allows_any: bool) -> Level<'a> {
    let expected: BTreeSet<&[u8]> = level.values().flatten().copied().collect();
    let mut valid = BTreeSet::new();
    for policy in certificate.policies.iter().map(|it| it.as_bytes()) {
        if policy == ANY_POLICY {
            if allows_any {
                valid.extend(&expected);
            }
        } else if expected.contains(policy) || level.contains_key(ANY_POLICY) {
            valid.insert(policy);
        }
    }
    valid.into_iter().map(|policy| (policy, vec![policy])).collect()
}

/// The encoding of 2.5.29.32.0.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 0x20, 0];
