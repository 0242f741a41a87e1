//! Lists the accesses (an action and a key range) that each type of request must be authorized for.

use super::{Access, Verb};
use crate::proto::backup::BackupRequest;
use crate::proto::certificates::{AuthorityStep, CertificateRequest};
use crate::proto::command::{Command, Op};
use crate::proto::inspect::AdminRequest;
use crate::proto::lease::LeaseRequest;
use crate::proto::txn::{NewLease, Select, Step, Txn};

/// Returns the accesses that a command must be authorized for. A transaction requires the accesses
/// of all its steps, whether or not they are executed.
pub fn of_command<'a>(command: &Command<'a>) -> Vec<Access<'a>> {
    match command {
        Command::Write { op, .. } | Command::WriteOnce { op, .. } => of_op(op),
        Command::OpenSession | Command::CloseSession(_) => vec![Access::all(Verb::Session)],
        // Internal commands are rejected later, regardless of the sender's permissions.
        Command::Clock { .. }
        | Command::Compact { .. }
        | Command::RaiseLevel { .. }
        | Command::ExpireLeases { .. }
        | Command::CheckpointLeases { .. }
        | Command::RenewLease { .. } => vec![Access::all(Verb::Write)],
    }
}

fn of_op<'a>(op: &Op<'a>) -> Vec<Access<'a>> {
    match op {
        Op::Put { key, .. }
        | Op::PutCompressed { key, .. }
        | Op::Append { key, .. }
        | Op::Delete { key } => {
            vec![Access::key(Verb::Write, key)]
        }
        Op::Transact(txn) => of_txn(txn),
        Op::GrantLease { .. } | Op::RevokeLease { .. } | Op::RevokeUnused { .. } => {
            vec![Access::all(Verb::Session)]
        }
        Op::Compact { .. } => vec![Access::all(Verb::Compact)],
        Op::Users(_) | Op::Migrate { .. } | Op::AddDictionary { .. } => {
            vec![Access::all(Verb::Manage)]
        }
    }
}

/// Returns the accesses of all of a transaction's steps, for which it must be authorized.
pub fn of_txn<'a>(txn: &Txn<'a>) -> Vec<Access<'a>> {
    let mut accesses = Vec::new();
    for step in &txn.steps {
        match step {
            Step::If { compares, .. } => {
                accesses.extend(compares.iter().map(|it| Access::range(Verb::Read, it.keys)));
            }
            Step::Put { key, lease, previous, .. } => {
                let makes_lease = matches!(lease, NewLease::Own { .. });
                accesses.extend(makes_lease.then_some(Access::all(Verb::Session)));
                accesses.push(Access::key(Verb::Write, key));
                accesses.extend(previous.then_some(Access::key(Verb::Read, key)));
            }
            Step::Delete { keys, previous } => {
                accesses.push(Access::range(Verb::Write, *keys));
                accesses.extend(previous.then_some(Access::range(Verb::Read, *keys)));
            }
            Step::Select(Select { keys, .. }) => accesses.push(Access::range(Verb::Read, *keys)),
        }
    }
    accesses
}

/// Returns the access that a lease request requires. The leader also authorizes the lease's keys.
pub fn of_lease(request: &LeaseRequest) -> Access<'static> {
    Access::all(match request {
        LeaseRequest::KeepAlive { .. } => Verb::Session,
        LeaseRequest::Show { .. }
        | LeaseRequest::RevisionAt { .. }
        | LeaseRequest::Ago { .. }
        | LeaseRequest::Fates { .. } => Verb::Status,
        LeaseRequest::Keys { .. } | LeaseRequest::List { .. } => Verb::List,
    })
}

/// Returns the access that an administrative request requires.
pub fn of_admin(request: &AdminRequest) -> Access<'static> {
    use AdminRequest::*;
    use CertificateRequest::{Authority, ListClients, OwnRanges, Renew};
    Access::all(match request {
        Health | Status | Hello | Pass | LastRestore { .. } => Verb::Status,
        Certificates(Renew { .. } | OwnRanges | Authority(AuthorityStep::Status)) => Verb::Status,
        // The prefix and the relayed request are authorized separately.
        Du(_) | Relay { .. } => Verb::Status,
        Metrics | Facts | Migration | Top(_) | Backup(BackupRequest::Identity) => Verb::Monitor,
        DialBack { .. } => Verb::Join,
        Audit(_) | Certificates(ListClients) => Verb::Snapshot,
        LogLevel { .. } | Report | Backup(_) => Verb::Operate,
        CreateJoinToken { .. } | CreateConfinedToken { .. } | Certificates(_) => Verb::Operate,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::range::KeyRange;
    use crate::proto::txn::{Compare, NewValue, Operand, Relation};

    #[test]
    fn a_transaction_requires_access_for_all_its_branches() {
        let some = |from: &'static str| KeyRange::between(from.as_bytes(), None);
        let operand = Operand::Version(0);
        let compare = Compare { keys: some("compared"), relation: Relation::Equal, operand };
        let put = |key: &'static str, previous| {
            let value = NewValue::Set(b"");
            let lease = NewLease::None;
            Step::Put { key: key.as_bytes(), value, lease, previous }
        };
        let steps = vec![
            Step::If { compares: vec![compare], then: 2, otherwise: 2 },
            put("put", false),
            put("replaced", true),
            Step::Delete { keys: some("deleted"), previous: true },
            Step::Select(Select::all(some("read"))),
        ];
        let expected = [
            Access::range(Verb::Read, some("compared")),
            Access::key(Verb::Write, b"put"),
            Access::key(Verb::Write, b"replaced"),
            Access::key(Verb::Read, b"replaced"),
            Access::range(Verb::Write, some("deleted")),
            Access::range(Verb::Read, some("deleted")),
            Access::range(Verb::Read, some("read")),
        ];
        assert_eq!(of_txn(&Txn { steps }), expected);
    }
}
