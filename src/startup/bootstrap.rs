//! Creates the initial members of a new cluster, unless that would split an existing one.

pub(super) mod backups;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tracing::{info, warn};

use self::backups::Evidence;
use super::directory::{decide, preview};
use super::error::{Error, Result};
use super::join::join_natively;
use super::local_member::{membership_in, other_endpoints};
use super::native_peers::{has_leader, probe, refused};
use super::plan::{Action, Intent};
use crate::client::Error as ClientError;
use crate::datadir::{self, DirState, NodeState};
use crate::disk::ReadDisk;
use crate::raft::{Bootstrap, NodeId};
use crate::server::{self, Member, Overview, Phase, Settings};
use crate::{node, wal};

/// Performs [`Intent::Init`]. `warn` reports why it waits.
pub async fn init(settings: &Settings, warn: impl Fn(&dyn Display)) -> Result {
    let _lock = datadir::lock(&settings.data)?;
    decide(&settings.data, &Intent::Init)?;
    check_solo_bootstrap(settings)?;
    check_no_cluster(settings).await?;
    backups::check(settings.backup_target.as_deref(), &settings.certs, warn).await?;
    create_member(settings)
}

/// Performs [`Intent::Bootstrap`].
pub fn bootstrap(settings: &Settings) -> Result {
    let _lock = datadir::lock(&settings.data)?;
    let action = decide(&settings.data, &Intent::Bootstrap)?;
    if action == Action::Bootstrap { create_member(settings) } else { Ok(()) }
}

/// Performs [`Action::Bootstrap`].
pub(super) fn create_member(settings: &Settings) -> Result {
    node::init(&server::load_options(settings)?, Bootstrap::of(initial_members(settings)))?;
    Ok(())
}

pub(super) fn initial_members(settings: &Settings) -> BTreeMap<NodeId, String> {
    settings.members.iter().map(|member| (NodeId(member.id), member.name.clone())).collect()
}

/// Performs [`Action::BootstrapOrJoin`]. If the other nodes have meanwhile bootstrapped without
/// this one, they reject it, and [`join_late`] makes it a member.
pub(super) async fn bootstrap_or_join(settings: &Settings) -> Result {
    let mut reported = None;
    loop {
        if has_leader(settings).await {
            return join_natively(settings, &Intent::BootstrapOrJoin, Action::Join, None).await;
        }
        check_solo_bootstrap(settings)?;
        let is_solo = settings.members.len() == 1;
        if is_solo {
            // A single member needs no votes, so it would serve beside a cluster without a leader.
            check_no_cluster(settings).await?;
        }

        let found = backups::inspect(settings.backup_target.as_deref(), &settings.certs).await?;
        let Some(evidence) = found else { break };
        if is_solo && matches!(evidence, Evidence::Backups(_)) {
            return Err(Error::Refused(evidence.to_string()));
        }
        // The other members may still have the cluster's data, and elect a leader later.
        let kind = Some(std::mem::discriminant(&evidence));
        if reported != kind {
            warn!("{evidence}");
            reported = kind;
        }
        tokio::time::sleep(backups::POLL_INTERVAL).await;
    }
    create_member(settings)?;
    let name = &settings.name;
    info!("no node has a leader; {name} is bootstrapping a new cluster as an initial member");
    Ok(())
}

/// Recovers an `--init-or-join` node that the other nodes rejected. Data that belongs to the
/// cluster is kept.
pub(super) async fn join_late(settings: &Settings, ended: server::Error) -> Result {
    if has_leader(settings).await {
        let _lock = datadir::lock(&settings.data)?;
        return match decide(&settings.data, &Intent::Rejoin)? {
            Action::Open => Ok(()),
            action => join_natively(settings, &Intent::Rejoin, action, None).await,
        };
    }
    Err(match ended {
        // Keep the original exit code, so that a removed node is not restarted in a loop.
        server::Error::Removed { .. } => ended.into(),
        server::Error::Superseded { .. } => Error::Failed(
            "this member is registered with a different data directory, and there is no leader to \
             admit it again; it will retry on the next start"
                .to_owned(),
        ),
        ended => Error::Failed(format!("{ended}; there is no leader to admit it yet")),
    })
}

