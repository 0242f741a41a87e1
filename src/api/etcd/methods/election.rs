//! The `Election` service: one client at a time is the leader, and others can observe its value.

use tonic::{Code, Status};

use super::queue::{QueueEntry, entries, lease_or_new, next_events, subscribe, write_if};
use super::{Call, Requests, Responses, Result, keys, large_responses};
use crate::api::etcd::messages::mvccpb::KeyValue;
use crate::api::etcd::messages::v3electionpb as pb;
use crate::auth::{Access, Verb};
use crate::proto::client::ChangeKinds;
use crate::proto::command::Revision;
use crate::proto::lease::LeaseId;
use crate::proto::queue::Queue;
use crate::proto::range::KeyRange;
use crate::proto::txn::{NewLease, NewValue, Step};

/// Waits until the client wins the election.
pub(crate) async fn campaign(
    call: Call,
    request: pb::CampaignRequest,
) -> Result<pb::CampaignResponse> {
    let pb::CampaignRequest { name, lease, value } = request;
    loop {
        let mut entry = QueueEntry::enqueue(&call, &name, lease, Some(&value)).await?;
        let key = entry.key.clone();
        let rev = entry.created.0 as i64;
        let lease_of_key = entry.lease;
        let leader = pb::LeaderKey { name: name.clone(), key, rev, lease: lease_of_key };
        match entry.wait_until_first().await? {
            Some(at) => {
                let header = Some(call.shared.header(at));
                return Ok(pb::CampaignResponse { header, leader: Some(leader) });
            }
            // The candidate's key was deleted, but the client supplied no lease: campaign again.
            None if lease == 0 => {}
            None => return Err(failed("election: session expired")),
        }
    }
}

/// Updates the value that the election's leader publishes.
pub(crate) async fn proclaim(
    call: Call,
    request: pb::ProclaimRequest,
) -> Result<pb::ProclaimResponse> {
    let leader = request.leader.ok_or_else(leader_missing)?;
    let at = write_value(&call, &leader, &request.value).await?;
    Ok(pb::ProclaimResponse { header: Some(call.shared.header(at)) })
}

/// Gives up leadership of an election, if the client still holds it.
pub(crate) async fn resign(call: Call, request: pb::ResignRequest) -> Result<pb::ResignResponse> {
    let pb::LeaderKey { key, rev, .. } = request.leader.ok_or_else(leader_missing)?;
    keys::check(&key)?;
    let delete = Step::Delete { keys: KeyRange::key(&key), previous: false };
    let (_, _, at) = write_if(&call, &key, Revision(rev as u64), delete).await?;
    Ok(pb::ResignResponse { header: Some(call.shared.header(at)) })
}

/// Returns the current leader of an election.
pub(crate) async fn leader(call: Call, request: pb::LeaderRequest) -> Result<pb::LeaderResponse> {
    let (kv, at) = find(&call, &Queue::of(&request.name)).await?;
    let kv = Some(kv.ok_or_else(|| failed("election: no leader"))?);
    Ok(pb::LeaderResponse { header: Some(call.shared.header(at)), kv })
}

/// Streams the current leader of an election, and every later leader and value.
pub(crate) async fn observe(
    mut call: Call,
    mut requests: Requests<pb::LeaderRequest>,
    responses: Responses<pb::LeaderResponse>,
) -> Result<()> {
    let queue = Queue::of(&requests.only().await?.name);
    loop {
        responses.wait_until_consumed().await;
        call.refresh_auth()?;
        let (leader, at) = find(&call.with_new_deadline(), &queue).await?;
        let Some(leader) = leader else {
            let keys = queue.keys();
            let mut puts = subscribe(&call, keys, at.next(), ChangeKinds::Puts).await?;
            next_events(&mut call, &mut puts).await?;
            continue;
        };
        let keys = KeyRange::key(&leader.key);
        let mut changes = subscribe(&call, keys, at.next(), ChangeKinds::All).await?;
        let mut values = vec![leader.clone()];
        let mut is_leader = true;
        loop {
            for kv in values.drain(..) {
                let header = Some(call.shared.header(Revision(kv.mod_revision as u64).max(at)));
                responses.send(pb::LeaderResponse { header, kv: Some(kv) }).await;
            }
            if !is_leader {
                break;
            }
            responses.wait_until_consumed().await;
            let events = next_events(&mut call, &mut changes).await?;
            values.extend(events.into_iter().filter_map(|event| event.kv));
            // Only a deleted key has version 0. Later events belong to a different leader.
            if let Some(end) = values.iter().position(|kv| kv.version == 0) {
                values.truncate(end);
                is_leader = false;
            }
        }
    }
}

/// Returns the first entry of an election queue, and the revision at which it was read.
async fn find(call: &Call, queue: &Queue) -> Result<(Option<KeyValue>, Revision)> {
    let view = call.read_view(&[Access::range(Verb::Read, queue.keys())], false).await?;
    let all = entries(queue, &view.reader, view.at);
    let first = all.min_by_key(|entry| entry.create_revision);
    let bytes = first.map_or(0, |entry| entry.value.len());
    large_responses::wait_for_space(call, bytes, false).await?;
    Ok((first.as_ref().map(keys::row).transpose()?, view.at))
}

/// Writes the value of a leader or candidate, provided that its key still exists.
async fn write_value(call: &Call, leader: &pb::LeaderKey, value: &[u8]) -> Result<Revision> {
    keys::check(&leader.key)?;
    let lease = lease_or_new(call, leader.lease).await?;
    let put = Step::Put {
        key: &leader.key,
        value: NewValue::Set(value),
        lease: NewLease::Attach(LeaseId(lease as u64)),
        previous: false,
    };
    match write_if(call, &leader.key, Revision(leader.rev as u64), put).await? {
        (true, _, at) => Ok(at),
        (false, ..) => Err(failed("election: not leader")),
    }
}

fn leader_missing() -> Status {
    failed("\"leader\" field must be provided")
}

fn failed(text: &str) -> Status {
    Status::new(Code::Unknown, text)
}
