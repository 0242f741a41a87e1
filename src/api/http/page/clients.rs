//! Lists the connected clients for the status page, with their connections to each member.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;

use crate::health::MemberView;
use crate::text;

/// A connected client, as shown on the status page.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Client {
    name: String,
    role: String,
    /// Pairs of a member ID and the number of the client's connections to that member.
    connections: Vec<(u64, u64)>,
}

/// Merges the clients of all members, ordered by descending number of connections.
pub(super) fn of(seen: &[MemberView]) -> Vec<Client> {
    let mut all: BTreeMap<(String, String), Vec<(u64, u64)>> = BTreeMap::new();
    for seen in seen {
        for client in seen.report.iter().flat_map(|report| &report.clients) {
            let who = (text::part(&client.name), text::part(&client.role));
            all.entry(who).or_default().push((seen.member.id, client.connections));
        }
    }
    let client = |((name, role), connections)| Client { name, role, connections };
    let mut all: Vec<Client> = all.into_iter().map(client).collect();
    all.sort_by_key(|client| Reverse(client.connections.iter().map(|it| it.1).sum::<u64>()));
    all
}