/// Stops a bootstrapping node if the other nodes have formed the cluster without it. It polls them,
/// because nodes that have a different initial member list never contact this node.
pub(super) async fn watch_bootstrap(settings: Settings, overview: Arc<Overview>) {
    let mut is_formed = false;
    loop {
        tokio::time::sleep(BOOTSTRAP_POLL).await;
        // A node that is repairing its data does not know the membership.
        let is_running = overview.activity().phase() == Phase::Running;
        let Some(service) = overview.service().filter(|_| is_running) else { continue };
        if !service.membership.is_bootstrapping() {
            return;
        }
        if is_formed {
            return service.membership.missed_bootstrap();
        }
        drop(service);
        // A leader exists, but this node may have just voted for it, so decide on the next poll.
        is_formed = has_leader(&settings).await;
    }
}

/// Checks that the configured members do not already form a running cluster. Bootstrapping a second
/// one would split the clients' writes between two clusters.
async fn check_no_cluster(settings: &Settings) -> Result {
    let others = other_endpoints(settings);
    if others.is_empty() {
        return Ok(());
    }
    let client = match probe(settings, others).await {
        Ok(client) => client,
        Err(it) if matches!(it.error, ClientError::OtherCluster { .. }) => return Err(refused(it)),
        Err(_) => return Ok(()),
    };
    let members = client.members();
    let leader = client.leader();
    let is_formed = leader.is_some() || client.cluster_fingerprint().bootstrap != 0;
    client.close().await;
    let others = members.iter().filter(|member| member.name != settings.name);
    match others.max_by_key(|member| leader == Some(member.id)) {
        Some(member) if is_formed => {
            let at = &member.client_address;
            let is_member = members.iter().any(|member| member.name == settings.name);
            let next = if is_member {
                format!(
                    "it already has a member named {}; if that is this node and it has lost \
                         its data, start it with `quicraft node --rejoin`",
                    settings.name
                )
            } else {
                format!("to join it, run `quicraft node --join {at}`")
            };
            Err(Error::Refused(format!(
                "refusing to bootstrap a new cluster, because {} at {at} is a member of a \
                     running one: {next}",
                member.name
            )))
        }
        Some(_) | None => Ok(()),
    }
}

/// Only the node with ID 1 may bootstrap alone. Any other node would create a second cluster.
fn check_solo_bootstrap(settings: &Settings) -> Result {
    match &settings.members[..] {
        [Member { id, name, .. }] if *id != 1 => Err(Error::Invalid(format!(
            "{name} has ID {id} and no other members are configured: to join a running cluster, \
             run `quicraft node --join HOST:PORT` or list the other members in [[members]]; only \
             a node with ID 1 can bootstrap a single-node cluster"
        ))),
        _ => Ok(()),
    }
}

/// Checks that a local cluster of `members`, each with a subdirectory of `root`, would not run next
/// to or on top of another cluster's data. Returns whether an earlier start has created a member.
pub fn check_local_cluster(root: &Path, members: &[Member]) -> Result<bool> {
    // The record of a complete restore is the only file of a node that `root` itself may have.
    let is_restored = datadir::restore_record(root)?.is_some_and(|record| record.is_complete);
    if !is_restored || datadir::snapshots_dir(root).exists() {
        preview(root, &Intent::Init)?;
    }
    let names: BTreeSet<&str> = members.iter().map(|member| member.name.as_str()).collect();
    let mut has_members = false;
    for dir in fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let is_own = names.iter().any(|name| dir.ends_with(name));
        let has_data = if is_own {
            preview(&dir, &Intent::Bootstrap)? != Action::Bootstrap
        } else {
            matches!(datadir::inspect(&dir), Ok(DirState::Node(state)) if state != NodeState::Empty)
        };
        if has_data && !(is_own && has_exactly(&dir, &names)) {
            return Err(Error::Refused(format!(
                "{} holds a member of another cluster; nothing was changed. Start that node with \
                 `quicraft node`, or use another --data directory",
                dir.display()
            )));
        }
        has_members |= has_data;
    }
    Ok(has_members)
}

/// Whether the member in `data` belongs to a cluster of exactly these members.
fn has_exactly(data: &Path, names: &BTreeSet<&str>) -> bool {
    let owner = wal::identity(&ReadDisk::default(), &datadir::wal_dir(data));
    let known = owner.map(|owner| membership_in(data, owner)).unwrap_or_default();
    *names == known.members().into_iter().filter_map(|id| known.name_of(id)).collect()
}

/// How often a bootstrapping node checks whether the other nodes have formed a cluster.
const BOOTSTRAP_POLL: Duration = Duration::from_secs(3);
