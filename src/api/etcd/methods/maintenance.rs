//! The `Maintenance` service: status, alarms, leadership transfer, hashes and snapshots.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use crc32fast::Hasher;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::{Call, Requests, Responses, Result, errors, large_responses, lease, pb};
use crate::api::etcd::call::revision;
use crate::api::etcd::messages::etcdserverpb::alarm_request::AlarmAction;
use crate::api::etcd::messages::etcdserverpb::downgrade_request::DowngradeAction;
use crate::api::etcd::wire::chunked::send_while_reading;
use crate::api::etcd_ids::{CLUSTER_VERSION, VERSION};
use crate::auth::{Access, Verb};
use crate::migration::Snapshot;
use crate::node::ReadView;
use crate::proto::client::{Manage, MemberInfo, MemberKind, Refusal};
use crate::proto::command::Revision;
use crate::proto::lease::LeaseInfo;
use crate::proto::mode::Mode;
use crate::proto::users::{Alarm, AlarmKind, MetadataOp};
use crate::server::{Action, Attempt, Reservation, WorkClass, manage_members, retry_until};
use crate::store::{ClusterMetadata, Range, Reader, Unreadable};

/// Returns the status of this node.
pub(crate) async fn status(call: Call, _: pb::StatusRequest) -> Result<pb::StatusResponse> {
    call.authorize(Verb::Status)?;
    call.catches_up_within(STATUS_CATCH_UP_TIMEOUT).await;
    let status = call.service().status_for(&call.caller);
    let mut errors: Vec<String> = alarms(&call).iter().map(text).collect();
    if status.leader.is_none() {
        errors.push("etcdserver: no leader".to_owned());
    }
    let members = call.service().members();
    let own = members.iter().find(|member| member.id == status.node_id);
    let size = call.service().store_size();
    let store_bytes = if call.caller.is_confined() { 1 } else { size.plain_bytes.0.max(1) as i64 };
    let configured = call.service().limits.store_bytes_max;
    let quota =
        if call.caller.may_know_stored_sizes() { size.plain_bytes_max.0 } else { configured };
    Ok(pb::StatusResponse {
        header: Some(call.shared.current_header()),
        version: VERSION.to_owned(),
        db_size: store_bytes,
        leader: status.leader.map_or(0, |leader| call.shared.member_id(leader)),
        raft_index: status.commit_index.max(status.applied_index),
        raft_term: status.term,
        raft_applied_index: status.applied_index,
        errors,
        db_size_in_use: store_bytes,
        is_learner: own.is_some_and(|own| super::members::is_learner(&call, own)),
        storage_version: CLUSTER_VERSION.to_owned(),
        db_size_quota: quota as i64,
        downgrade_info: Some(pb::DowngradeInfo::default()),
    })
}

/// Lists, activates or deactivates alarms. The `NOSPACE` alarm that a node reports for a full store
/// clears automatically.
pub(crate) async fn alarm(call: Call, request: pb::AlarmRequest) -> Result<pb::AlarmResponse> {
    let member_id = request.member_id;
    let respond = |alarms| pb::AlarmResponse { header: Some(call.shared.current_header()), alarms };
    let is_on = match request.action() {
        AlarmAction::Get => {
            call.authorize(Verb::Status)?;
            call.catch_up_all().await?;
            let mut found = alarms(&call);
            found.retain(|alarm| {
                (request.alarm() == pb::AlarmType::None || alarm.alarm == request.alarm)
                    && (member_id == 0 || alarm.member_id == member_id)
            });
            return Ok(respond(found));
        }
        AlarmAction::Activate => true,
        AlarmAction::Deactivate => false,
    };
    let kind = match request.alarm() {
        pb::AlarmType::Nospace => AlarmKind::NoSpace,
        pb::AlarmType::Corrupt => AlarmKind::Corrupt,
        pb::AlarmType::None => return call.catch_up_all().await.map(|()| respond(Vec::new())),
    };
    let alarm = Alarm { member: member_id, kind };
    call.catch_up_all().await?;
    let was_on = alarms(&call).contains(&describe(&alarm));
    call.change_users(MetadataOp::SetAlarm { alarm, is_on }).await?;
    if was_on && !is_on && kind == AlarmKind::NoSpace {
        call.shared.space_alarm.disarm(call.service());
    }
    let touched = (is_on || was_on).then_some(describe(&alarm));
    Ok(respond(touched.into_iter().collect()))
}

