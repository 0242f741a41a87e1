//! Errors with etcd's status codes and messages. Clients match on both.

use std::error::Error as _;
use std::sync::Arc;

use tonic::{Code, Status};

use crate::metrics::CODES;
use crate::proto::audit::AuditResult;
use crate::proto::client::{ChangeCause, Denial, Refusal};
use crate::proto::command::Outcome;
use crate::proto::txn::TxnError;
use crate::proto::users::UsersRefusal;
use crate::server::{Attempt, ExceedsPool, Outage};
use crate::store::Unreadable;

/// The result of a call, with a gRPC status as its default error.
pub(super) type Result<T, E = Status> = std::result::Result<T, E>;

/// An etcd error: its status code, and its message without the `etcdserver: ` prefix.
pub(super) struct Error(Code, &'static str);

impl From<Unreadable> for Status {
    fn from(error: Unreadable) -> Status {
        Status::unavailable(error.to_string())
    }
}

impl From<Error> for Status {
    fn from(Error(code, text): Error) -> Status {
        Status::new(code, format!("etcdserver: {text}"))
    }
}

/// Shortens a text that contains client input, so that an error message stays small.
pub(super) fn excerpt(text: &str) -> String {
    match text.floor_char_boundary(EXCERPT_BYTES_MAX) {
        end if end < text.len() => format!("{}...", &text[..end]),
        _ => text.to_owned(),
    }
}

const EXCERPT_BYTES_MAX: usize = 256;

pub(super) const KEY_MISSING: Error = Error(Code::InvalidArgument, "key is not provided");
pub(super) const KEY_UNKNOWN: Error = Error(Code::InvalidArgument, "key not found");
pub(super) const VALUE_PROVIDED: Error = Error(Code::InvalidArgument, "value is provided");
pub(super) const LEASE_PROVIDED: Error = Error(Code::InvalidArgument, "lease is provided");
pub(super) const TOO_MANY_OPERATIONS: Error =
    Error(Code::InvalidArgument, "too many operations in txn request");
pub(super) const SORT_OPTION: Error = Error(Code::InvalidArgument, "invalid sort option");
pub(super) const TOO_LARGE: Error = Error(Code::InvalidArgument, "request is too large");
pub(super) const COMPACTED: Error =
    Error(Code::OutOfRange, "mvcc: required revision has been compacted");
pub(super) const FUTURE_REVISION: Error =
    Error(Code::OutOfRange, "mvcc: required revision is a future revision");
pub(super) const LEASE_TTL: Error = Error(Code::OutOfRange, "too large lease TTL");
pub(super) const LEASE_UNKNOWN: Error = Error(Code::NotFound, "requested lease not found");
pub(super) const LEASE_EXISTS: Error = Error(Code::FailedPrecondition, "lease already exists");
pub(super) const NOT_LEADER: Error = Error(Code::FailedPrecondition, "not leader");
pub(super) const BAD_TRANSFEREE: Error = Error(Code::FailedPrecondition, "bad leader transferee");
pub(super) const DOWNGRADE_FORMAT: Error =
    Error(Code::InvalidArgument, "wrong downgrade target version format");
pub(super) const DOWNGRADE_TARGET: Error =
    Error(Code::InvalidArgument, "invalid downgrade target version");
pub(super) const MEMBER_UNKNOWN: Error = Error(Code::NotFound, "member not found");
pub(super) const PEER_URLS_EXIST: Error =
    Error(Code::FailedPrecondition, "Peer URLs already exists");
pub(super) const PEER_URLS_INVALID: Error =
    Error(Code::InvalidArgument, "given member URLs are invalid");
/// Rejects removing the last voter. The code is `Unknown`, because etcd assigns this error none.
const LAST_VOTER: Error =
    Error(Code::Unknown, "re-configuration failed due to not enough started members");
pub(super) const NOT_A_LEARNER: Error =
    Error(Code::FailedPrecondition, "can only promote a learner member");
pub(super) const LEARNER_NOT_READY: Error = Error(
    Code::FailedPrecondition,
    "can only promote a learner member which is in sync with leader",
);
pub(super) const USER_EMPTY: Error = Error(Code::InvalidArgument, "user name is empty");
pub(super) const ROLE_EMPTY: Error = Error(Code::InvalidArgument, "role name is empty");
pub(super) const PERMISSION_MISSING: Error = Error(Code::InvalidArgument, "permission not given");
pub(super) const INVALID_AUTH: Error = Error(Code::InvalidArgument, "invalid auth management");
pub(super) const AUTH_DISABLED: Error =
    Error(Code::FailedPrecondition, "authentication is not enabled");
pub(super) const INVALID_TOKEN: Error = Error(Code::Unauthenticated, "invalid auth token");
pub(super) const USER_UNKNOWN: Error = Error(Code::FailedPrecondition, "user name not found");
pub(super) const ROLE_UNKNOWN: Error = Error(Code::FailedPrecondition, "role name not found");
pub(super) const NO_SPACE: Error = Error(Code::ResourceExhausted, "mvcc: database space exceeded");
pub(super) const CORRUPT: Error = Error(Code::DataLoss, "corrupt cluster");
pub(super) const STOPPED: Error = Error(Code::Unavailable, "server stopped");
pub(super) const DENIED: Error = Error(Code::PermissionDenied, "permission denied");
/// Permissions changed during a unary call. etcd client libraries reauthenticate and retry.
pub(super) const AUTH_OLD_REVISION: Error =
    Error(Code::InvalidArgument, "revision of auth store is old");
/// Permissions changed during a stream. etcd clients reopen a stream only after `Unavailable`.
pub(super) const PERMISSIONS_CHANGED: Error =
    Error(Code::Unavailable, "the user's permissions have changed");
pub(super) const NO_LEADER: Error = Error(Code::Unavailable, "no leader");
pub(super) const TOO_MANY_CONNECTIONS: Error = Error(Code::Unavailable, "too many connections");
pub(super) const TOO_MANY_WATCHES: Error = Error(Code::Unavailable, "too many watches");
pub(super) const TOO_MANY_REQUESTS: Error = Error(Code::ResourceExhausted, "too many requests");
/// The results of a read-only transaction exceed the response size limit.
pub(super) const RESPONSE_TOO_LARGE: Error =
    Error(Code::ResourceExhausted, "the response exceeds 4 GiB: request fewer keys");
/// A streamed response ended early. If the request was a write, it has been applied.
pub(super) const RESPONSE_INTERRUPTED: Error = Error(
    Code::Unavailable,
    "the response was interrupted: the client stopped reading, writes needed the memory or the \
     disk space, or a value could not be read from the disk",
);
pub(super) const TIMED_OUT: Error = Error(Code::Unavailable, "request timed out");
/// The write may or may not have been applied.
pub(super) const UNKNOWN_OUTCOME: Error =
    Error(Code::Unavailable, "request timed out, possibly due to previous leader failure");

/// Rejects a membership change that would cost the quorum.
pub(super) fn unhealthy() -> Status {
    audited_as(AuditResult::Failed, Error(Code::Unavailable, "unhealthy cluster").into())
}

pub(super) fn wrong_password() -> Status {
    let text = "authentication failed, invalid user ID or password";
    audited_as(AuditResult::Denied, Error(Code::InvalidArgument, text).into())
}

/// etcd sends this message without a prefix, and with the code `Unknown`.
pub(super) fn no_password() -> Status {
    let text = "auth: authentication failed, password was given for no password user";
    audited_as(AuditResult::Denied, Status::unknown(text))
}

pub(super) fn transfer_timed_out() -> Status {
    let text = "request timed out, leader transfer took too long";
    audited_as(AuditResult::Unknown, Error(Code::Unknown, text).into())
}

/// The audit result of an error whose etcd status code does not imply it. Clients do not see it.
#[derive(Debug, thiserror::Error)]
#[error("{0:?}")]
struct AuditCause(AuditResult);

fn audited_as(result: AuditResult, mut status: Status) -> Status {
    status.set_source(Arc::new(AuditCause(result)));
    status
}

/// The error for a response that can neither be streamed nor be built in memory.
pub(super) fn of_exceeded_pool(ExceedsPool { bytes, bytes_max }: ExceedsPool) -> Status {
    Status::resource_exhausted(format!(
        "etcdserver: the response is too large: it needs {} MiB of memory, and this node allows {} \
         MiB; raise memory_max, or limit a range and request it in key order",
        bytes.div_ceil(1 << 20),
        bytes_max >> 20
    ))
}

/// Describes an outage, for a client that does not depend on the message to retry.
pub(super) fn of_outage(outage: Outage) -> Status {
    match outage {
        Outage::Starting | Outage::NoLeader => NO_LEADER.into(),
        outage => Error(Code::Unavailable, outage.reason()).into(),
    }
}

/// Formats an error as etcd's Go library does. Clients parse the status code from this text.
pub(super) fn as_text(status: &Status) -> String {
    format!("rpc error: code = {} desc = {}", CODES[status.code() as usize], status.message())
}

/// Replaces the status code with `Unknown`, as etcd's lock and election services do.
pub(super) fn as_unknown(status: &Status) -> Status {
    Status::new(Code::Unknown, status.message())
}

/// Records the result of a call: success, unless there is an error.
pub(super) fn audit(attempt: &mut Attempt, error: Option<&Status>) {
    let Some(error) = error else { return attempt.finish(AuditResult::Ok, "") };
    let result = match (error.source().and_then(|cause| cause.downcast_ref()), error.code()) {
        (Some(&AuditCause(result)), _) => result,
        (None, Code::PermissionDenied) => return attempt.finish(AuditResult::Denied, ""),
        (None, Code::Unauthenticated) => AuditResult::Denied,
        (None, Code::Unavailable | Code::DeadlineExceeded) => AuditResult::Unknown,
        (None, _) => AuditResult::Failed,
    };
    attempt.finish(result, error.message().trim_start_matches("etcdserver: "));
}

/// Like [`of_read`], but explains a denial by the certificate's role, which etcd does not have.
pub(super) fn of_snapshot(refusal: Refusal) -> Status {
    let Some(Denial::Role(role)) = refusal.denial() else { return of_read(refusal) };
    Status::permission_denied(format!(
        "etcdserver: permission denied: the {role} role cannot take backups. Issue a certificate \
         with `quicraft cert client NAME --role backup`. If this port trusts etcd_ca, use that \
         certificate on the native port, schedule backups, or set etcd_role to admin"
    ))
}

/// Converts the rejection of a read to an etcd error.
pub(super) fn of_read(refusal: Refusal) -> Status {
    match refusal {
        Refusal::Unknown => TIMED_OUT.into(),
        refusal => of_write(refusal),
    }
}

/// Converts the rejection of a write to an etcd error.
pub(super) fn of_write(refusal: Refusal) -> Status {
    let error = match refusal {
        Refusal::NotLeader { .. } => TIMED_OUT,
        Refusal::Unknown => UNKNOWN_OUTCOME,
        Refusal::Busy { .. } => TOO_MANY_REQUESTS,
        Refusal::TooLarge { .. } => TOO_LARGE,
        Refusal::NoSpace => NO_SPACE,
        Refusal::Compacted { .. } => COMPACTED,
        _ if refusal.denial() == Some(Denial::Unauthenticated) => AUTH_OLD_REVISION,
        Refusal::Denied { .. } => DENIED,
        _ if refusal == Refusal::corrupt_alarm() => CORRUPT,
        _ if refusal == Refusal::from(Unreadable) => return Unreadable.into(),
        Refusal::Invalid { reason } => {
            return Status::invalid_argument(format!("etcdserver: {reason}"));
        }
        Refusal::LevelTooLow { .. } => Error(Code::FailedPrecondition, "not capable"),
        Refusal::Change { cause, .. } => match cause {
            ChangeCause::NoQuorum => return unhealthy(),
            ChangeCause::LastVoter => LAST_VOTER,
            ChangeCause::UnknownMember => MEMBER_UNKNOWN,
            ChangeCause::NotLearner => NOT_A_LEARNER,
            ChangeCause::LearnerNotReady => LEARNER_NOT_READY,
            ChangeCause::AddressTaken => PEER_URLS_EXIST,
        },
    };
    error.into()
}

/// Converts an outcome with which the store rejected an operation to an etcd error.
pub(super) fn of_outcome(outcome: Outcome) -> Status {
    let error = match outcome {
        Outcome::TooLarge { .. } | Outcome::KeyInvalid => TOO_LARGE,
        Outcome::KeyMissing => KEY_UNKNOWN,
        Outcome::LeaseUnknown => LEASE_UNKNOWN,
        Outcome::LeaseExists => LEASE_EXISTS,
        Outcome::LeasesFull => Error(Code::ResourceExhausted, "too many leases"),
        Outcome::Compacted { .. } => COMPACTED,
        Outcome::MigrationRefused(refusal) => {
            return of_write(Refusal::Invalid { reason: refusal.to_string() });
        }
        Outcome::FutureRevision { .. } => FUTURE_REVISION,
        Outcome::TxnInvalid => Error(Code::InvalidArgument, "invalid transaction"),
        Outcome::SessionFull => TOO_MANY_REQUESTS,
        Outcome::UsersRefused(refusal) => of_users(refusal),
        Outcome::SessionUnknown | Outcome::SequenceStale => UNKNOWN_OUTCOME,
        Outcome::Written { .. }
        | Outcome::Transacted { .. }
        | Outcome::SessionOpened(_)
        | Outcome::LeaseGranted { .. }
        | Outcome::Done => return Status::internal(format!("unexpected outcome: {outcome:?}")),
    };
    error.into()
}

/// Converts the rejection of a change to users or roles to an etcd error.
fn of_users(refusal: UsersRefusal) -> Error {
    let text = match refusal {
        UsersRefusal::Invalid
        | UsersRefusal::JoinTokenUnknown
        | UsersRefusal::JoinTokenTaken
        | UsersRefusal::NameTaken => return INVALID_AUTH,
        UsersRefusal::Full => {
            return Error(Code::ResourceExhausted, "too many users, roles or permissions");
        }
        UsersRefusal::Disabled => return AUTH_DISABLED,
        UsersRefusal::RootUserMissing => "root user does not exist",
        UsersRefusal::RootRoleMissing => "root user does not have root role",
        UsersRefusal::UserExists => "user name already exists",
        UsersRefusal::UserUnknown => return USER_UNKNOWN,
        UsersRefusal::RoleExists => "role name already exists",
        UsersRefusal::RoleUnknown => return ROLE_UNKNOWN,
        UsersRefusal::RoleNotGranted => "role is not granted to the user",
        UsersRefusal::PermissionNotGranted => "permission is not granted to the role",
    };
    Error(Code::FailedPrecondition, text)
}

/// Converts a transaction validation error to an etcd error.
pub(super) fn of_txn(error: TxnError) -> Error {
    match error {
        TxnError::TooMany { .. }
        | TxnError::TooManyTotal { .. }
        | TxnError::TooDeep
        | TxnError::BranchLength => TOO_MANY_OPERATIONS,
        TxnError::Key => TOO_LARGE,
        TxnError::DuplicateKey => {
            Error(Code::InvalidArgument, "duplicate key given in txn request")
        }
    }
}
