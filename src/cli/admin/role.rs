//! The `--role` flag, whose default never promotes an existing client.

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};

use crate::cli::console::{Explicit, ExplicitParser};
use crate::pki::Role;

/// The value of `--role`.
pub(super) type RoleFlag = Explicit<Role>;

impl RoleFlag {
    /// The role for a new certificate of a client that is read-only so far, or is not.
    pub(super) fn resolve(self, is_read_only: bool) -> Role {
        self.0.unwrap_or(if is_read_only { Role::ReadOnly } else { Role::ReadWrite })
    }
}

/// Parses `--role`, and lists each role's permissions in the help.
pub(super) fn role_parser() -> impl TypedValueParser<Value = RoleFlag> {
    let values = [Role::ReadOnly, Role::Backup, Role::ReadWrite, Role::Admin]
        .map(|role| PossibleValue::new(role.to_string()).help(permissions(role)));
    ExplicitParser(PossibleValuesParser::new(values).try_map(|text| text.parse::<Role>()))
}

/// Describes the permissions of a role. The nodes enforce them.
pub(super) fn permissions(role: Role) -> &'static str {
    match role {
        Role::ReadOnly => "can read all keys",
        Role::Backup => "can take backups, with all keys, users and the audit log",
        Role::ReadWrite => "can read and write all keys",
        Role::Admin => "can read and write all keys, manage members and transfer leadership",
    }
}
