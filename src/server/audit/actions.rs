//! Describes each native request as an audited action. The matches are exhaustive, so a new type of
//! request does not compile until it is classified here.

use std::borrow::Cow;
use std::time::Duration;

use super::format::describe_range;
use crate::auth::{Access, Verb};
use crate::backup::Location;
use crate::proto::audit::AuditQuota;
use crate::proto::backup::BackupRequest;
use crate::proto::certificates::{AuthorityStep, CertificateRequest};
use crate::proto::client::{Manage, MemberInfo};
use crate::proto::command::Op;
use crate::proto::inspect::AdminRequest;
use crate::proto::migration::MigrationOp;
use crate::proto::users::Permission;
use crate::proto::users::access::AccessChange;

/// What a request does, without any secret or value.
#[derive(Clone, Debug)]
pub struct Action {
    pub(super) name: Cow<'static, str>,
    pub(super) target: String,
    /// The quota for a successful request; `None` if only a denial is recorded.
    pub(super) quota: Option<AuditQuota>,
}

impl Action {
    /// An action that is recorded whatever its result.
    pub fn new(
        quota: AuditQuota,
        name: impl Into<Cow<'static, str>>,
        target: impl Into<String>,
    ) -> Action {
        Action { name: name.into(), target: target.into(), quota: Some(quota) }
    }

    /// A change that only an administrator can make.
    pub fn change(name: &'static str, target: impl Into<String>) -> Action {
        Action::new(AuditQuota::Change, name, target)
    }

    /// A request that is recorded only if it is denied.
    pub fn query(name: &'static str) -> Action {
        Action::denial(name, "")
    }

    /// Like [`Action::query`], with a target.
    pub fn denial(name: &'static str, target: impl Into<String>) -> Action {
        Action { name: name.into(), target: target.into(), quota: None }
    }

    /// A history compaction.
    pub fn compaction(revision: impl std::fmt::Display) -> Action {
        Action::new(AuditQuota::Compaction, "compact", format!("revision {revision}"))
    }

    /// The download of a snapshot.
    pub fn snapshot() -> Action {
        Action::new(AuditQuota::Download, "snapshot.download", "")
    }

    /// A denied access to data. `None` for the accesses of requests that have their own action.
    pub(crate) fn of_access(access: &Access<'_>) -> Option<Action> {
        match access.verb {
            Verb::Read => Some(Action::denial("read", describe_range(&access.range))),
            Verb::Write => Some(Action::denial("write", describe_range(&access.range))),
            Verb::Session => Some(Action::denial("write", "a session or lease")),
            Verb::List => Some(Action::denial("read", "a list of leases or keys")),
            Verb::Monitor => Some(Action::query("status")),
            Verb::Status
            | Verb::Snapshot
            | Verb::Compact
            | Verb::Join
            | Verb::Manage
            | Verb::Operate => None,
        }
    }

    /// The action of a native client's write; `None` for a write to keys or leases.
    pub(crate) fn of_op(op: &Op<'_>) -> Option<Action> {
        match op {
            Op::Compact { revision } => Some(Action::compaction(revision)),
            Op::Migrate { op: MigrationOp::Begin { source }, .. } => {
                Some(Action::change("migration.start", format!("etcd cluster {source:x}")))
            }
            Op::Migrate { op: MigrationOp::Finish { revision }, .. } => {
                Some(Action::change("migration.finish", format!("revision {revision}")))
            }
            Op::Migrate { op: MigrationOp::Stage { .. } | MigrationOp::Apply { .. }, .. } => {
                Some(Action::query("migration.copy"))
            }
            // Always rejected: only nodes encode these operations.
            Op::Users(_) => Some(Action::change("users.write", "")),
            Op::Put { .. }
            | Op::PutCompressed { .. }
            | Op::AddDictionary { .. }
            | Op::Delete { .. }
            | Op::Append { .. }
            | Op::Transact(_)
            | Op::GrantLease { .. }
            | Op::RevokeLease { .. }
            | Op::RevokeUnused { .. } => None,
        }
    }

    /// The action of a membership change or leadership transfer.
    pub fn of_manage(manage: &Manage, members: &[MemberInfo]) -> Action {
        let name = |id: &u64| match members.iter().find(|member| member.id == *id) {
            Some(member) => member.name.clone(),
            None => format!("member {id}"),
        };
        match manage {
            Manage::Add { name, peer_address, rejoins, .. } => {
                let action = if *rejoins { "member.rejoin" } else { "member.add" };
                Action::change(action, format!("{name} at {peer_address}"))
            }
            Manage::Promote { id } => Action::change("member.promote", name(id)),
            Manage::Remove { id } => Action::change("member.remove", name(id)),
            Manage::Transfer { to } => Action::change("leader.transfer", name(to)),
            Manage::SetPeerUrls { id, urls } => {
                Action::change("member.update", format!("{} at {urls}", name(id)))
            }
        }
    }

