//! Flags whose default or variable appears in the help, but differs in effect from the same value
//! on the command line.

use std::ffi::OsStr;

use clap::builder::{PossibleValue, TypedValueParser};
use clap::parser::ValueSource;
use clap::{Arg, Command};

/// The value of a flag on the command line; `None` for its default or its variable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Explicit<T>(pub(crate) Option<T>);

/// Wraps the result of another parser in an [`Explicit`].
#[derive(Clone)]
pub(crate) struct ExplicitParser<P>(pub(crate) P);

impl<P: TypedValueParser> TypedValueParser for ExplicitParser<P> {
    type Value = Explicit<P::Value>;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<Self::Value, clap::Error> {
        Ok(Explicit(Some(self.0.parse_ref(command, arg, value)?)))
    }

    fn parse_ref_(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
        source: ValueSource,
    ) -> Result<Self::Value, clap::Error> {
        match source {
            ValueSource::CommandLine => self.parse_ref(command, arg, value),
            _ => Ok(Explicit(None)),
        }
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.0.possible_values()
    }
}
