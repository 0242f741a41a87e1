//! Parses a member list in `node0ip=127.0.0.1` / `node0port=29016` format, with one pair of lines
//! per node and `#` for comments.
//!
//! Node `i` becomes member `n(i+1)` with ID `i+1`. Numbering must start at 0 and have no gaps, so
//! that an omitted node is detected.
//!
//! The listed port is the client port. The peer port is 100 higher, as in `quicraft cluster`, or at
//! the next offset that is a multiple of 100 and unused in the list. It depends only on the list,
//! so every node computes the same ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use super::{Error, Origin};
use crate::proto::address::check_address;
use crate::server::Member;

/// The offset from a client port to its peer port is a multiple of this.
const PEER_PORT_STEP: u16 = 100;
const EXPECTED: &str = "expected lines such as `node0ip=10.0.0.1` and `node0port=29016`";

#[derive(Default)]
struct Pair {
    ip: Option<String>,
    port: Option<u16>,
    line: usize,
}

/// Parses the members, each with its line number.
pub(super) fn parse(path: &Path, text: &str) -> Result<Vec<(Member, usize)>, Error> {
    let mut pairs: BTreeMap<u16, Pair> = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.split('#').next().unwrap_or_default().trim();
        if !line.is_empty() {
            read_line(&mut pairs, number, line)
                .map_err(|reason| syntax(path, number, format!("{line:?}: {reason}")))?;
        }
    }
    if pairs.is_empty() {
        return Err(syntax(path, 1, format!("no nodes in this file; {EXPECTED}")));
    }
    if let Some((missing, (i, pair))) = (0..).zip(&pairs).find(|(index, (i, _))| index != *i) {
        let reason = format!(
            "node{missing} is missing, but node{i} exists: number the nodes from 0 without gaps"
        );
        return Err(syntax(path, pair.line, reason));
    }
    let mut nodes = Vec::new();
    for (i, Pair { ip, port, line }) in pairs {
        let missing = |key: &str| syntax(path, line, format!("node{i}{key} is missing"));
        let ip = ip.ok_or_else(|| missing("ip"))?;
        let port = port.ok_or_else(|| missing("port"))?;
        let host = if ip.parse::<Ipv6Addr>().is_ok() { format!("[{ip}]") } else { ip };
        check_address(&format!("{host}:{port}"))
            .map_err(|why| syntax(path, line, format!("cannot connect to {host}: {why}")))?;
        nodes.push((host, port, line));
    }
    members(path, nodes)
}

/// Parses one line, or returns the reason it is invalid.
fn read_line(pairs: &mut BTreeMap<u16, Pair>, number: usize, line: &str) -> Result<(), String> {
    let (key, value) = line.split_once('=').ok_or(EXPECTED)?;
    let key = key.trim();
    let value = value.trim();
    let rest = key.strip_prefix("node").ok_or(EXPECTED)?;
    let (digits, what) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).ok_or(EXPECTED)?);
    let node = digits.parse().map_err(|_| EXPECTED)?;
    let pair = pairs.entry(node).or_default();
    pair.line = number;
    let twice = match what {
        "ip" if is_host(value) => pair.ip.replace(value.to_owned()).is_some(),
        "ip" => return Err("expected an IP address or a host name".to_owned()),
        "port" => {
            let port = value.parse().ok().filter(|port| *port > 0);
            pair.port.replace(port.ok_or("expected a port from 1 to 65535")?).is_some()
        }
        _ => return Err(EXPECTED.to_owned()),
    };
    if twice { Err(format!("{key} appears twice")) } else { Ok(()) }
}

fn is_host(text: &str) -> bool {
    let is_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    text.parse::<IpAddr>().is_ok() || (!text.is_empty() && text.chars().all(is_name))
}

/// Builds the members from their hosts, client ports and line numbers, assigning peer ports.
fn members(path: &Path, nodes: Vec<(String, u16, usize)>) -> Result<Vec<(Member, usize)>, Error> {
    let mut taken: BTreeSet<(String, u16)> =
        nodes.iter().map(|(host, port, _)| (host.clone(), *port)).collect();
    let mut members = Vec::with_capacity(nodes.len());
    for (id, (host, port, line)) in (1..).zip(nodes) {
        let steps = || (1..=u16::MAX / PEER_PORT_STEP).map(|step| step * PEER_PORT_STEP);
        let above = steps().filter_map(|step| port.checked_add(step));
        let below = steps().filter_map(|step| port.checked_sub(step).filter(|port| *port > 0));
        let Some(peer_port) = above.chain(below).find(|peer| taken.insert((host.clone(), *peer)))
        else {
            let reason = format!("no peer port is available for node{}", id - 1);
            return Err(syntax(path, line, reason));
        };
        let member = Member {
            id,
            name: format!("n{id}"),
            peer_address: format!("{host}:{peer_port}"),
            client_address: format!("{host}:{port}"),
        };
        members.push((member, line));
    }
    Ok(members)
}

fn syntax(path: &Path, line: usize, reason: String) -> Error {
    Error::Syntax { origin: Origin::File { path: path.to_owned(), line }, reason }
}
