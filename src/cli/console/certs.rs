//! Finds the certificate directory of a command that has neither `--certs` nor `QUICRAFT_CERTS`.
//!
//! The first of these applies:
//!
//! 1. `./certs`, if it exists, or if the variables of `etcdctl` may refer to another cluster.
//! 2. The directory of a packaged node.
//! 3. The user's login, except in a node's directory, where a command means that node's cluster.
//!
//! The login is `quicraft/certs` in the user's configuration directory. `quicraft login` creates it
//! as a link to the `./certs` that it has written, so that a renewal has only one copy to replace.

use std::ffi::OsStr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{env, fs, io};

use super::etcd_flags::is_etcdctl_configured;
use crate::client::directory::client_name;
use crate::datadir;
use crate::pki::CA_CERT_FILE;

pub(crate) const LOCAL_CERTS: &str = "certs";
/// The certificate directory of a packaged node, with join tokens and without them.
const PACKAGED_CERTS: [&str; 2] = ["/var/lib/quicraft/certs", "/etc/quicraft/certs"];
/// What identifies the directory of a node or of a local cluster, and the environment of a node.
const NODE_FILES: [&str; 2] = ["node.toml", "data/n1.toml"];
const NODE_VARIABLES: [&str; 2] = ["QUICRAFT_CONFIG", "QUICRAFT_DATA"];

/// The default of `--certs`.
pub(crate) fn default_certs() -> &'static OsStr {
    static FOUND: LazyLock<PathBuf> = LazyLock::new(|| {
        fallbacks().into_iter().find(|dir| has_ca(dir)).unwrap_or_else(|| LOCAL_CERTS.into())
    });
    FOUND.as_os_str()
}

/// The directories that may replace `./certs`, in order.
fn fallbacks() -> Vec<PathBuf> {
    let local = Path::new(LOCAL_CERTS);
    if local.exists() || is_etcdctl_configured() {
        return Vec::new();
    }
    let mut dirs = Vec::from(PACKAGED_CERTS.map(PathBuf::from));
    // A dangling link may lead to a volume that is not mounted.
    if !local.is_symlink() && !is_node_directory() {
        dirs.extend(login_dir());
    }
    dirs
}

fn is_node_directory() -> bool {
    NODE_FILES.iter().any(|file| Path::new(file).exists())
        || NODE_VARIABLES.iter().any(|name| env::var_os(name).is_some())
        || ["data", "."].iter().any(|dir| datadir::wal_dir(Path::new(dir)).is_dir())
}

fn has_ca(dir: &Path) -> bool {
    dir.join(CA_CERT_FILE).exists()
}

/// The user's login, whether or not it exists. A relative `XDG_CONFIG_HOME` is invalid.
fn login_dir() -> Option<PathBuf> {
    let variable = |name| env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
    let config = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")))?;
    Some(config.join("quicraft/certs"))
}

pub(super) fn is_login(dir: &Path) -> bool {
    login_dir().is_some_and(|login| login == dir)
}

/// Continues the message that `dir` has no CA certificate, with the other places that were tried.
pub(super) fn other_places(dir: &Path) -> String {
    if dir != Path::new(LOCAL_CERTS) || dir != default_certs() {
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

/// Makes the certificate `name` in the absolute directory `dir` the user's login, and returns the
/// login's path. Returns `None` if commands in other directories already use other certificates,
/// unless those are an earlier login of the same client.
pub(crate) fn save_login(dir: &Path, name: &str) -> io::Result<Option<PathBuf>> {
    let Some(login) = login_dir() else { return Ok(None) };
    if PACKAGED_CERTS.iter().any(|dir| has_ca(Path::new(dir))) {
        return Ok(None);
    }
    if login.canonicalize().is_ok_and(|target| target == dir) {
        return Ok(Some(login));
    }
    if has_ca(&login) {
        let is_same_client = login.is_symlink()
            && fs::read(login.join(CA_CERT_FILE))? == fs::read(dir.join(CA_CERT_FILE))?
            && client_name::select(&login).is_ok_and(|selected| selected == name);
        if !is_same_client {
            return Ok(None);
        }
    }
    if login.is_symlink() {
        fs::remove_file(&login)?;
    }
    login.parent().map_or(Ok(()), fs::create_dir_all)?;
    symlink(dir, &login)?;
    Ok(Some(login))
}