    /// The action of a request to one node.
    pub fn of_admin(request: &AdminRequest) -> Action {
        match request {
            AdminRequest::Health
            | AdminRequest::Status
            | AdminRequest::Hello
            | AdminRequest::LastRestore { .. }
            | AdminRequest::Relay { .. }
            | AdminRequest::Metrics
            | AdminRequest::Facts
            | AdminRequest::Migration => Action::query("status"),
            AdminRequest::DialBack { .. } => Action::query("member.check"),
            AdminRequest::Top(_) => Action::query("top"),
            AdminRequest::Du(_) => Action::query("du"),
            AdminRequest::Audit(_) => Action::query("audit.read"),
            AdminRequest::Pass => Action::new(AuditQuota::Credential, "ui-token.create", ""),
            AdminRequest::Report => Action::new(AuditQuota::Download, "diagnostics.download", ""),
            AdminRequest::LogLevel { target, level, for_ms } => {
                let of = target.as_ref().map(|target| format!("{target}=")).unwrap_or_default();
                let time = humantime::format_duration(Duration::from_millis(*for_ms));
                Action::change("log-level.set", format!("{of}{level} for {time}"))
            }
            AdminRequest::CreateJoinToken { name, role } => {
                Action::change("token.create", grantee(name.as_deref(), role.as_deref()))
            }
            AdminRequest::CreateConfinedToken { name, role, ranges } => {
                let client = grantee(Some(name), Some(role));
                Action::change("token.create", format!("{client}: {}", describe_ranges(ranges)))
            }
            AdminRequest::Certificates(request) => of_certificates(request),
            AdminRequest::Backup(request) => of_backup(request),
        }
    }
}

/// Describes the client or node that a join token is for.
pub(crate) fn grantee(name: Option<&str>, role: Option<&str>) -> String {
    match (name, role) {
        (name, Some(role)) => format!("client {} ({role})", name.unwrap_or("client")),
        (Some(name), None) => format!("node {name}"),
        (None, None) => "any node".to_owned(),
    }
}

fn of_certificates(request: &CertificateRequest) -> Action {
    match request {
        CertificateRequest::Renew { .. } => Action::new(AuditQuota::Credential, "cert.renew", ""),
        CertificateRequest::Revoke { owner } => {
            let kind = if owner.is_node { "node" } else { "client" };
            Action::change("cert.revoke", format!("{kind} {}", owner.name))
        }
        CertificateRequest::Authority(AuthorityStep::Status) => Action::query("status"),
        CertificateRequest::Authority(AuthorityStep::Trust { .. }) => Action::change("ca.add", ""),
        CertificateRequest::Authority(AuthorityStep::Sign { .. }) => Action::change("ca.use", ""),
        CertificateRequest::Authority(AuthorityStep::Drop { id }) => {
            Action::change("ca.drop", format!("CA {id}"))
        }
        CertificateRequest::Access { name, change } => of_access_change(name, change.as_ref()),
        CertificateRequest::OwnRanges => Action::query("client.show"),
        CertificateRequest::ListTokens => Action::query("token.list"),
        CertificateRequest::ListOwners
        | CertificateRequest::ListClients
        | CertificateRequest::ConfinedAt { .. }
        | CertificateRequest::DefaultRole { .. } => Action::query("client.list"),
        CertificateRequest::RevokeToken { id } => {
            // Anything else may be the token itself.
            let is_id = id.len() == 16 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
            Action::change(
                "token.revoke",
                if is_id { format!("token {id}") } else { String::new() },
            )
        }
    }
}

fn of_access_change(name: &str, change: Option<&AccessChange>) -> Action {
    let (action, permissions) = match change {
        None => return Action::query("client.show"),
        Some(AccessChange::Reset) => {
            return Action::change("client.reset", format!("client {name}"));
        }
        Some(AccessChange::Grant(permissions)) => ("client.grant", permissions),
        Some(AccessChange::Deny(permissions)) => ("client.deny", permissions),
    };
    Action::change(action, format!("client {name}: {}", describe_ranges(permissions)))
}

pub(crate) fn describe_ranges(permissions: &[Permission]) -> String {
    let each =
        permissions.iter().map(|it| format!("{} {}", it.kind(), describe_range(&it.keys.range())));
    each.collect::<Vec<_>>().join(", ")
}

fn of_backup(request: &BackupRequest) -> Action {
    // Only a target that parses is sure to have no credentials.
    let location = |target: &str| Location::parse(target).map(|it| it.to_string());
    let location = |target: &str| location(target).unwrap_or_default();
    match request {
        BackupRequest::Identity => Action::query("status"),
        BackupRequest::Prepare(target) => Action::change("backup.prepare", location(target)),
        BackupRequest::Check(_) => Action::query("backup.check"),
        BackupRequest::Enable { destination, interval_s, retention } => {
            let target = format!(
                "{} every {}, keeping {} hourly, {} daily, {} monthly",
                location(&destination.target),
                humantime::format_duration(Duration::from_secs(*interval_s)),
                retention.hourly,
                retention.daily,
                retention.monthly
            );
            Action::change("backup.enable", target)
        }
        BackupRequest::Disable => Action::change("backup.disable", ""),
        BackupRequest::ForceDisable => Action::change("backup.disable", "forced"),
        BackupRequest::Now => Action::new(AuditQuota::Backup, "backup.request", ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_in_invalid_arguments_are_omitted() {
        let backup = |target: &str| AdminRequest::Backup(BackupRequest::Prepare(target.to_owned()));
        for request in [
            backup("s3://key:SECRET@bucket/prod"),
            backup("s3://bucket/prod?secret_key=SECRET"),
            backup("s3://bucket/prod?endpoint=https://key:SECRET@host"),
            AdminRequest::Certificates(CertificateRequest::RevokeToken {
                id: "qcc_SECRET".to_owned(),
            }),
        ] {
            assert_eq!(Action::of_admin(&request).target, "", "{request:?}");
        }
        assert_eq!(Action::of_admin(&backup("s3://bucket/prod")).target, "s3://bucket/prod");
    }
}
