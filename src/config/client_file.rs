//! `client.toml`: the list of cluster endpoints, stored next to the client's certificate.

use std::fs::File;
use std::io;
use std::path::Path;

use serde::Deserialize;

use crate::client::{MemberInfo, Options};
use crate::{disk, text_input};

const NAME: &str = "client.toml";

/// `client.toml` is invalid, or cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

type Result<T = ()> = std::result::Result<T, Error>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientFile {
    endpoints: Vec<String>,
}

/// Returns the endpoints in `client.toml`, or the default local endpoint if there is no such file.
pub(crate) fn read(certs: &Path) -> Result<Vec<String>> {
    let path = certs.join(NAME);
    let text = match read_text(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(Options::default().endpoints);
        }
        Err(error) => return Err(Error(format!("cannot read {}: {error}", path.display()))),
    };
    let file: ClientFile = toml::from_str(&text).map_err(|error| {
        let line = error.span().map_or(0, |span| text[..span.start].matches('\n').count() + 1);
        Error(format!("{}, line {line}: {}", path.display(), error.message()))
    })?;
    if file.endpoints.is_empty() {
        return Err(Error(format!("{}: endpoints is empty", path.display())));
    }
    Ok(file.endpoints)
}

/// Writes `client.toml` with these endpoints to the directory `certs`.
pub(crate) fn write(certs: &Path, endpoints: &[String]) -> Result {
    let path = certs.join(NAME);
    disk::write_new(&path, 0o644, true, text(endpoints).as_bytes())
        .map_err(|error| Error(format!("cannot write {}: {error}", path.display())))
}

/// Writes `client.toml` for the node at `own`, unless the file exists.
pub(crate) fn create(certs: &Path, mut endpoints: Vec<String>, own: &str) -> Result {
    if !endpoints.iter().any(|endpoint| endpoint == own) {
        endpoints.push(own.to_owned());
    }
    if exists(certs) { Ok(()) } else { write(certs, &endpoints) }
}

/// The other endpoints in `client.toml`, if it lists `own` and so describes that node's cluster.
pub(crate) fn peers_of(certs: &Path, own: &str) -> Vec<String> {
    let (own, others): (Vec<_>, _) =
        read(certs).unwrap_or_default().into_iter().partition(|endpoint| endpoint == own);
    if own.is_empty() { Vec::new() } else { others }
}

/// Updates `client.toml` to the current members, unless the file has been edited by hand.
pub(crate) fn refresh(certs: &Path, members: &[MemberInfo]) {
    let Ok(old) = read_text(&certs.join(NAME)) else { return };
    let Ok(known) = toml::from_str::<ClientFile>(&old) else { return };
    let current: Vec<String> = members.iter().map(|it| it.client_address.clone()).collect();
    if old == text(&known.endpoints) && current != known.endpoints && !current.is_empty() {
        // Ignore a write error: the old endpoints may still work, and the next command retries.
        let _ = write(certs, &current);
    }
}

pub(crate) fn exists(certs: &Path) -> bool {
    certs.join(NAME).exists()
}

fn read_text(path: &Path) -> io::Result<String> {
    text_input::read_settings(File::open(path)?)
}

fn text(endpoints: &[String]) -> String {
    let endpoints = toml::Value::from(endpoints.to_vec());
    format!("# Where the nodes listen for clients.\nendpoints = {endpoints}\n")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::client::MemberKind;

    #[test]
    fn endpoints_are_read_and_errors_include_the_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(NAME);
        assert_eq!(read(dir.path()).unwrap(), ["127.0.0.1:7001"]);
        fs::write(&path, "endpoints = [\"a:1\", \"b:2\"]\n").unwrap();
        assert_eq!(read(dir.path()).unwrap(), ["a:1", "b:2"]);
        fs::write(&path, "# comment\nendpoint = []\n").unwrap();
        let error = read(dir.path()).unwrap_err().to_string();
        assert!(error.contains("client.toml, line 2: unknown field"), "{error}");
    }

    #[test]
    fn the_file_tracks_the_members_until_it_is_edited() {
        let dir = tempfile::tempdir().unwrap();
        let member = |id: u64, address: &str| MemberInfo {
            id,
            name: format!("n{id}"),
            peer_address: String::new(),
            client_address: address.to_owned(),
            kind: MemberKind::Voter,
        };
        write(dir.path(), &["a:1".to_owned()]).unwrap();
        refresh(dir.path(), &[member(1, "a:1"), member(2, "b:1")]);
        let text = fs::read_to_string(dir.path().join(NAME)).unwrap();
        assert!(
            text.ends_with("\nendpoints = [\"a:1\", \"b:1\"]\n"),
            "the format must stay readable by older versions: {text}"
        );
        fs::write(dir.path().join(NAME), "endpoints = [\"balancer:1\"]\n").unwrap();
        refresh(dir.path(), &[member(1, "a:1")]);
        assert_eq!(read(dir.path()).unwrap(), ["balancer:1"]);
    }
}
