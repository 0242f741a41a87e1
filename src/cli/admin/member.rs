//! `quicraft member` and `quicraft transfer`: membership changes and leadership transfer.
//!
//! When one of these commands exits with code 0, its change is complete.

use std::time::{Duration, Instant};

use clap::Subcommand;
use serde_json::json;

use crate::cli::console::flags::has_etcd_flags;
use crate::cli::console::{
    Column, Failure, Output, Result, eprint_line, table, terminal_text, terminal_width,
};
use crate::client::{Client, Manage, MemberInfo, MemberKind};
use crate::proto::address::check_address;
use crate::proto::etcd_ids::EtcdIds;
use crate::server::check_member_name;
use crate::text::shell_quote;

/// Subcommands of `quicraft member`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// Register a new member, and print how to start it
    ///
    /// A joining node normally registers itself, so this is required only to reuse the name of a
    /// removed member. Requires the admin role.
    Add {
        /// Name of the node, as in its certificate
        name: String,
        /// Address at which other nodes connect to the new member; with etcd's flags, its peer URL
        #[arg(long, value_name = "HOST:PORT")]
        peer: String,
        /// Address at which clients connect, until the node advertises its own [default: the --peer
        /// address with its port minus 100]
        #[arg(long, value_name = "HOST:PORT")]
        client: Option<String>,
        /// Keep the member a non-voting learner until `member promote`
        #[arg(long)]
        learner: bool,
    },
    /// Promote a learner that has caught up to a voter
    ///
    /// Requires the admin role.
    Promote {
        /// Name of the learner
        name: String,
    },
    /// Remove a member permanently
    ///
    /// The node shuts down and deletes its copy of the intermediate CA's key. Its ID is never
    /// reused. To reuse its name, run `token node` or `member add`. Requires the admin role.
    #[command(aliases = ["rm", "delete"])]
    Remove {
        /// Name of the member, or its etcd ID as shown by `member list`
        name: String,
        /// Member ID; required if two members have the same name
        #[arg(long)]
        id: Option<u64>,
    },
    /// List all members
    #[command(alias = "ls")]
    List,
}

/// Derives the default client address from a peer address: the same host, with the port minus 100,
/// as in node.toml and `quicraft cluster`.
fn default_client_address(peer: &str) -> Result<String> {
    let parts = peer.rsplit_once(':').and_then(|(host, port)| {
        let port = port.parse::<u16>().ok()?.checked_sub(100).filter(|port| *port > 0)?;
        Some(format!("{host}:{port}"))
    });
    parts.ok_or_else(|| {
        Failure::usage(format!(
            "cannot derive a client address from --peer {peer}: add --client HOST:PORT"
        ))
    })
}

pub(crate) async fn run(command: &MemberCommand, client: &Client, output: &Output) -> Result {
    let members;
    let (done, name, manage) = match command {
        MemberCommand::List => return list(client, output).await,
        MemberCommand::Add { name, peer, learner, .. } if has_etcd_flags(client) => {
            return reserve(name, peer, *learner, client, output).await;
        }
        MemberCommand::Add { name, peer, client, learner } => {
            let client_address = match client {
                Some(address) => address.clone(),
                None => default_client_address(peer)?,
            };
            for address in [peer, &client_address] {
                let bad = |why| Failure::usage(format!("invalid member address {address}: {why}"));
                check_address(address).map_err(bad)?;
            }
            let manage = Manage::Add {
                name: name.clone(),
                peer_address: peer.clone(),
                client_address,
                data: 0,
                stays: *learner,
                rejoins: false,
            };
            ("was added as a learner", name, manage)
        }
        MemberCommand::Promote { name } => {
            let is_learner = |kind| kind == MemberKind::Learner;
            let MemberInfo { id, kind, .. } =
                named(&client.current_members().await?, name, is_learner)?;
            if kind == MemberKind::Voter {
                return Err(Failure::usage(format!("{name} is already a voter")));
            }
            ("is now a voter", name, Manage::Promote { id })
        }
        MemberCommand::Remove { name, id } => {
            members = client.current_members().await?;
            let (name, id) = match with_etcd_id(client, &members, name).await {
                Some(member) => (&member.name, id.or(Some(member.id))),
                None => (name, *id),
            };
            let id = unique_id(&members, name, id)?;
            ("was removed", name, Manage::Remove { id })
        }
    };
    // The removal of the leader may be followed by an election, which would delay this query.
    let has_signer = matches!(command, MemberCommand::Remove { .. })
        && client.local_report().await.is_ok_and(|report| report.accepts_tokens);
    let id = client.manage(&manage).await?;
    output.line(|| format!("{name} {done} (id {id})"), || json!({"name": name, "id": id}))?;
    match command {
        _ if has_etcd_flags(client) => {}
        MemberCommand::Add { .. } => eprint_line(format_args!(
            "Unless it was revoked, any earlier key of {name} stays valid until the node joins \
             with a new key."
        )),
        MemberCommand::Remove { .. } if has_signer => eprint_line(format_args!(
            "{name} deletes its copy of the intermediate CA's key, which can issue admin \
             certificates, when it learns of its removal, unless other nodes share its certificate \
             directory. If the machine is lost or no longer trusted, see `quicraft manual \
             membership.md#retire-a-lost-machine`."
        )),
        MemberCommand::Remove { .. } => eprint_line(format_args!(
            "Its key stays valid if the name {name} is added again. If the key is no longer safe, \
             see `quicraft manual membership.md#retire-a-lost-machine`."
        )),
        MemberCommand::Promote { .. } | MemberCommand::List => {}
    }
    Ok(())
}

