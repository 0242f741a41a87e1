//! Handles `quicraft client grant`, `deny` and `reset`.
//!
//! A change edits only the role with the client's name. It is rejected if that would not have the
//! effect that the operator expects, because the role is shared or the user has other roles.

use std::time::Duration;

use tokio::time::Instant;

use crate::pki::check_name;
use crate::proto::client::Refusal;
use crate::proto::command::{Op, Outcome};
use crate::proto::limits::{PERMISSIONS_MAX, SHORT_KEY_BYTES_MAX};
use crate::proto::range::End;
use crate::proto::users::access::{AccessChange, ClientChange};
use crate::proto::users::{MetadataOp, Permission, ROOT};
use crate::server::audit::actions::describe_ranges;
use crate::server::service::Service;
use crate::server::service::caller::{Caller, invalid};
use crate::store::ClusterMetadata;

/// Applies the change, if there is one, and returns the ranges to which the client is confined
/// once this node has caught up. The caller must already be authorized.
///
/// # Errors
/// If the change is invalid, or cannot be committed.
pub(crate) async fn change_access(
    service: &Service,
    caller: &Caller,
    name: String,
    change: Option<AccessChange>,
) -> Result<Option<Vec<Permission>>, Refusal> {
    check_name(&name).map_err(invalid)?;
    let until = Instant::now() + TIMEOUT;
    if let Some(change) = change {
        let change = checked_change(service, caller, &name, change).await?;
        let op = Op::Users(MetadataOp::ChangeClient(change));
        match service.apply(caller, &op, until).await? {
            Outcome::Done => {}
            Outcome::MigrationRefused(refusal) => return Err(invalid(refusal)),
            _ => return Err(invalid("too many users, roles or permissions")),
        }
    }
    service.catch_up(caller, until).await?;
    Ok(service.metadata().ok_or(Refusal::BUSY)?.ranges_of_client(&name, false))
}

/// The current auth revision, if the client is confined. The caller must already be authorized.
///
/// # Errors
/// If there is no quorum.
pub(crate) async fn confined_at(
    service: &Service,
    caller: &Caller,
    name: &str,
) -> Result<Option<u64>, Refusal> {
    service.catch_up(caller, Instant::now() + TIMEOUT).await?;
    let metadata = service.metadata().ok_or(Refusal::BUSY)?;
    Ok(metadata.confinements.contains(name).then_some(metadata.revision))
}

/// Checks a change against the current permissions, and returns its replicated form.
pub(super) async fn checked_change(
    service: &Service,
    caller: &Caller,
    name: &str,
    change: AccessChange,
) -> Result<Box<ClientChange>, Refusal> {
    service.catch_up(caller, Instant::now() + TIMEOUT).await?;
    if name == caller.identity.name() && change != AccessChange::Reset {
        let text = format!("{name} cannot confine itself: choose another name for the client");
        return Err(invalid(text));
    }
    let metadata = service.metadata().ok_or(Refusal::BUSY)?;
    check(&metadata, name, &change).map_err(invalid)?;
    let external = Some(crate::pki::Identity::external_name(name));
    Ok(Box::new(ClientChange { name: name.to_owned(), external, change }))
}

/// Checks that `change` has its usual effect on the client `name`.
pub(super) fn check(
    metadata: &ClusterMetadata,
    name: &str,
    change: &AccessChange,
) -> Result<(), String> {
    if name == ROOT {
        return Err("the name root is reserved for etcd's root user".to_owned());
    }
    let (AccessChange::Grant(ranges) | AccessChange::Deny(ranges)) = change else { return Ok(()) };
    if !ranges.iter().all(is_valid) {
        return Err(format!("a prefix is limited to {SHORT_KEY_BYTES_MAX} bytes"));
    }
    if ranges.len() > PERMISSIONS_MAX {
        return Err(format!("a client is limited to {PERMISSIONS_MAX} prefixes"));
    }
    if metadata.is_root(name) {
        return Err(format!(
            "the etcd user {name} has the root role: remove it with `etcdctl user revoke-role \
             {name} root`"
        ));
    }
    if let Some(other) = metadata.others_with_role(name).next() {
        return Err(format!(
            "the change would also affect the etcd user {other:?}, which has the role {name}: \
             edit the role with etcdctl"
        ));
    }
    if matches!(change, AccessChange::Deny(_)) {
        check_denial(metadata, name, ranges)
    } else {
        Ok(())
    }
}

/// Checks that each range takes some access away from the client, and leaves none of it in place.
fn check_denial(
    metadata: &ClusterMetadata,
    name: &str,
    ranges: &[Permission],
) -> Result<(), String> {
    let mut granted = metadata.ranges_of_client(name, false);
    // A client that has not enrolled yet has only the ranges of its join tokens.
    if granted.is_some() || metadata.certificates.of(name).is_empty() {
        for pending in metadata.enrollment.grants.values().filter(|it| it.name == name) {
            if let AccessChange::Grant(ranges) = &pending.change {
                granted.get_or_insert_default().extend_from_slice(ranges);
            }
        }
    }
    let Some(granted) = granted else {
        return Err(format!("{name} is not confined: grant it the prefixes that it needs first"));
    };
    if let Some(unmatched) = ranges.iter().find(|it| !granted.iter().any(|own| own.overlaps(it))) {
        return Err(format!(
            "nothing was changed, because {name} does not have {}: see its prefixes in `quicraft \
             client list`",
            describe_ranges(std::slice::from_ref(unmatched))
        ));
    }
    let has_role = metadata.users.get(name).is_some_and(|user| user.roles.contains(name));
    if !has_role && metadata.roles.get(name).is_some_and(|ranges| !ranges.is_empty()) {
        return Err(format!(
            "the change would give {name} the other permissions of the etcd role {name}: delete \
             that role with `etcdctl role delete {name}`"
        ));
    }
    let is_denied = |it: &Permission| ranges.iter().any(|denied| it.overlaps(denied));
    let mut roles = metadata.users.get(name).into_iter().flat_map(|user| &user.roles);
    let grants_denied = |role: &&String| {
        *role != name && metadata.roles.get(*role).into_iter().flatten().any(is_denied)
    };
    match roles.find(grants_denied) {
        Some(role) => Err(format!(
            "{name} has access to these keys through the etcd role {role:?}: edit or revoke that \
             role with etcdctl"
        )),
        None => Ok(()),
    }
}

fn is_valid(permission: &Permission) -> bool {
    let range = permission.keys.range();
    let end_bytes = if let End::Before(end) = range.to { end.len() } else { 0 };
    (permission.reads || permission.writes)
        && !range.is_empty()
        && range.from.len().max(end_bytes) <= SHORT_KEY_BYTES_MAX
}

/// Timeout for committing a change and applying it on this node.
const TIMEOUT: Duration = Duration::from_secs(8);
