//! `quicraft migrate to-etcd`: converts the data directory of a stopped member to etcd's format.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use serde_json::json;

use crate::cli::console::{Failure, Output, Result, counted, eprint_line};
use crate::datadir::{EtcdDir, MemberFile};
use crate::disk::{Disk, ReadDisk};
use crate::migration::{self, EtcdCluster, EtcdMember, MemberWriter};
use crate::node::StoppedNode;
use crate::pki;
use crate::proto::etcd_ids::EtcdIds;
use crate::raft::{Membership, NodeId};
use crate::startup;

/// The state of a converted member after its last entry.
struct Summary {
    revision: u64,
    keys: u64,
    members: usize,
}

pub(super) fn run(data: &Path, output: &Output) -> Result {
    let refused =
        |why| startup::Error::Refused(format!("cannot convert {}: {why}", data.display()));
    let converted =
        startup::to_etcd(data, |node_dir, staging| convert(node_dir, staging).map_err(refused));
    // A refused conversion also creates files.
    let restored = EtcdDir::new(data).restore_owner();
    let summary = converted?;
    restored.map_err(Failure::refused)?;
    let text = || match summary {
        None => format!("{} already has etcd's format", data.display()),
        Some(Summary { revision, keys, members }) => format!(
            "converted {} at revision {revision} with {}. {} etcd with the same flags",
            data.display(),
            counted(keys, "key"),
            if members == 1 { "Start" } else { "Convert the other members too, then start" },
        ),
    };
    let (revision, keys) = summary.as_ref().map(|it| (it.revision, it.keys)).unzip();
    let json = || json!({ "phase": "finished", "revision": revision, "keys": keys });
    output.line(text, json).map_err(Failure::after_change)
}

/// Writes the data in `node_dir` to `staging` as the content of etcd's `member` directory.
fn convert(node_dir: &Path, staging: &Path) -> Result<Summary, String> {
    let disk: Arc<dyn Disk> = Arc::new(ReadDisk::default());
    let file = MemberFile::read(node_dir).map_err(|error| error.to_string())?;
    let mut node = StoppedNode::read(&disk, node_dir).map_err(with_advice)?;
    let ids = node.store.users().etcd_ids.as_deref().or(file.etcd_ids.as_ref()).cloned();
    let ids = ids.unwrap_or_else(|| EtcdIds::derived(pki::cluster_id(&file.cluster)));
    let cluster = settled_cluster(&node, &file, &ids)?;
    let mut writer = MemberWriter::create(staging, &cluster, &node.store, node.applied_term)
        .map_err(|error| error.to_string())?;
    while node.apply_next().map_err(with_advice)? {
        writer.append(&node.store, node.applied_term).map_err(with_advice)?;
    }
    let vote = node.hard_state.voted_for.map(|id| ids.member(id.0));
    writer.finish(node.hard_state.term, vote).map_err(|error| error.to_string())?;
    if node.store.users().confinements.has_clients() {
        eprint_line(
            "warning: the confinements of clients end with this conversion. etcd \
             restricts a client to its prefixes only while authentication is enabled",
        );
    }
    let members = cluster.voters.len() + cluster.learners.len();
    Ok(Summary { revision: node.store.revision().0, keys: node.store.keys(), members })
}

/// The node's cluster, provided that no uncommitted entry changes it.
fn settled_cluster(
    node: &StoppedNode,
    file: &MemberFile,
    ids: &EtcdIds,
) -> Result<EtcdCluster, String> {
    if !node.memberships.last().is_some_and(|latest| latest.is_member(node.id)) {
        let why = "it has been removed from its cluster, or has not received the data yet. Run \
                   the cluster until this member is healthy, or convert a majority of the members \
                   and add this one to etcd with an empty data directory";
        return Err(why.to_owned());
    }
    let mut clusters = node.memberships.iter().map(|it| describe(it, node.id, file, ids));
    let committed = clusters.next().flatten();
    let settled = committed.filter(|it| clusters.all(|later| later.as_ref() == Some(it)));
    settled.ok_or_else(|| with_advice(migration::Error::Uncommitted("a membership change")))
}

/// Describes a membership with the IDs that etcd clients know. `None` during a joint change.
fn describe(
    membership: &Membership,
    own: NodeId,
    file: &MemberFile,
    ids: &EtcdIds,
) -> Option<EtcdCluster> {
    let member = |id: &NodeId| {
        // The log has the addresses of the initial members only once a leader has recorded them.
        let name = membership.name_of(*id)?;
        let initial = || file.members.iter().find(|it| it.name == name);
        let urls = &membership.contacts.get(id).or_else(initial)?.peer_address;
        Some(EtcdMember {
            id: ids.member(id.0),
            // A member that has not started yet is named after its URLs.
            name: if name == urls { String::new() } else { name.to_owned() },
            peer_urls: urls.split(',').map(str::to_owned).collect(),
            is_learner: membership.learners.contains_key(id),
            client_urls: Vec::new(),
        })
    };
    (!membership.is_joint()).then_some(EtcdCluster {
        cluster_id: ids.cluster,
        member_id: ids.member(own.0),
        voters: membership.voters.iter().map(member).collect::<Option<_>>()?,
        learners: membership.learners.keys().map(member).collect::<Option<_>>()?,
    })
}

fn with_advice(cause: impl Display) -> String {
    format!(
        "{cause}. Start the unconverted members with Quicraft until they are healthy, stop them \
         with SIGTERM, and run this command again. If they are not a quorum, see `quicraft manual \
         migrate.md#migrate-back-to-etcd`"
    )
}