/// Returns the alarms raised by clients, plus `NOSPACE` for the member that is out of space.
pub(crate) fn alarms(call: &Call) -> Vec<pb::AlarmMember> {
    let raised = call.service().metadata();
    let raised = raised.iter().flat_map(|metadata| &metadata.alarms).map(describe);
    let full = call.shared.space_alarm.member(call.service()).map(|id| call.shared.member_id(id));
    let full = full.map(|member| describe(&Alarm { member, kind: AlarmKind::NoSpace }));
    raised.chain(full).collect()
}

fn describe(alarm: &Alarm) -> pb::AlarmMember {
    let kind = match alarm.kind {
        AlarmKind::NoSpace => pb::AlarmType::Nospace,
        AlarmKind::Corrupt => pb::AlarmType::Corrupt,
    };
    pb::AlarmMember { member_id: alarm.member, alarm: kind.into() }
}

/// Formats an alarm as etcd does.
fn text(alarm: &pb::AlarmMember) -> String {
    let kind = alarm.alarm().as_str_name();
    match alarm.member_id {
        0 => format!("alarm:{kind} "),
        member => format!("memberID:{member} alarm:{kind} "),
    }
}

/// Frees this node's disk space of compacted revisions, which it otherwise does only when that is
/// cheap or necessary. Other requests are served in the meantime.
pub(crate) async fn defragment(
    call: Call,
    _: pb::DefragmentRequest,
) -> Result<pb::DefragmentResponse> {
    call.authorize(Verb::Manage)?;
    call.try_catch_up().await;
    // A snapshot transfer would keep the replaced files on the disk.
    let transfers = &call.service().snapshots.transfers;
    if !transfers.is_closed() {
        tracing::info!("the defragmentation is waiting for snapshot transfers to finish");
        transfers.closed().await;
    }
    call.service().defragment().await.map_err(errors::of_write)?;
    Ok(pb::DefragmentResponse { header: None })
}

