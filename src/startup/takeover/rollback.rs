//! Returns the data directory of a stopped member to etcd, by converting its data.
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

use crate::datadir::{self, EtcdDir, MemberFile};
use crate::disk::{Disk, ReadDisk};
use crate::migration::{self, EtcdCluster, EtcdMember, MemberWriter};
use crate::node::StoppedNode;
use crate::pki;
use crate::proto::etcd_ids::EtcdIds;
use crate::proto::standby::TakeoverOrigin;
use crate::raft::{Membership, NodeId};
use crate::startup::directory;
use crate::startup::error::Error;
use crate::startup::plan::{Action, Intent, Obstacle};
use crate::store::ClusterMetadata;

/// What happens to a member that stopped during its takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    Convert,
    Cancel,
}

/// The state of a converted member after its last entry.
pub struct Conversion {
    pub revision: u64,
    pub keys: u64,
    pub members: usize,
    /// The size of the data as etcd counts it.
    pub bytes: u64,
    pub metadata: Arc<ClusterMetadata>,
    /// Whether an earlier release started the takeover, so that only a minority may be converted.
    pub needs_start_order: bool,
}

/// The result of [`to_etcd`].
pub enum Rollback {
    /// The directory already had etcd's format.
    Unchanged,
    /// The member had not completed the takeover, and has etcd's own files again.
    Cancelled,
    Converted(Conversion),
}

/// Replaces the data of a stopped member with the same data in etcd's format. `undecided` applies
/// only if the member's log does not decide.
pub fn to_etcd(data: &Path, undecided: Option<Resolution>) -> Result<Rollback, Error> {
    let dir = EtcdDir::new(data);
    let _lock = datadir::lock(data)?;
    dir.finish_moving_wal()?;
    let cancel = || Ok(dir.unfence().map(|()| Rollback::Cancelled)?);
    match directory::decide(data, &Intent::ToEtcd) {
        Err(Error::Plan { obstacle: Obstacle::EtcdData, .. }) => {
            let missing = Error::Refused(format!("{} is missing", dir.database().display()));
            return dir.database().exists().then_some(Rollback::Unchanged).ok_or(missing);
        }
        Ok(Action::Unfence) => return cancel(),
        planned => planned?,
    };
    let _stopped = datadir::lock_wal(&ReadDisk::default(), &dir.node_dir())?;
    let refused = |why| Error::Refused(format!("cannot convert {}: {why}", data.display()));
    let converted = convert(&dir, &dir.stage_etcd()?, undecided).map_err(refused)?;
    let Some(conversion) = converted else { return cancel() };
    dir.install_etcd()?;
    Ok(Rollback::Converted(conversion))
}

/// Writes the node's data to `staging` as the content of etcd's `member` directory. Returns `None`
/// if etcd must continue with its own files instead.
fn convert(
    dir: &EtcdDir,
    staging: &Path,
    undecided: Option<Resolution>,
) -> Result<Option<Conversion>, String> {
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
    let mut needs_start_order = false;
    if is_takeover && is_unconfirmed && (has_own_files || !node.memberships.is_empty()) {
        if decide(node)?.or(undecided).ok_or(UNDECIDED)? == Resolution::Cancel {
            let cause = "its takeover is incomplete, and etcd's own files have been deleted";
            return if has_own_files { Ok(None) } else { Err(with_advice(cause)) };
        }
        node = read()?;
        needs_start_order = lacks_confirmation(&node);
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
    Ok(Some(Conversion {
        revision: node.store.revision().0,
        keys: node.store.keys(),
        members: cluster.voters.len() + cluster.learners.len(),
        bytes: writer.finish(node.hard_state.term, vote).map_err(|error| error.to_string())?,
        metadata: Arc::clone(node.store.metadata()),
        needs_start_order,
    }))
}

/// Decides for a member whose commit index precedes the confirmation of its takeover.
fn decide(node: StoppedNode) -> Result<Option<Resolution>, String> {
    let lacks_confirmation = lacks_confirmation(&node);
    let is_source = node.memberships.first().is_some_and(|it| it.data.contains_key(&node.id));
    // A leader appends changes only after it has committed the confirmation. Earlier releases did
    // not wait, so their source may be the only member with a change.
    if node.has_changes().map_err(with_advice)? {
        return Ok((!(lacks_confirmation && is_source)).then_some(Resolution::Convert));
    }
    Ok(lacks_confirmation.then_some(Resolution::Cancel))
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
                   the cluster until this member is healthy, or convert a majority of the \
                   members, move this directory away once they serve, and add the member to etcd";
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
