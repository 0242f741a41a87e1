//! Selects the certificate of a client that was given no name. An explicit name never falls back
//! to another certificate.

use std::fs;
use std::path::{Path, PathBuf};

use crate::pki::Credentials;

/// The name that takes precedence over all others.
pub(crate) const DEFAULT: &str = "client";

/// A directory has no default certificate.
#[derive(Debug, thiserror::Error)]
#[error("{certs} contains several certificates ({})", .names.join(", "))]
pub(crate) struct Ambiguous {
    certs: PathBuf,
    names: Vec<String>,
}

/// Returns `client` if that certificate exists, and otherwise the name of the only client
/// certificate in `certs`. A machine without a client certificate uses its node's certificate.
pub(crate) fn select(certs: &Path) -> Result<String, Ambiguous> {
    let files = fs::read_dir(certs).into_iter().flatten().flatten();
    let name = |file: fs::DirEntry| Some(file.file_name().to_str()?.strip_suffix(".crt")?.into());
    let is_leaf = |name: &String| name != "ca" && !name.ends_with(".ca");
    let has_key = |name: &String| certs.join(format!("{name}.key")).exists();
    let mut names: Vec<String> = files.filter_map(name).filter(is_leaf).filter(has_key).collect();
    if names.is_empty() || certs.join(format!("{DEFAULT}.crt")).exists() {
        return Ok(DEFAULT.to_owned());
    }
    let is_node =
        |name: &String| Credentials::load(certs, name).is_ok_and(|it| it.identity().is_node());
    if names.len() > 1 && !names.iter().all(is_node) {
        names.retain(|name| !is_node(name));
    }
    names.sort();
    match &names[..] {
        [only] => Ok(only.clone()),
        _ => Err(Ambiguous { certs: certs.to_owned(), names }),
    }
}

#[cfg(test)]
#[cfg(feature = "server")]
mod tests {
    use super::*;
    use crate::pki::{Authority, Issue, Role};

    #[test]
    fn the_only_client_certificate_is_preferred_to_a_node_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let selected = || select(dir.path()).unwrap_or_else(|failure| failure.to_string());
        let authority = Authority::create(dir.path(), "demo").unwrap();
        authority.create_signer().unwrap();
        assert_eq!(selected(), "client");
        authority.issue_node("n2", &[], Issue::default()).unwrap();
        assert_eq!(selected(), "n2");
        for (name, expected) in [("bob", "bob"), ("ann", "(ann, bob)"), ("client", "client")] {
            authority.issue_client(name, Role::ReadOnly, Issue::default()).unwrap();
            assert!(selected().contains(expected), "{}", selected());
        }
        assert_eq!(selected(), "client");
    }
}
