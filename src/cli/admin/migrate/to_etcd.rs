//! `quicraft migrate to-etcd`: converts the data directory of a stopped member to etcd's format.
//!
//! A member that stopped during its takeover can get etcd's own files back instead. Such members
//! must never be a quorum beside a converted member, whose log would contradict their later writes.
//! As in a two-phase commit, the entry that confirms the takeover decides:
//!
//! | The member's log | Result |
//! |---|---|
//! | Lacks the entry | Cancelled |
//! | Shows that the entry is committed, and therefore on a majority | Converted |
//! | Has the entry, which may or may not be committed | Undecided: follows the other members |

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use serde_json::json;

use crate::cli::console::{Failure, Output, Result, counted, eprint_line, human_bytes};
use crate::datadir::{EtcdDir, MemberFile};
use crate::disk::{Disk, ReadDisk};
use crate::migration::{self, EtcdCluster, EtcdMember, MemberWriter};
use crate::node::StoppedNode;
use crate::pki;
use crate::proto::etcd_ids::EtcdIds;
use crate::proto::standby::TakeoverOrigin;
use crate::raft::{Membership, NodeId};
use crate::startup::{self, Rollback};
use crate::store::ClusterMetadata;

/// The operator's decision for an undecided member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Decision {
    /// The command has converted another member
    Convert,
    /// The command has run on all members, and converted none
    Cancel,
}

/// The state of a converted member after its last entry.
struct Summary {
    revision: u64,
    keys: u64,
    members: usize,
    /// The size of the data as etcd counts it.
    bytes: u64,
    metadata: Arc<ClusterMetadata>,
}

pub(super) fn run(data: &Path, undecided: Option<Decision>, output: &Output) -> Result {
    let name = data.display();
    let refused = |why| startup::Error::Refused(format!("cannot convert {name}: {why}"));
    let result =
        startup::to_etcd(data, |dir, staging| convert(dir, staging, undecided).map_err(refused));
    // A refused conversion also creates files.
    let restored = EtcdDir::new(data).restore_owner();
    let rollback = result?;
    restored.map_err(Failure::refused)?;
    let mut json = json!({ "phase": "finished", "revision": null, "keys": null });
    let text = match rollback {
        Rollback::Unchanged => format!("{name} already has etcd's format"),
        Rollback::Cancelled => format!(
            "cancelled the takeover of {name}, which has etcd's own files again. Run this command \
             on the other members too, then start etcd with the same flags"
        ),
        Rollback::Converted(Summary { revision, keys, members, bytes, metadata }) => {
            let quota = (bytes + bytes / 2).next_multiple_of(QUOTA_STEP_BYTES);
            eprint_line(format_args!(
                "etcd counts this data as {}. Unless its quota is higher (the default is 2 GiB), \
                 start etcd with --quota-backend-bytes={quota}",
                human_bytes(bytes)
            ));
            unenforced(&metadata).for_each(|it| eprint_line(format_args!("warning: {it}")));
            json["revision"] = revision.into();
            json["keys"] = keys.into();
            json["quota_bytes"] = quota.into();
            format!(
                "converted {name} at revision {revision} with {}. {} etcd with the same flags",
                counted(keys, "key"),
                if members == 1 { "Start" } else { "Convert the other members too, then start" },
            )
        }
    };
    output.line(|| text, || json).map_err(Failure::after_change)?;
    eprint_line(format_args!(
        "Change the service or image to run etcd itself: Quicraft would take the data over again"
    ));
    Ok(())
}

/// Describes the settings in use that have no effect in etcd.
fn unenforced(metadata: &ClusterMetadata) -> impl Iterator<Item = &'static str> {
    let ClusterMetadata { confinements, enrollment, read_only, alarms, .. } = metadata;
    let all = [
        confinements.has_clients().then_some(
            "the confinements of clients end with this conversion. etcd restricts a client to its \
             prefixes only while authentication is enabled",
        ),
        (!enrollment.revocations.is_empty()).then_some(
            "etcd accepts the revoked certificates, unless --client-crl-file lists them",
        ),
        (!read_only.is_empty())
            .then_some("etcd lets read-only clients write, unless their etcd roles forbid it"),
        (!alarms.is_empty()).then_some("the alarms are cleared"),
        metadata.backup_schedule().map(|_| "etcd does not take the scheduled backups"),
    ];
    all.into_iter().flatten()
}

