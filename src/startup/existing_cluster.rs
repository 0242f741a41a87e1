//! Keeps a new initial member of `quicraft etcd` from bootstrapping a second cluster.
//!
//! A majority of the initial members suffices to bootstrap, so members on empty volumes could
//! otherwise replace a cluster that still exists. As in etcd, an unreachable member is ignored.

use std::time::Duration;

use futures_util::future::join_all;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::error::{Error, Result};
use crate::datadir::MemberFile;
use crate::pki::{Credentials, Identity};
use crate::proto::PROBE_ALPN;
use crate::proto::peer::{StartRequest, StartResponse};
use crate::server::{EtcdUrl, Settings, StartClient};
use crate::{text, tls};

/// Fails if another initial member in `file` belongs to a cluster that this member must not
/// replace. `is_restored`: the member has an etcd directory that has never run.
pub(super) async fn check(file: &MemberFile, settings: &Settings, is_restored: bool) -> Result {
    let MemberFile { cluster, name, secret, members, .. } = file;
    if members.len() < 2 {
        return Ok(());
    }
    let (request, advice) = if is_restored {
        (StartRequest::Restore, RESTORED_ADVICE)
    } else {
        let (cluster, name, members) = (cluster.clone(), name.clone(), members.clone());
        (StartRequest::Bootstrap { cluster, name, members }, EMPTY_ADVICE)
    };
    let hosts = settings.etcd_member.as_ref().map_or(&[][..], |member| &member.hosts);
    let own = Credentials::self_signed(Identity::node(cluster, name), hosts, secret.as_bytes())?;
    let client = StartClient::with_credentials(settings, &own)?;
    let others = members.iter().filter(|member| member.name != *name);
    let urls = others.flat_map(|member| member.peer_address.split(','));
    let queries = urls.map(|url| query(&client, &request, url, settings));
    let Some(why) = join_all(queries).await.into_iter().flatten().next() else { return Ok(()) };
    Err(Error::Refused(format!(
        "the cluster has already been bootstrapped: {why}. {advice}. To replace this member, run \
         `etcdctl member remove` and `etcdctl member add`, and start it with an empty data \
         directory and --initial-cluster-state=existing, with etcd if the cluster still runs etcd"
    )))
}

/// The reason why the member at `url` rules out a bootstrap, if it does.
async fn query(
    client: &StartClient,
    request: &StartRequest,
    url: &str,
    settings: &Settings,
) -> Option<String> {
    let parsed = EtcdUrl::parse_flag(url).ok()?;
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
        if matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(&parsed.address)).await, Ok(Ok(_)))
        {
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
    let tcp = TcpStream::connect(&url.address).await.ok()?;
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

const EMPTY_ADVICE: &str = "This member has no data: check --data-dir, and that its volume is \
                            mounted. To create a new cluster, stop all members first";
const RESTORED_ADVICE: &str = "This member's data has never been part of that cluster. To restore \
                               a backup, stop all members first";
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const HEADER_BYTES_MAX: u64 = 8 << 10;
