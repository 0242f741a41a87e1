//! Finds the certificate directory of a command that has neither `--certs` nor `QUICRAFT_CERTS`.
//!
//! The first of these applies:
//!
//! 1. `./certs`, if it exists, or if the variables of `etcdctl` may refer to another cluster.
//! 2. The selected context.
//! 3. The directory of a packaged node.
//! 4. The user's first login, for as long as there is no second cluster (see `contexts`).
//!
//! Neither 2 nor 4 applies in a node's directory, where a command means that node's cluster.

use std::env;
use std::ffi::OsStr;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::contexts::{Context, Contexts};
use super::etcd_flags::is_etcdctl_configured;
use super::failure::Result;
use super::parent;
use super::stderr::eprint_line;
use crate::datadir;
use crate::pki::CA_CERT_FILE;

pub(crate) const LOCAL_CERTS: &str = "certs";
/// The certificate directory of a packaged node, with join tokens and without them.
const PACKAGED_CERTS: [&str; 2] = ["/var/lib/quicraft/certs", "/etc/quicraft/certs"];
/// What identifies the directory of a node or of a local cluster, and the environment of a node.
const NODE_FILES: [&str; 2] = ["node.toml", "data/n1.toml"];
const NODE_VARIABLES: [&str; 2] = ["QUICRAFT_CONFIG", "QUICRAFT_DATA"];

/// The default of `--certs`. It is the directory of a context, even if that has no certificates,
/// so that a command on certificate files does not fall back to those of another cluster.
pub(crate) fn default_certs() -> &'static OsStr {
    static FOUND: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
        let contexts = Contexts::find()?;
        let named = env::var(parent::CONTEXT).ok().filter(|name| !name.is_empty());
        let name = named.or_else(|| contexts.selected().ok()?.filter(|_| allows_default()))?;
        let certs = contexts.load(&name).ok().and_then(|context| context.certs);
        Some(certs.unwrap_or_else(|| contexts.dir(&name)))
    });
    FOUND.as_deref().unwrap_or_else(|| without_context()).as_os_str()
}

/// The certificate directory of a command to which no context applies.
pub(super) fn without_context() -> &'static Path {
    static FOUND: LazyLock<PathBuf> = LazyLock::new(|| {
        fallbacks().into_iter().find(|dir| has_ca(dir)).unwrap_or_else(|| LOCAL_CERTS.into())
    });
    &FOUND
}

/// The context that the user has selected, if it applies in this directory and environment.
pub(super) fn selected_context() -> Result<Option<(String, Context)>> {
    let Some(contexts) = Contexts::find() else { return Ok(None) };
    match contexts.selected() {
        Ok(None) => Ok(None),
        _ if !allows_default() => Ok(None),
        selected => selected?.map(|name| Ok((name.clone(), contexts.load(&name)?))).transpose(),
    }
}

/// Warns a user at a terminal who may expect a command to use the selected context.
pub(super) fn warn_if_selection_is_ignored() {
    let Some(contexts) = Contexts::find() else { return };
    let Ok(Some(name)) = contexts.selected() else { return };
    let local = Path::new(LOCAL_CERTS);
    if !io::stderr().is_terminal() || contexts.load(&name).is_ok_and(|it| it.has_directory(local)) {
        return;
    }
    let source = match (local.exists(), is_etcdctl_configured()) {
        (true, _) => "./certs takes",
        (false, true) => "the ETCDCTL_* variables take",
        (false, false) => "the node in this directory takes",
    };
    eprint_line(format_args!("warning: {source} precedence over the selected context {name}"));
}

/// Whether nothing in the directory or the environment refers to a cluster.
fn allows_default() -> bool {
    // A dangling link may lead to a volume that is not mounted.
    let has_local = Path::new(LOCAL_CERTS).symlink_metadata().is_ok();
    !has_local && !is_etcdctl_configured() && !is_node_directory()
}

/// The directories that may replace `./certs`, in order.
fn fallbacks() -> Vec<PathBuf> {
    if Path::new(LOCAL_CERTS).exists() || is_etcdctl_configured() {
        return Vec::new();
    }
    let mut dirs = Vec::from(PACKAGED_CERTS.map(PathBuf::from));
    if allows_default() {
        dirs.extend(login_dir());
    }
    dirs
}

pub(crate) fn has_packaged_node() -> bool {
    PACKAGED_CERTS.iter().any(|dir| has_ca(Path::new(dir)))
}

/// Says which cluster a command reaches without a selected context or a first login.
pub(crate) fn remaining_default() -> &'static str {
    if has_packaged_node() { "the default is the node on this machine" } else { "no default" }
}

fn is_node_directory() -> bool {
    NODE_FILES.iter().any(|file| Path::new(file).exists())
        || NODE_VARIABLES.iter().any(|name| env::var_os(name).is_some())
        || ["data", "."].iter().any(|dir| datadir::wal_dir(Path::new(dir)).is_dir())
}

fn has_ca(dir: &Path) -> bool {
    dir.join(CA_CERT_FILE).exists()
}

/// The user's first login, whether or not it exists.
fn login_dir() -> Option<PathBuf> {
    Some(Contexts::find()?.link())
}

pub(super) fn is_login(dir: &Path) -> bool {
    login_dir().is_some_and(|login| login == dir)
}

/// Continues the message that `dir` has no CA certificate, with the other places that were tried.
pub(super) fn other_places(dir: &Path) -> String {
    if dir != Path::new(LOCAL_CERTS) || dir != without_context() {
        return String::new();
    }
    let tried = fallbacks();
    let mut text = String::new();
    if !tried.is_empty() {
        let names = Vec::from_iter(tried.iter().map(|dir| dir.display().to_string()));
        text += &format!(", and none in {}", names.join(", "));
    }
    if let Some(login) = login_dir().filter(|login| has_ca(login) && !tried.contains(login)) {
        text += &format!(" (the login in {} may be for another cluster)", login.display());
    }
    text
}

/// The error for a command without a cluster, if the user has contexts to choose from.
pub(super) fn missing_selection(dir: &Path) -> Option<String> {
    let names = Contexts::find()?.names();
    if dir != Path::new(LOCAL_CERTS) || names.is_empty() {
        return None;
    }
    let advice = if allows_default() { ", or run `quicraft context use NAME`" } else { "" };
    Some(format!(
        "no cluster is selected, and certs/ca.crt was not found: pass --context NAME{advice}. The \
         contexts are {}",
        names.join(", ")
    ))
}