/// Adds a member that starts with etcd's flags, and prints the flags that it needs.
async fn reserve(
    name: &str,
    urls: &str,
    is_learner: bool,
    client: &Client,
    output: &Output,
) -> Result {
    check_member_name(name).map_err(Failure::usage)?;
    let members = client.current_members().await?;
    let has_url =
        |it: &MemberInfo| it.peer_address.split(',').any(|a| urls.split(',').any(|b| a == b));
    if members.iter().any(|member| member.name == name || has_url(member)) {
        return Err(Failure::refused("a member already has this name or peer URL"));
    }
    let id = client.manage(&Manage::reserve(urls, is_learner)).await?;
    let started = members.iter().filter(|member| member.name != member.peer_address);
    let all = started.map(|it| (&*it.name, &*it.peer_address)).chain([(name, urls)]);
    let all = all.flat_map(|(name, urls)| urls.split(',').map(move |url| format!("{name}={url}")));
    let all = all.collect::<Vec<_>>().join(",");
    let [quoted, urls, all] = [name, urls, &all].map(shell_quote);
    let text = format!(
        "{name} was added (id {id}). Until it starts, its name is {urls}. Start it with: --name \
         {quoted} --initial-advertise-peer-urls {urls} --initial-cluster {all} \
         --initial-cluster-state existing"
    );
    output.line(|| terminal_text(text.as_bytes()), || json!({"name": name, "id": id}))
}

/// Transfers leadership to a member and waits until it is the leader.
pub(crate) async fn transfer(name: &str, client: &Client, output: &Output) -> Result {
    let is_voter = |kind| kind == MemberKind::Voter;
    let to = named(&client.current_members().await?, name, is_voter)?.id;
    client.manage(&Manage::Transfer { to }).await?;
    let deadline = Instant::now() + TRANSFER_TIMEOUT;
    let mut requested = Instant::now();
    while client.status(to).await?.leader != Some(to) {
        if Instant::now() >= deadline {
            let text = format!("leadership transfer to {name} failed: another node is the leader");
            return Err(Failure::refused(text));
        }
        if requested.elapsed() >= TRANSFER_RETRY {
            // The transfer may have been aborted. Ignore a rejection, because a transferee does not
            // respond to the leader while it persists its vote.
            let _ = client.manage(&Manage::Transfer { to }).await;
            requested = Instant::now();
        }
        tokio::time::sleep(TRANSFER_POLL).await;
    }
    output.line(|| format!("{name} is now the leader"), || json!({"name": name, "id": to}))
}

/// Finds a member by name. Two members share a name while one replaces the other; the one whose
/// kind satisfies `fits` is then preferred.
pub(crate) fn named(
    members: &[MemberInfo],
    name: &str,
    fits: impl Fn(MemberKind) -> bool,
) -> Result<MemberInfo> {
    let named = members.iter().filter(|member| member.name == name);
    named.min_by_key(|member| !fits(member.kind)).cloned().ok_or_else(|| {
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        Failure::usage(format!("unknown member {name:?}; the members are {}", names.join(", ")))
    })
}

/// The IDs of a cluster with etcd's flags. They are withheld from some clients.
async fn etcd_ids(client: &Client) -> Option<EtcdIds> {
    if has_etcd_flags(client) { client.local_report().await.ok()?.etcd_ids } else { None }
}

/// Finds a member by its hexadecimal etcd ID, unless `text` is the name of a member.
async fn with_etcd_id<'a>(
    client: &Client,
    members: &'a [MemberInfo],
    text: &str,
) -> Option<&'a MemberInfo> {
    let is_name = members.iter().any(|member| member.name == text);
    let id = u64::from_str_radix(text, 16).ok().filter(|_| !is_name)?;
    let ids = etcd_ids(client).await?;
    members.iter().find(|member| ids.member(member.id) == id)
}

