//! Feature levels: how nodes of two versions share one log.
//!
//! **In and out:** each kind of command needs a [`Level`] ([`needed`]), and each version of the
//! program supports the levels up to one ([`Levels::OWN`]). A node announces the highest to the
//! others. Once all members support a higher level than the cluster has, the leader raises the
//! cluster to it by an entry of the log.
//!
//! **Always:** a leader proposes no command above the level of its cluster. So the entry that
//! raises the level comes before every command that an older version does not know. An older node
//! can read that entry, and stops there.
//!
//! **Left out:** who has announced what, and when the leader acts; `node` has that.

use super::command::{Command, Level, Op};
use super::users::UsersOp;

/// From this level on the store keeps long values in extents, and a snapshot has sections for them.
pub const EXTENTS: Level = Level(4);
/// From this level on snapshots share the files of long values.
pub const VALUE_FILES: Level = Level(5);
/// From this level on the keys may be divided into parts, and a snapshot has a section for them.
pub const PARTS: Level = Level(6);
/// From this level on snapshots share the files of keys, too. Nodes leave files out of a transfer,
/// and ask each other for damaged parts.
pub const PIECES: Level = Level(7);

/// The feature levels as one version of the program knows them.
#[derive(Clone, Copy, Debug)]
pub struct Levels {
    /// The highest level that it supports.
    pub highest: Level,
    /// The level that a cluster must have before its log may hold a command.
    pub needed: fn(&Command<'_>) -> Level,
}

impl Levels {
    /// Those of this version. A release that adds a command, or a section that a snapshot needs,
    /// raises `highest` by one.
    pub const OWN: Levels = Levels { highest: PIECES, needed };

    /// Whether this version can apply the command.
    pub fn supports(&self, command: &Command<'_>) -> bool {
        (self.needed)(command) <= self.highest
    }
}

/// The level that each kind of command needs.
pub fn needed(command: &Command<'_>) -> Level {
    match command {
        Command::Clock { .. }
        | Command::Compact { .. }
        | Command::OpenSession
        | Command::CloseSession(_)
        | Command::ExpireLeases { .. }
        | Command::AgeLeases { .. }
        | Command::RenewLease { .. } => Level(1),
        Command::Write { op, .. } | Command::WriteOnce { op, .. } => match op {
            Op::Put { .. }
            | Op::Delete { .. }
            | Op::Append { .. }
            | Op::GrantLease { .. }
            | Op::RevokeLease { .. }
            | Op::Compact { .. } => Level(1),
            Op::Users(
                UsersOp::RevokeCertificates { .. } | UsersOp::Invite { .. } | UsersOp::Admit { .. },
            ) => Level(3),
            Op::Users(_) => Level(1),
            Op::Transact(txn) if txn.makes_leases() => Level(2),
            Op::Transact(_) => Level(1),
            Op::RevokeUnused { .. } => Level(2),
        },
        Command::RaiseLevel { to } => *to,
    }
}
