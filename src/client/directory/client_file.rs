//! `client.toml`: the list of cluster endpoints, stored next to the client's certificate.
//!
//! A generated file follows the cluster's members, but never loses an address that a user entered,
//! such as a tunnel or a load balancer. Its first line has a checksum of the endpoints if they all
//! came from the cluster, and only such endpoints are ever removed. The checksum is in a comment,
//! because older versions reject unknown keys.

use std::fs::File;
use std::io;
use std::path::Path;

use serde::Deserialize;

use crate::client::MemberInfo;
use crate::proto::address::check_address;
use crate::{pki, text_input};

/// The first node of a local cluster.
pub(in crate::client) const LOCAL_ENDPOINT: &str = "127.0.0.1:7001";
const NAME: &str = "client.toml";
const HEADER: &str = "# Quicraft adds new members to this list unless you remove this line.";
/// The first line of a file that an older version generated.
const FORMER_HEADER: &str = "# Where the nodes listen for clients.";

/// `client.toml` is invalid, or cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Error(String);

type Result<T = ()> = std::result::Result<T, Error>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientFile {
    endpoints: toml::Spanned<Vec<String>>,
}

/// Returns the endpoints in `client.toml`, or the default local endpoint if there is no such file.
pub(crate) fn read(certs: &Path) -> Result<Vec<String>> {
    let path = certs.join(NAME);
    let text = match read_text(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(vec![LOCAL_ENDPOINT.to_owned()]);
        }
        Err(error) => return Err(Error(format!("cannot read {}: {error}", path.display()))),
    };
    let file: ClientFile = toml::from_str(&text).map_err(|error| {
        let line = error.span().map_or(0, |span| text[..span.start].matches('\n').count() + 1);
        let example = r#"endpoints = ["10.0.0.1:7001", "10.0.0.2:7001"]"#;
        let (path, why) = (path.display(), error.message());
        Error(format!("{path}, line {line}: {why}; the file has one setting, such as {example}"))
    })?;
    // Accept the same list as `--endpoints` does.
    let items = file.endpoints.get_ref().iter().flat_map(|list| list.split(',')).map(str::trim);
    let endpoints: Vec<_> = items.filter(|it| !it.is_empty()).map(str::to_owned).collect();
    if endpoints.is_empty() {
        return Err(Error(format!("{}: endpoints is empty", path.display())));
    }
    Ok(endpoints)
}

/// Writes `client.toml` with the members' addresses to the directory `certs`.
#[cfg(feature = "server")]
pub(crate) fn write(certs: &Path, endpoints: &[String]) -> Result {
    save(certs, &text(&checksummed_header(endpoints), endpoints))
}

/// Like [`write()`], and also keeps the address that a user has `entered`. If the file may contain
/// other such addresses, only adds this address to it.
#[cfg(feature = "server")]
pub(crate) fn write_with(certs: &Path, entered: &str, members: &[String]) -> Result {
    let entered = [entered.to_owned()];
    let mut content = read_text(&certs.join(NAME)).unwrap_or_default();
    let known = toml::from_str::<ClientFile>(&content).ok().map(|file| file.endpoints);
    let edited = known.filter(|it| !content.starts_with(&checksummed_header(it.get_ref())));
    let Some(known) = edited else { return save(certs, &merged_text(&entered, members)) };
    let all = union(known.get_ref(), entered.iter());
    if all == *known.get_ref() {
        return Ok(());
    }
    content.replace_range(known.span(), &toml::Value::from(all).to_string());
    save(certs, &content)
}

fn save(certs: &Path, text: &str) -> Result {
    let path = certs.join(NAME);
    pki::replace_file(&path, 0o644, text.as_bytes()).map_err(|error| Error(error.to_string()))
}

/// Writes `client.toml` for the node at `own`, unless the file exists.
#[cfg(feature = "server")]
pub(crate) fn create(certs: &Path, mut endpoints: Vec<String>, own: &str) -> Result {
    if !endpoints.iter().any(|endpoint| endpoint == own) {
        endpoints.push(own.to_owned());
    }
    if exists(certs) { Ok(()) } else { write(certs, &endpoints) }
}

/// The other endpoints in `client.toml`, if it lists `own` and so describes that node's cluster.
#[cfg(feature = "server")]
pub(crate) fn peers_of(certs: &Path, own: &str) -> Vec<String> {
    let (own, others): (Vec<_>, _) =
        read(certs).unwrap_or_default().into_iter().partition(|endpoint| endpoint == own);
    if own.is_empty() { Vec::new() } else { others }
}

