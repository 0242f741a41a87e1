//! Passes the cluster of `lock`, `elect`, `register` and `watch` on to the user's command.
//!
//! The wrapper removes the variables that choose a cluster, and sets [`VARIABLE`], which only
//! client commands read. Any other `QUICRAFT_*` variable of a job is therefore the user's, and a
//! node or a `cert` command in the job never writes into the wrapper's certificate directory.

use std::env;
use std::ffi::OsString;

use serde::{Deserialize, Serialize};

use super::contexts::Context;
use super::failure::{Failure, Result};

pub(crate) const VARIABLE: &str = "QUICRAFT_PARENT";
pub(crate) const CONTEXT: &str = "QUICRAFT_CONTEXT";
pub(crate) const CERTS: &str = "QUICRAFT_CERTS";
pub(super) const ENDPOINTS: &str = "QUICRAFT_ENDPOINTS";
pub(super) const CLIENT: &str = "QUICRAFT_CLIENT";

/// The environment variables of a child process. `None` unsets a variable.
pub(crate) type Variables = Vec<(&'static str, Option<OsString>)>;

/// The connection of the command that has started this process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Parent {
    /// The name of its context.
    pub(super) name: Option<String>,
    pub(super) context: Context,
    /// Whether its certificates are a default, and so may be unrelated to its endpoints.
    pub(super) has_default_certs: bool,
    /// The client addresses of its cluster's members.
    #[serde(default)]
    pub(super) members: Vec<String>,
}

impl Parent {
    pub(super) fn read() -> Result<Option<Parent>> {
        let parsed = variable(VARIABLE).map(|text| serde_json::from_str(&text)).transpose();
        parsed.map_err(|error| {
            Failure::usage(format!("{VARIABLE} is invalid ({error}): unset it, or pass --context"))
        })
    }

    pub(super) fn export(&self) -> Result<Variables> {
        let text = serde_json::to_string(self).map_err(|error| {
            Failure::usage(format!("cannot pass the cluster on to the command: {error}"))
        })?;
        let removed = [CONTEXT, CERTS, ENDPOINTS, CLIENT].map(|name| (name, None));
        Ok(removed.into_iter().chain([(VARIABLE, Some(text.into()))]).collect())
    }
}

/// The value of a variable, unless it is empty.
pub(crate) fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}
