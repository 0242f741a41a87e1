//! Compares a member's data with the members that run etcd, as etcd's own corruption check does.
//!
//! This covers the revisions that an earlier standby lacks, because etcd reports its hash even
//! without a quorum. A member applies no write while it hashes, so only one is asked at a time.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::survey::{name_of, peer_urls};
use crate::migration::{EtcdFiles, EtcdMember, Imported, KeyHash};
use crate::proto::command::Revision;
use crate::server::{EtcdUrl, Settings};
use crate::startup::etcd_peer_port::fetch;
use crate::task;

/// The members whose etcd responds within `limit`, each with a working peer URL.
pub(crate) async fn running_members(
    files: &EtcdFiles,
    settings: &Settings,
    limit: Duration,
) -> Vec<(EtcdMember, EtcdUrl)> {
    let (state, mut probes) = (&files.state, Vec::new());
    let is_wanted =
        |it: &&EtcdMember| state.has_peers() && (files.is_live() || it.id != state.member_id);
    for member in state.members_at(state.last_index).iter().filter(is_wanted) {
        probes.extend(peer_urls(member).into_iter().map(|url| async move {
            let response = timeout(limit, fetch(&url, settings, "/members", String::new())).await;
            (response.ok()??.cluster_id == Some(state.cluster_id)).then(|| (member.clone(), url))
        }));
    }
    let mut running: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
    running.dedup_by_key(|(member, _)| member.id);
    running
}

/// Fails if one of the `running` members has other data, and otherwise returns the warnings.
pub(crate) async fn compare(
    files: &Arc<EtcdFiles>,
    settings: &Settings,
    imported: &Imported,
    running: &[(EtcdMember, EtcdUrl)],
) -> Result<Vec<String>, String> {
    let (state, latest) = (&files.state, imported.database_revision);
    let (own, others): (Vec<_>, Vec<_>) = running.iter().partition(|it| it.0.id == state.member_id);
    if others.is_empty() {
        return Ok(Vec::new());
    }
    let own_hash = async |revision: u64| {
        if files.is_live() {
            return Some(request(&own.first()?.1, settings, revision).await?.1);
        }
        let (files, keys) = (Arc::clone(files), imported.store.reader());
        task::spawn_blocking(move || files.key_hash(&keys, Revision(revision)).ok()?).await.ok()?
    };
    let (mut at_latest, mut different, mut warnings) = (None, Vec::new(), Vec::new());
    for (member, url) in others {
        let hashes = match request_up_to(url, settings, latest).await {
            Some((revision, theirs)) if revision == latest => {
                if at_latest.is_none() {
                    at_latest = own_hash(latest).await;
                }
                at_latest.zip(Some(theirs))
            }
            Some((revision, theirs)) => own_hash(revision).await.zip(Some(theirs)),
            None => None,
        };
        match hashes.filter(|(ours, theirs)| ours.compact_revision == theirs.compact_revision) {
            Some((ours, theirs)) if ours.hash == theirs.hash => {}
            Some(_) => different.push(name_of(member)),
            None => warnings.push(format!("{} reported no comparable hash", name_of(member))),
        }
    }
    if different.is_empty() {
        return Ok(warnings);
    }
    Err(format!(
        "the data of {} differs from that of {}. Run etcd on all members, find the corrupt one \
         with `etcdctl endpoint hashkv --cluster`, and replace it with `etcdctl member remove` and \
         `etcdctl member add`",
        settings.name,
        different.join(" and ")
    ))
}

/// A member's hash at `revision`, or at its latest revision if that is lower.
async fn request_up_to(
    url: &EtcdUrl,
    settings: &Settings,
    revision: u64,
) -> Option<(u64, KeyHash)> {
    let attempts = async {
        if let Some(found) = request(url, settings, revision).await {
            return Some(found);
        }
        match request(url, settings, 0).await? {
            (latest, _) if latest > revision => request(url, settings, revision).await,
            found => Some(found),
        }
    };
    timeout(HASH_TIMEOUT, attempts).await.ok()?
}

/// A member's hash and its revision. Revision 0 selects the latest.
async fn request(url: &EtcdUrl, settings: &Settings, revision: u64) -> Option<(u64, KeyHash)> {
    let response =
        fetch(url, settings, "/members/hashkv", json!({"revision": revision}).to_string());
    let body = timeout(HASH_TIMEOUT, response).await.ok()??.body;
    let body: Value = serde_json::from_slice(&body).ok()?;
    let latest = body["header"]["revision"].as_u64()?;
    Some((if revision == 0 { latest } else { revision }, serde_json::from_value(body).ok()?))
}

/// etcd reads its whole database for a hash.
const HASH_TIMEOUT: Duration = Duration::from_secs(20);