/// Updates a generated `client.toml` to the current members. An endpoint to which the caller is
/// `connected` stays, even if no member advertises it any longer.
pub(crate) fn refresh(certs: &Path, members: &[MemberInfo], connected: &[String]) {
    let Ok(old) = read_text(&certs.join(NAME)) else { return };
    let Ok(ClientFile { endpoints }) = toml::from_str(&old) else { return };
    let endpoints = endpoints.into_inner();
    let header = old.lines().next().unwrap_or_default();
    let is_generated = header.starts_with(HEADER) || header == FORMER_HEADER;
    let current: Vec<String> = members.iter().map(|it| it.client_address.clone()).collect();
    let is_dialable = !current.is_empty() && current.iter().all(|it| check_address(it).is_ok());
    if !is_generated || old != text(header, &endpoints) || !is_dialable {
        return;
    }
    let new = if header == checksummed_header(&endpoints) {
        let all = union(&current, endpoints.iter().filter(|it| connected.contains(it)));
        text(&checksummed_header(&all), &all)
    } else if endpoints.iter().any(|it| current.contains(it)) {
        merged_text(&endpoints, &current)
    } else {
        // The user has replaced all advertised addresses, so they are of no use on this machine.
        return;
    };
    if new != old {
        // Ignore a write error: the old endpoints may still work, and the next command retries.
        let _ = save(certs, &new);
    }
}

#[cfg(feature = "server")]
pub(crate) fn exists(certs: &Path) -> bool {
    certs.join(NAME).exists()
}

fn read_text(path: &Path) -> io::Result<String> {
    text_input::read_settings(File::open(path)?)
}

fn merged_text(entered: &[String], members: &[String]) -> String {
    if entered.iter().all(|it| members.contains(it)) {
        text(&checksummed_header(members), members)
    } else {
        text(HEADER, &union(entered, members.iter()))
    }
}

fn union<'a>(first: &'a [String], more: impl Iterator<Item = &'a String>) -> Vec<String> {
    first.iter().chain(more.filter(|it| !first.contains(it))).cloned().collect()
}

fn checksummed_header(endpoints: &[String]) -> String {
    format!("{HEADER} ({:08x})", crc32fast::hash(endpoints.join(",").as_bytes()))
}

fn text(header: &str, endpoints: &[String]) -> String {
    format!("{header}\nendpoints = {}\n", toml::Value::from(endpoints.to_vec()))
}

#[cfg(test)]
#[cfg(feature = "server")]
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

    fn list(addresses: &str) -> Vec<String> {
        addresses.split_whitespace().map(str::to_owned).collect()
    }

    /// Refreshes the file, and returns its endpoints.
    fn refreshed(certs: &Path, members: &str, connected: &str) -> String {
        let member = |(id, client_address)| MemberInfo {
            id,
            name: format!("n{id}"),
            peer_address: String::new(),
            client_address,
            kind: MemberKind::Voter,
        };
        refresh(certs, &Vec::from_iter((1..).zip(list(members)).map(member)), &list(connected));
        read(certs).unwrap().join(" ")
    }

    #[test]
    fn a_generated_file_follows_the_members_but_keeps_a_working_address() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(NAME), text(FORMER_HEADER, &list("a:1"))).unwrap();
        assert_eq!(refreshed(dir.path(), "a:1 b:1", "a:1"), "a:1 b:1");
        assert_eq!(refreshed(dir.path(), "c:1", "a:1"), "c:1 a:1");
        assert_eq!(refreshed(dir.path(), "c:1", "c:1"), "c:1");
        assert_eq!(refreshed(dir.path(), "0.0.0.0:1", ""), "c:1");
    }

    #[test]
    fn an_address_that_a_user_entered_stays_even_while_it_is_down() {
        let dir = tempfile::tempdir().unwrap();
        let generated = checksummed_header(&list("a:1"));
        for (header, entered, expected) in [
            (&*generated, "tunnel:1", "tunnel:1"),
            (&generated, "tunnel:1 a:1", "tunnel:1 a:1 b:1"),
            (FORMER_HEADER, "tunnel:1", "tunnel:1"),
            (FORMER_HEADER, "a:1 tunnel:1", "a:1 tunnel:1 b:1"),
            ("# Mine.", "a:1", "a:1"),
        ] {
            fs::write(dir.path().join(NAME), text(header, &list(entered))).unwrap();
            for _ in 0..2 {
                assert_eq!(refreshed(dir.path(), "a:1 b:1", ""), expected);
            }
        }
    }

    #[test]
    fn a_login_keeps_the_addresses_that_a_user_entered() {
        let dir = tempfile::tempdir().unwrap();
        let login = |address: &str| write_with(dir.path(), address, &list("a:1")).unwrap();
        write(dir.path(), &list("removed:1")).unwrap();
        ["tunnel:1", "a:1", "tunnel:2"].into_iter().for_each(login);
        assert_eq!(refreshed(dir.path(), "a:1 b:1", "a:1"), "tunnel:1 a:1 tunnel:2 b:1");
        let path = dir.path().join(NAME);
        fs::write(&path, text("# Mine.", &list("tunnel:1"))).unwrap();
        login("tunnel:2");
        assert_eq!(read_text(&path).unwrap(), text("# Mine.", &list("tunnel:1 tunnel:2")));
    }
}
