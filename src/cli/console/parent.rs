//! Passes the cluster of `lock`, `elect`, `register` and `watch` on to the user's command.
//!
//! The command's environment has the usual `QUICRAFT_*` variables, for scripts and other programs.
//! They are not enough for `quicraft` itself, because they apply one by one: a child with its own
//! `--certs` would still use the parent's endpoints. [`VARIABLE`] therefore has all settings, which
//! a child uses or ignores together. No `ETCDCTL_*` variable is set, because `etcdctl` rejects a
//! flag whose variable is set too.

use std::collections::BTreeMap;
use std::env;
use std::ffi::OsString;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::contexts::Context;

pub(crate) const VARIABLE: &str = "QUICRAFT_PARENT";
pub(crate) const CONTEXT: &str = "QUICRAFT_CONTEXT";
pub(crate) const CERTS: &str = "QUICRAFT_CERTS";
pub(super) const ENDPOINTS: &str = "QUICRAFT_ENDPOINTS";
pub(super) const CLIENT: &str = "QUICRAFT_CLIENT";
pub(super) const ETCDCTL_ENDPOINTS: &str = "ETCDCTL_ENDPOINTS";
const ETCDCTL_USER: &str = "ETCDCTL_USER";
const ETCDCTL_FILES: [&str; 3] = ["ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"];

/// The connection of the command that has started this process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Parent {
    /// The name of its context.
    pub(super) name: Option<String>,
    pub(super) context: Context,
    /// Whether its certificates are a default, and so may be unrelated to its endpoints.
    pub(super) has_default_certs: bool,
    /// The variables that select a cluster or an identity, as the parent has left them.
    variables: BTreeMap<String, Exported>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Exported {
    value: String,
    /// Whether the user had set the variable to this value.
    is_users: bool,
}

impl Parent {
    pub(super) fn new(name: Option<String>, context: Context, has_default_certs: bool) -> Parent {
        Parent { name, context, has_default_certs, variables: BTreeMap::new() }
    }

    pub(super) fn read() -> Option<Parent> {
        serde_json::from_str(&value_of(VARIABLE)?).ok()
    }

    /// Whether a variable has got a new value since the parent has started its command. A variable
    /// that has been unset selects nothing, so the parent's setting still applies.
    pub(super) fn is_changed(&self, variable: &str) -> bool {
        self.new_value(variable).is_some()
    }

    fn new_value(&self, variable: &str) -> Option<String> {
        let exported = self.variables.get(variable).map(|it| &it.value);
        value_of(variable).filter(|value| Some(value) != exported)
    }

    /// Whether the variable has a value only because the parent has set it.
    pub(super) fn has_set(&self, variable: &str) -> bool {
        !self.is_changed(variable) && self.variables.get(variable).is_some_and(|it| !it.is_users)
    }

    /// The parent's settings, with the etcd credentials that its command has changed.
    pub(super) fn child_context(&self) -> Context {
        let mut context = self.context.clone();
        if context.uses_etcd_port() {
            let [cacert, cert, key] = ETCDCTL_FILES.map(|it| self.new_value(it).map(PathBuf::from));
            context.cacert = cacert.or(context.cacert);
            context.cert = cert.or(context.cert);
            context.key = key.or(context.key);
            context.user = self.new_value(ETCDCTL_USER).or(context.user);
        }
        context
    }

    /// The variables of a child process. `None` unsets a variable.
    pub(super) fn export(mut self) -> Vec<(&'static str, Option<OsString>)> {
        let Context { certs, client, endpoints, .. } = &self.context;
        let (certs, client) = match certs {
            Some(certs) => (Some(certs.to_string_lossy().into_owned()), client.clone()),
            None => (value_of(CERTS), value_of(CLIENT)),
        };
        let values = [
            (CONTEXT, self.name.clone()),
            (CERTS, certs),
            (CLIENT, client),
            (ENDPOINTS, Some(endpoints.join(",")).filter(|list| !list.is_empty())),
        ];
        let of_etcdctl = [ETCDCTL_ENDPOINTS, ETCDCTL_USER].into_iter().chain(ETCDCTL_FILES);
        let unchanged = of_etcdctl.map(|variable| (variable, value_of(variable)));

        let grandparent = Parent::read().unwrap_or_default();
        for (variable, value) in values.clone().into_iter().chain(unchanged) {
            let is_users = value == value_of(variable) && !grandparent.has_set(variable);
            self.variables
                .extend(value.map(|value| (variable.into(), Exported { value, is_users })));
        }
        // If a path is not valid UTF-8, a child fails to find the certificates.
        let all = values.into_iter().chain([(VARIABLE, serde_json::to_string(&self).ok())]);
        all.map(|(variable, value)| (variable, value.map(OsString::from))).collect()
    }
}

/// Whether a variable has a value only because `lock` or a similar command has set it.
pub(crate) fn has_set(variable: &str) -> bool {
    Parent::read().is_some_and(|parent| parent.has_set(variable))
}

/// The value of a variable without any password, unless it is empty.
fn value_of(variable: &str) -> Option<String> {
    let value = env::var(variable).ok().filter(|value| !value.is_empty())?;
    match value.split_once(':') {
        Some((name, _)) if variable == ETCDCTL_USER => Some(name.to_owned()),
        _ => Some(value),
    }
}