/// Writes the node's data to `staging` as the content of etcd's `member` directory. Returns `None`
/// if etcd must continue with its own files instead.
fn convert(
    dir: &EtcdDir,
    staging: &Path,
    undecided: Option<Decision>,
) -> Result<Option<Summary>, String> {
    let disk: Arc<dyn Disk> = Arc::new(ReadDisk::default());
    let file = MemberFile::read(&dir.node_dir()).map_err(|error| error.to_string())?;
    let read = || StoppedNode::read(&disk, &dir.node_dir()).map_err(with_advice);
    let mut node = read()?;
    let ids = node.store.metadata().etcd_ids.as_deref().or(file.etcd_ids.as_ref()).cloned();
    let ids = ids.unwrap_or_else(|| EtcdIds::derived(pki::cluster_id(&file.cluster)));
    let is_takeover = node.memberships.iter().all(|it| {
        TakeoverOrigin::from_bytes(it.bootstrap.origin).cluster_name(ids.cluster) == file.cluster
    });
    // A member that has replaced itself since the takeover has another ID.
    let has_own_files = dir.has_outdated_etcd() && ids.members.contains_key(&node.id.0);
    let is_unconfirmed = node.memberships.first().is_none_or(Membership::is_unconfirmed_takeover);
    if is_takeover && is_unconfirmed && (has_own_files || !node.memberships.is_empty()) {
        if decide(node)?.or(undecided).ok_or(UNDECIDED)? == Decision::Cancel {
            let cause = "its takeover is incomplete, and etcd's own files have been deleted";
            return if has_own_files { Ok(None) } else { Err(with_advice(cause)) };
        }
        node = read()?;
        if lacks_confirmation(&node) {
            eprint_line(format_args!("warning: {START_ORDER}"));
        }
    }
    let cluster = settled_cluster(&node, &file, &ids)?;
    let has_unstarted = |it: &Membership| it.members().into_iter().any(|id| it.is_unstarted(id));
    let has_unconverted = is_takeover && node.memberships.iter().any(has_unstarted);
    let mut writer =
        MemberWriter::create(staging, &cluster, &node.store, node.applied_term, has_unconverted)
            .map_err(|error| error.to_string())?;
    while node.apply_next().map_err(with_advice)? {
        writer.append(&node.store, node.applied_term).map_err(with_advice)?;
    }
    let vote = node.hard_state.voted_for.map(|id| ids.member(id.0));
    Ok(Some(Summary {
        revision: node.store.revision().0,
        keys: node.store.keys(),
        members: cluster.voters.len() + cluster.learners.len(),
        bytes: writer.finish(node.hard_state.term, vote).map_err(|error| error.to_string())?,
        metadata: Arc::clone(node.store.metadata()),
    }))
}

/// Decides for a member whose commit index precedes the confirmation of its takeover.
fn decide(node: StoppedNode) -> Result<Option<Decision>, String> {
    let lacks_confirmation = lacks_confirmation(&node);
    let is_source = node.memberships.first().is_some_and(|it| it.data.contains_key(&node.id));
    // A leader appends changes only after it has committed the confirmation. Earlier releases did
    // not wait, so their source may be the only member with a change.
    if node.has_changes().map_err(with_advice)? {
        return Ok((!(lacks_confirmation && is_source)).then_some(Decision::Convert));
    }
    Ok(lacks_confirmation.then_some(Decision::Cancel))
}

fn lacks_confirmation(node: &StoppedNode) -> bool {
    node.memberships.iter().all(Membership::is_unconfirmed_takeover)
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
         migrate-reference.md#converting-to-etcd`"
    )
}

const UNDECIDED: &str = "its takeover is undecided, because the member stopped just as the \
    takeover completed. First run this command on all other members. If it converts any of them, \
    repeat it here with --undecided=convert, and otherwise with --undecided=cancel. If a member's \
    result is unknown, see `quicraft manual migrate-reference.md#cancel-a-takeover`";
const START_ORDER: &str = "an earlier version started this takeover, so only a minority of the \
    members may be converted. Start etcd on the converted members first, and then on one further \
    member at a time. Otherwise a converted member can overwrite etcd's later writes";
/// The suggested quota is a multiple of this size.
const QUOTA_STEP_BYTES: u64 = 16 << 20;