/// Transfers leadership and waits until the transferee is the leader.
pub(crate) async fn move_leader(
    call: Call,
    request: pb::MoveLeaderRequest,
) -> Result<pb::MoveLeaderResponse> {
    call.confirm_auth().await?;
    call.authorize(Verb::Manage)?;
    let service = call.service();
    if service.position().leader != Some(service.node_id()) {
        return Err(errors::NOT_LEADER.into());
    }
    let members = service.members();
    let to = members.iter().find(|to| call.shared.member_id(to.id) == request.target_id);
    let to = to.filter(|to| to.kind == MemberKind::Voter).ok_or(errors::BAD_TRANSFEREE)?.id;
    let manage = || async {
        match manage_members(service, &call.caller, Manage::Transfer { to }).await {
            // Like etcd, wait for a voter that cannot lead yet, such as one that is restarting.
            Err(Refusal::Invalid { .. }) => Err(Refusal::BUSY),
            result => result,
        }
    };
    retry_until(call.deadline, manage).await.map_err(|refusal| match refusal {
        Refusal::Busy { .. } => errors::transfer_timed_out(),
        refusal => errors::of_read(refusal),
    })?;
    while service.position().leader != Some(to) {
        if Instant::now() >= call.deadline {
            return Err(errors::transfer_timed_out());
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(pb::MoveLeaderResponse { header: None })
}

/// Never starts a downgrade, because there is no older etcd version to downgrade to.
pub(crate) async fn downgrade(
    call: Call,
    request: pb::DowngradeRequest,
) -> Result<pb::DowngradeResponse> {
    call.authorize(Verb::Manage)?;
    match request.action() {
        DowngradeAction::Cancel => {
            let header = Some(call.header().await?);
            Ok(pb::DowngradeResponse { header, version: minor(CLUSTER_VERSION).to_owned() })
        }
        DowngradeAction::Validate | DowngradeAction::Enable if is_version(&request.version) => {
            Err(errors::DOWNGRADE_TARGET.into())
        }
        DowngradeAction::Validate | DowngradeAction::Enable => Err(errors::DOWNGRADE_FORMAT.into()),
    }
}

/// Strips the patch number from a version.
fn minor(version: &str) -> &str {
    version.rsplit_once('.').map_or(version, |(minor, _)| minor)
}

/// Whether `text` is a version such as `3.5` or `3.5.0`.
fn is_version(text: &str) -> bool {
    let parts: Vec<_> = text.split('.').collect();
    [2, 3].contains(&parts.len()) && parts.iter().all(|part| part.parse::<u32>().is_ok())
}

/// Hashes all keys at a revision. The hash is equal on all members, but differs from etcd's.
pub(crate) async fn hash_kv(call: Call, request: pb::HashKvRequest) -> Result<pb::HashKvResponse> {
    let view = read_view(&call).await?;
    let at = revision(&view, request.revision)?;
    let compacted = match view.reader.oldest() {
        oldest if oldest == Revision::default() => -1,
        oldest => oldest.0 as i64,
    };
    let header = Some(call.shared.header(view.at));
    let hash = hash_at(&call, view, at).await?;
    Ok(pb::HashKvResponse { header, hash, compact_revision: compacted, hash_revision: at.0 as i64 })
}

/// Hashes all keys at the latest revision.
pub(crate) async fn hash(call: Call, _: pb::HashRequest) -> Result<pb::HashResponse> {
    let view = read_view(&call).await?;
    let at = view.at;
    let header = Some(call.shared.header(view.at));
    Ok(pb::HashResponse { header, hash: hash_at(&call, view, at).await? })
}

async fn read_view(call: &Call) -> Result<ReadView> {
    call.try_catch_up().await;
    call.read_now(&[Access::all(Verb::Monitor), Access::all(Verb::Read)])
}

/// Computes the hash by a full scan of the store on a blocking thread.
async fn hash_at(call: &Call, view: ReadView, at: Revision) -> Result<u32> {
    let work = move || {
        let mut hasher = Hasher::new();
        for row in view.reader.scan(Range::ALL, at) {
            let numbers = [row.revision.0, row.create_revision.0, row.version, row.lease];
            for number in numbers.into_iter().chain([row.key.len() as u64, row.value.len() as u64])
            {
                hasher.update(&number.to_le_bytes());
            }
            hasher.update(row.key);
            hasher.update(&row.value.read()?);
        }
        // Clients interpret a hash of 0 as missing.
        Ok(hasher.finalize().max(1))
    };
    call.service().limits.slow_work.run(WorkClass::FullScan, work).await.ok_or(errors::STOPPED)?
}

/// Streams an etcd snapshot file in chunks.
pub(crate) async fn snapshot(
    call: Call,
    mut requests: Requests<pb::SnapshotRequest>,
    responses: Responses<pb::SnapshotResponse>,
) -> Result<()> {
    requests.only().await?;
    let mut attempt = call.caller.attempt(Action::snapshot());
    let sent = send_snapshot(call, responses, &mut attempt).await;
    errors::audit(&mut attempt, sent.as_ref().err());
    sent
}

async fn send_snapshot(
    call: Call,
    responses: Responses<pb::SnapshotResponse>,
    attempt: &mut Attempt,
) -> Result<()> {
    let authorized = call.caller.authorize(&[Access::all(Verb::Snapshot)]);
    authorized.map_err(errors::of_snapshot)?;
    let pool = &call.service().limits.slow_work;
    let permit = pool.try_acquire(WorkClass::Transfer).ok_or(errors::TOO_MANY_REQUESTS)?;
    // The export sorts the keys of the oldest revision, which may have been deleted since.
    let keys = call.service().stats().retained_keys;
    let bytes = Snapshot::memory_bytes(keys, call.service().status().leases);
    let mut reservation = Reservation::default();
    // A backup is never rejected for its size.
    let bytes = bytes.min(call.service().limits.working.bytes_max());
    large_responses::reserve(&call, &mut reservation, bytes).await?;
    let transfer = call.service().snapshots.transfers.subscribe();
    let (view, leases, metadata) = state_to_save(&call).await?;
    let label = Some(call.service().backup_label());
    let version = match call.service().mode {
        Mode::EtcdFlags => CLUSTER_VERSION,
        Mode::Native => PORTABLE_VERSION,
    };
    let is_displaced = call.service().is_displaced();
    let read = move || {
        let whole = Snapshot::backup(view.reader, view.at, leases, metadata, label, Some(version));
        whole.map(|it| if is_displaced { it.without_history() } else { it })
    };
    let snapshot = pool.run(WorkClass::FullScan, read).await.ok_or(errors::STOPPED)?;
    let snapshot = snapshot.map_err(|error| Status::unavailable(error.to_string()))?;
    errors::audit(attempt, None);
    let runtime = Handle::current();
    let (sending, mut chunks) = mpsc::channel(1);
    let service = Arc::clone(&call.shared.service);
    let sent = permit.spawn(move || {
        let _guards = (reservation, transfer);
        let mut left = snapshot.bytes();
        snapshot.chunks(|chunk| {
            left -= chunk.len() as u64;
            let version = version.to_owned();
            let blob = Bytes::from(chunk);
            let response =
                pb::SnapshotResponse { header: None, remaining_bytes: left, blob, version };
            let queued = send_while_reading(&service, &sending, response, true);
            runtime.block_on(queued).map_err(|_| io::ErrorKind::TimedOut.into())
        })
    });
    // Relay chunks through this task, because the gRPC deadline is checked only when it is polled.
    while let Some(chunk) = chunks.recv().await {
        responses.send(chunk).await;
    }
    let Err(error) = sent.await.ok_or(errors::STOPPED)? else { return Ok(()) };
    let unreadable = error.downcast::<Unreadable>().map_err(|_| errors::RESPONSE_INTERRUPTED)?;
    let lost = call.service().describe_lost_values(Reader::verify_files).await;
    Err(lost.map_or_else(|| unreadable.into(), Status::unavailable))
}

/// The state with all acknowledged writes or, without a quorum, this member's own state.
async fn state_to_save(call: &Call) -> Result<(ReadView, Vec<LeaseInfo>, Arc<ClusterMetadata>)> {
    let (service, accesses) = (call.service(), [Access::all(Verb::Snapshot)]);
    if has_quorum(call).await? {
        let view = call.read_view(&accesses, false).await?;
        let metadata = Arc::clone(&view.metadata);
        return Ok((view, lease::all(call).await?, metadata));
    }
    // A member that is still joining may have no data at all.
    let is_own_vote = |it: &MemberInfo| it.id == service.node_id() && it.kind == MemberKind::Voter;
    if !service.has_caught_up() && !service.members().iter().any(is_own_vote) {
        return Err(errors::NO_LEADER.into());
    }
    let view = call.read_view(&accesses, true).await?;
    let leases = service.local_leases().await.map_err(errors::of_read)?;
    tracing::warn!(
        "sending a snapshot at revision {} without a quorum: it may be stale, and lack writes \
         that other members have acknowledged",
        view.at
    );
    let metadata = Arc::clone(&view.metadata);
    Ok((view, leases, metadata))
}

/// Waits until this member has either caught up or lost its leader.
async fn has_quorum(call: &Call) -> Result<bool> {
    while Instant::now() < call.deadline {
        if call.catches_up_within(ELECTION_GRACE).await {
            return Ok(true);
        }
        if call.service().position().leader.is_none() {
            return Ok(false);
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(errors::TIMED_OUT.into())
}

/// Followers learn the commit index later than in etcd, so `Status` first catches up. Monitoring
/// with a timeout of one second must still get a response from a member without a quorum.
const STATUS_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a snapshot waits for an election before it settles for a state that may be stale.
const ELECTION_GRACE: Duration = Duration::from_secs(3);
/// The highest storage version that every etcd since 3.4 can open. etcd 3.7 has the same schema.
const PORTABLE_VERSION: &str = "3.6.0";
/// How often to check whether a leadership transfer has completed.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_has_two_or_three_numbers() {
        for text in ["3.5", "3.5.0", "10.0"] {
            assert!(is_version(text), "{text}");
        }
        for text in ["", "3", "3.", "3.5.0.1", "3.x", "3.x.5", "nonsense"] {
            assert!(!is_version(text), "{text}");
        }
        assert_eq!(minor("3.6.0"), "3.6");
    }
}