/// Resolves the ID of the member to remove. An ambiguous name requires `id`, because removing the
/// wrong member cannot be undone.
fn unique_id(members: &[MemberInfo], name: &str, id: Option<u64>) -> Result<u64> {
    let first = named(members, name, |_| true)?.id;
    let matching: Vec<_> = members.iter().filter(|member| member.name == name).collect();
    match id {
        Some(id) if matching.iter().any(|member| member.id == id) => return Ok(id),
        Some(id) => {
            let text = format!("no member named {name} has ID {id} (see `quicraft member list`)");
            return Err(Failure::usage(text));
        }
        None if matching.len() == 1 => return Ok(first),
        None => {}
    }
    let each = matching.iter().map(|MemberInfo { id, kind, peer_address, .. }| {
        format!("id {id} is a {} at {}", kind.name(), terminal_text(peer_address.as_bytes()))
    });
    Err(Failure::usage(format!(
        "{} members are named {name}: {}. Nothing was removed; select one with `quicraft member \
         remove {name} --id ID`",
        matching.len(),
        each.collect::<Vec<_>>().join(", ")
    )))
}

/// Columns of `member list`, each with a rank: a narrow terminal hides the highest first, never 0.
const COLUMNS: [Column; 6] =
    [("ID", 2), ("NODE", 0), ("ROLE", 0), ("PEERS", 3), ("CLIENTS", 1), ("ETCD ID", 1)];

async fn list(client: &Client, output: &Output) -> Result {
    let members = client.members();
    let leader = client.leader();
    let ids = etcd_ids(client).await;
    let etcd_id = |member: &MemberInfo| Some(format!("{:x}", ids.as_ref()?.member(member.id)));
    let text = || {
        let row = |member: &MemberInfo| {
            let part = if leader == Some(member.id) { "leader" } else { member.kind.name() };
            let [name, peers, clients] =
                [&member.name, &member.peer_address, &member.client_address]
                    .map(|text| terminal_text(text.as_bytes()));
            let cells = [member.id.to_string(), name, part.to_owned(), peers, clients];
            cells.into_iter().chain(etcd_id(member)).collect()
        };
        let rows: Vec<_> = members.iter().map(row).collect();
        let columns = &COLUMNS[..COLUMNS.len() - usize::from(ids.is_none())];
        table(columns, columns.len(), &rows, terminal_width())
    };
    let rows = || {
        let rows = members.iter().map(|member| {
            json!({
                "id": member.id,
                "etcd_id": etcd_id(member),
                "name": member.name,
                "kind": member.kind.name(),
                "leads": leader == Some(member.id),
                "peer_address": member.peer_address,
                "client_address": member.client_address,
            })
        });
        json!({"members": rows.collect::<Vec<_>>()})
    };
    output.line(text, rows)
}

/// How long a leadership transfer may take. It needs several fsyncs, which may be slow.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(15);
const TRANSFER_RETRY: Duration = Duration::from_secs(2);
const TRANSFER_POLL: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ambiguous_name_removes_no_member() {
        let member = |id, name: &str, kind| MemberInfo {
            id,
            name: name.to_owned(),
            client_address: format!("10.0.0.{id}:7001"),
            peer_address: format!("10.0.0.{id}:7101"),
            kind,
        };
        let members = [
            member(2, "n2", MemberKind::Voter),
            member(3, "n3", MemberKind::Voter),
            member(4, "n3", MemberKind::Learner),
        ];
        let find = |name, id| unique_id(&members, name, id);
        assert_eq!(find("n2", None).unwrap(), 2);
        assert_eq!((find("n3", Some(3)).unwrap(), find("n3", Some(4)).unwrap()), (3, 4));
        let both = find("n3", None).unwrap_err().to_string();
        for part in ["id 3 is a voter at 10.0.0.3:7101", "id 4 is a learner", "--id ID"] {
            assert!(both.contains(part), "{both}");
        }
        assert!(find("n3", Some(2)).is_err() && find("n9", None).is_err());
    }

    #[test]
    fn the_default_client_port_is_the_peer_port_minus_100() {
        assert_eq!(default_client_address("n4.example:7104").unwrap(), "n4.example:7004");
        assert_eq!(default_client_address("[::1]:7104").unwrap(), "[::1]:7004");
        for peer in ["n4", "n4:", "n4:100", "n4:70000", ""] {
            assert!(default_client_address(peer).is_err(), "{peer}");
        }
    }
}
