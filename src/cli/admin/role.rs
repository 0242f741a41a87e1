//! The `--role` flag, whose default never promotes an existing client.

use std::ffi::OsStr;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::parser::ValueSource;
use clap::{Arg, Command};

use crate::pki::Role;

/// The role that was given; `None` for the default.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoleFlag(pub(super) Option<Role>);

impl RoleFlag {
    /// The role for a new certificate of a client that is read-only so far, or is not.
    pub(super) fn resolve(self, is_read_only: bool) -> Role {
        self.0.unwrap_or(if is_read_only { Role::ReadOnly } else { Role::ReadWrite })
    }
}

/// Parses `--role`, and lists each role's permissions in the help.
#[derive(Clone)]
pub(super) struct RoleParser;

impl TypedValueParser for RoleParser {
    type Value = RoleFlag;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<RoleFlag, clap::Error> {
        let parser = PossibleValuesParser::new(values()).try_map(|text| text.parse::<Role>());
        Ok(RoleFlag(Some(parser.parse_ref(command, arg, value)?)))
    }

    fn parse_ref_(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
        source: ValueSource,
    ) -> Result<RoleFlag, clap::Error> {
        match source {
            ValueSource::DefaultValue => Ok(RoleFlag(None)),
            _ => self.parse_ref(command, arg, value),
        }
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(values().into_iter()))
    }
}

fn values() -> [PossibleValue; 3] {
    [("readonly", Role::ReadOnly), ("readwrite", Role::ReadWrite), ("admin", Role::Admin)]
        .map(|(name, role)| PossibleValue::new(name).help(permissions(role)))
}

/// Describes the permissions of a role. The nodes enforce them.
pub(super) fn permissions(role: Role) -> &'static str {
    match role {
        Role::ReadOnly => "can read all keys and save snapshots",
        Role::ReadWrite => "can read and write all keys",
        Role::Admin => "can read and write all keys, manage members and transfer leadership",
    }
}
