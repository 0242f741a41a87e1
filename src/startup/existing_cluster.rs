//! Keeps a new initial member of `quicraft etcd` from bootstrapping a second cluster.
//!
//! A majority of the initial members suffices to bootstrap, so members on empty volumes could
//! otherwise replace a cluster that still exists. A member that cannot be dialed is ignored here,
//! and stops the node later with its hello (`Admission::has_lost_data`).

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::error::{Error, Result};
use super::etcd_peer_port::{self, Response};
use crate::datadir::{EtcdDir, MemberFile};
use crate::pki::{Credentials, Identity};
use crate::proto::peer::{StartRequest, StartResponse};
use crate::quic::{connect_tcp, lookup};
use crate::server::{EtcdUrl, Settings, StartClient};
use crate::text;

/// Fails if a member without data must not bootstrap. The refusal is stored in `dir`, because the
/// peer that caused it may be down at the next start.
pub(super) async fn check_empty(file: &MemberFile, settings: &Settings, dir: &EtcdDir) -> Result {
    let (cluster, name, members) = (file.cluster.clone(), file.name.clone(), file.members.clone());
    let request = StartRequest::Bootstrap { cluster, name, members };
    let why = match query_all(file, settings, &request).await? {
        Some(why) => dir.mark_refused(&file.cluster).map(|()| why)?,
        None if dir.is_refused(&file.cluster)? => "a peer reported it at an earlier start".into(),
        None => return Ok(()),
    };
    let name = &file.name;
    let advice = format!(
        "{name} has no data: check --data-dir, and that its volume is mounted. If the other \
         members have just been restored, restore {name} from the same backup. If a majority has \
         lost its data, start a surviving member with --force-new-cluster. To create an empty \
         cluster, stop all members first, and delete {}",
        dir.refusal_file().display()
    );
    Err(refusal(name, &why, &advice))
}

/// Fails if a member whose etcd directory has never run would replace a running cluster.
pub(super) async fn check_restored(file: &MemberFile, settings: &Settings) -> Result {
    let why = query_all(file, settings, &StartRequest::Restore).await?;
    let name = &file.name;
    let advice = format!(
        "The data of {name} has never been part of that cluster. To restore a backup, stop all \
         members first"
    );
    why.map_or(Ok(()), |why| Err(refusal(name, &why, &advice)))
}

/// The reason why another initial member in `file` rules out a bootstrap, if one does.
async fn query_all(
    file: &MemberFile,
    settings: &Settings,
    request: &StartRequest,
) -> Result<Option<String>> {
    let MemberFile { cluster, name, secret, members, .. } = file;
    if members.len() < 2 {
        return Ok(None);
    }
    let hosts = settings.etcd_member.as_ref().map_or(&[][..], |member| &member.hosts);
    let own = Credentials::self_signed(Identity::node(cluster, name), hosts, secret.as_bytes())?;
    let client = StartClient::with_credentials(settings, &own)?;
    let others = members.iter().filter(|member| member.name != *name);
    let urls = others.flat_map(|member| member.peer_address.split(','));
    let queries = urls.map(|url| query(&client, request, url, settings));
    Ok(join_all(queries).await.into_iter().flatten().next())
}

fn refusal(name: &str, why: &str, advice: &str) -> Error {
    Error::Refused(format!(
        "the cluster has already been bootstrapped: {why}. {advice}. Otherwise, if the other \
         members have a quorum, replace {name}: run `etcdctl member remove` and `etcdctl member \
         add`, and start {name} with an empty data directory and --initial-cluster-state=existing, \
         with etcd if the cluster still runs etcd"
    ))
}

/// The reason why the member at `url` rules out a bootstrap, if it does.
async fn query(
    client: &StartClient,
    request: &StartRequest,
    url: &str,
    settings: &Settings,
) -> Option<String> {
    let parsed = EtcdUrl::parse_flag(url).ok()?;
    // A slow name server must not make a running member look unreachable.
    let _ = timeout(LOOKUP_TIMEOUT, lookup(&parsed.address)).await;
    let send = client.send_until_connected(request, url);
    let members = etcd_peer_port::fetch(&parsed, settings, "/members", String::new());
    let response = async {
        tokio::select! {
            // Only etcd reports a cluster ID on its peer port.
            Some(Response { cluster_id: Some(_), .. }) = members => Some("runs etcd".to_owned()),
            Ok(response) = send => match response {
                StartResponse::Rejected(why) => Some(text::sanitize_line(&why)),
                _ => None,
            },
            else => None,
        }
    };
    // A machine that is down must not delay the start for long, but a busy member gets more time.
    let deadline = async {
        sleep(CONNECT_TIMEOUT).await;
        if matches!(timeout(CONNECT_TIMEOUT, connect_tcp(&parsed.address)).await, Ok(Ok(_))) {
            sleep(RESPONSE_TIMEOUT).await;
        }
    };
    tokio::select! {
        biased;
        why = response => Some(format!("the member at {url} {}", why?)),
        () = deadline => None,
    }
}

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
