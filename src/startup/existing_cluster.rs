//! Keeps a new initial member of `quicraft etcd` from bootstrapping a second cluster.
//!
//! A majority of the initial members suffices to bootstrap, so members on empty volumes could
//! otherwise replace a cluster that still exists. A member that cannot be dialed is ignored here,
//! and stops the node later with its hello (`Admission::has_lost_data`).

use std::time::Duration;

use futures_util::future::join_all;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::error::{Error, Result};
use crate::datadir::{EtcdDir, MemberFile};
use crate::pki::{Credentials, Identity};
use crate::proto::PROBE_ALPN;
use crate::proto::peer::{StartRequest, StartResponse};
use crate::quic::{connect_tcp, lookup};
use crate::server::{EtcdUrl, Settings, StartClient};
use crate::{text, tls};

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
    let advice = format!(
        "This member has no data: check --data-dir, and that its volume is mounted. If a \
         majority has lost its data, start a surviving member with --force-new-cluster. To create \
         an empty cluster, stop all members first, and delete {}",
        dir.refusal_file().display()
    );
    Err(refusal(&why, &advice))
}

/// Fails if a member whose etcd directory has never run would replace a running cluster.
pub(super) async fn check_restored(file: &MemberFile, settings: &Settings) -> Result {
    let why = query_all(file, settings, &StartRequest::Restore).await?;
    why.map_or(Ok(()), |why| Err(refusal(&why, RESTORED_ADVICE)))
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

fn refusal(why: &str, advice: &str) -> Error {
    Error::Refused(format!(
        "the cluster has already been bootstrapped: {why}. {advice}. To replace this member, run \
         `etcdctl member remove` and `etcdctl member add`, and start it with an empty data \
         directory and --initial-cluster-state=existing, with etcd if the cluster still runs etcd"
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
    let response = async {
        tokio::select! {
            Some(()) = probe_etcd(&parsed, settings) => Some("runs etcd".to_owned()),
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

/// Succeeds if etcd serves this peer URL.
async fn probe_etcd(url: &EtcdUrl, settings: &Settings) -> Option<()> {
    let tcp = connect_tcp(&url.address).await.ok()?;
    if !url.is_https() {
        return request_members(tcp, url).await;
    }
    let files = settings.etcd_member.as_ref()?.peer_files.as_ref();
    let ca = files.and_then(|files| files.server.ca.as_deref());
    let own = files.map(|files| files.client.as_ref().unwrap_or(&files.server));
    let own = own.and_then(|own| own.cert.as_deref().zip(own.key.as_deref()));
    let mut config = tls::etcd_client(ca, own, ca.is_none()).ok()?;
    config.alpn_protocols = vec![b"http/1.1".to_vec(), PROBE_ALPN.to_vec()];
    let config = std::sync::Arc::new(config);
    let name = ServerName::try_from(url.host().to_owned()).ok()?;
    request_members(TlsConnector::from(config).connect(name, tcp).await.ok()?, url).await
}

/// Succeeds if the response has etcd's cluster ID header, which a proxy's error page lacks.
async fn request_members(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    url: &EtcdUrl,
) -> Option<()> {
    let host = &url.address;
    let request = format!("GET /members HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    stream.flush().await.ok()?;
    let mut lines = BufReader::new(stream.take(HEADER_BYTES_MAX)).lines();
    loop {
        let line = lines.next_line().await.ok()?.filter(|line| !line.is_empty())?;
        if line.to_ascii_lowercase().starts_with("x-etcd-cluster-id:") {
            return Some(());
        }
    }
}

const RESTORED_ADVICE: &str = "This member's data has never been part of that cluster. To restore \
                               a backup, stop all members first";
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const HEADER_BYTES_MAX: u64 = 8 << 10;
