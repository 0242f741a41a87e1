//! The requests of each row of the table, in the form that each port takes.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use harness::Cluster;
use harness::rpc::{Connection, find_method};
use harness::web::send_head;
use prost_reflect::DynamicMessage;

use super::rule::PREFIXES;
use crate::etcd_api::confinement::{DENIED, call, http, run_as, tls};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Port {
    Native,
    /// The status page, with a UI token.
    Http,
    Grpc,
    Json,
    /// The native protocol through the etcd port.
    Upgraded,
}

impl Port {
    pub(super) fn is_etcd(self) -> bool {
        matches!(self, Port::Grpc | Port::Json | Port::Upgraded)
    }
}

/// A request, in which `P/` stands for the prefix and `P0` for its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Probe {
    /// How the request's row of the table starts.
    pub(super) row: &'static str,
    pub(super) prefix: &'static str,
    command: &'static str,
    /// The etcd method, its JSON path and its request.
    etcd: &'static str,
    /// The endpoint of the status page.
    page: &'static str,
}

/// The fields of each [`Probe`], except for its prefix.
const PROBES: &str = "
Read the members | member list | Cluster/MemberList cluster/member/list linearizable: true |
Read and watch | get P/key | KV/Range kv/range key: 'P/key' | key
Read and watch | scan --prefix P/ --local | KV/Range kv/range key: 'P/' range_end: 'P0' | keys
Read and watch | history P/key | Watch/Watch watch 1 create_request: {key: 'P/key'} |
Write keys | put P/key value | KV/Put kv/put key: 'P/key' |
Write keys | del P/none | KV/Txn kv/txn success: {request_delete_range: {key: 'P/none'}} |
Grant leases | lease grant 1h | Lease/LeaseGrant lease/grant TTL: 3600 |
Read statistics | top --once --interval 100ms | Maintenance/HashKV maintenance/hashkv | settings
Compact | compact 1 | KV/Compact kv/compaction revision: 1 |
Take backups | snapshot save probe.snap | Maintenance/Snapshot maintenance/snapshot 1 |
Take backups | audit | Auth/UserList auth/user/list | audit
Take backups | client list | Auth/RoleList auth/role/list | clients
Administer | client reset nobody | Auth/RoleDelete auth/role/delete role: 'nobody' |
";

/// The errors of requests that are allowed, but have nothing to do.
const HARMLESS: [&str; 3] = ["compacted", "role name not found", "not found: "];
/// How etcd denies an administrative request to a certificate that has no user.
const NO_USER: &str = "user name not found";

impl Probe {
    pub(super) fn all() -> impl Iterator<Item = Probe> {
        PROBES.trim().lines().flat_map(|line| {
            let mut fields = line.split('|').map(str::trim);
            let [row, command, etcd, page] = [(); 4].map(|()| fields.next().unwrap());
            let prefixes = if command.contains("P/") { &PREFIXES[..] } else { &[""] };
            prefixes.iter().map(move |prefix| Probe { row, prefix, command, etcd, page })
        })
    }

    fn fill(&self, text: &str) -> String {
        text.replace("P/", self.prefix).replace("P0", &self.prefix.replace('/', "0"))
    }
}

/// Whether a request was allowed. Any error other than a denial must be a harmless one.
fn is_allowed(has_succeeded: bool, response: &str) -> bool {
    let is_denied = response.contains(DENIED) || response.contains(NO_USER);
    let is_harmless = HARMLESS.iter().any(|text| response.contains(text));
    assert!(has_succeeded || is_denied || is_harmless, "{response}");
    !is_denied
}

fn native_ports(cluster: &Cluster, node: usize, etcd: SocketAddr) -> [(Port, String); 2] {
    [(Port::Native, cluster.endpoint(node)), (Port::Upgraded, format!("https://{etcd}"))]
}

/// Sends each request as the client `name` to each port of a node, and returns which are allowed.
pub(super) async fn run(
    cluster: &Cluster,
    node: usize,
    etcd: SocketAddr,
    name: &str,
) -> BTreeMap<(Port, Probe), bool> {
    let mut grpc = Connection::from_stream(tls(cluster, etcd, name, "h2").await).await;
    let ui = run_as(cluster, name, &format!("ui --endpoints {}", cluster.endpoint(node)));
    // A confined administrator gets no UI token.
    assert!(ui.status.success() || name == "admin", "{ui:?}");
    let link = String::from_utf8(ui.stdout).unwrap();
    let page = link.trim().trim_start_matches("http://").split_once("/#token=");

    let mut results = BTreeMap::new();
    for probe in Probe::all() {
        for (port, endpoint) in native_ports(cluster, node, etcd) {
            let line = format!("{} --endpoints {endpoint}", probe.fill(probe.command));
            let output = run_as(cluster, name, &line);
            let errors = format!("{line}: {}", String::from_utf8_lossy(&output.stderr));
            results.insert((port, probe), is_allowed(output.status.success(), &errors));
            let _ = fs::remove_file(cluster.path("probe.snap"));
        }

        let mut words = probe.etcd.splitn(3, ' ');
        let [method, path, request] = [(); 3].map(|()| words.next().unwrap_or_default());
        let request = if request == "1" { "1 ".to_owned() } else { probe.fill(request) };
        let response = call(&mut grpc, method, &request).await;
        results.insert((Port::Grpc, probe), is_allowed(!response.starts_with("error"), &response));

        let (input, text) =
            (find_method(method).unwrap().input(), request.trim_start_matches("1 "));
        let body = serde_json::to_string(&DynamicMessage::parse_text_format(input, text).unwrap());
        let line = format!("POST /v3/{path}");
        let response = http(cluster, etcd, name, &line, "", &body.unwrap()).await;
        let has_succeeded = response.starts_with("HTTP/1.1 200");
        results.insert((Port::Json, probe), is_allowed(has_succeeded, &response));

        if let Some((address, token)) = page
            && !probe.page.is_empty()
        {
            let key = BASE64_URL_SAFE_NO_PAD.encode(probe.fill("P/key"));
            let head = format!(
                "GET /api/v1/{}?prefix={key}&key={key} HTTP/1.1\r\nhost: {address}\r\n\
                 authorization: Bearer {token}\r\n",
                probe.page
            );
            let response = send_head(address.parse().unwrap(), &head).unwrap();
            assert!([200, 403].contains(&response.code), "{probe:?}: {response:?}");
            results.insert((Port::Http, probe), response.code == 200);
        }
    }
    results
}

/// Whether all ports of a node reject the certificate of the client `name`.
pub(super) async fn is_rejected(
    cluster: &Cluster,
    node: usize,
    etcd: SocketAddr,
    name: &str,
) -> bool {
    let connects = |(_, endpoint): &(Port, String)| {
        let line = format!("member list --timeout 2s --endpoints {endpoint}");
        run_as(cluster, name, &line).status.success()
    };
    let response = http(cluster, etcd, name, "POST /v3/cluster/member/list", "", "{}").await;
    !response.starts_with("HTTP/1.1 200") && !native_ports(cluster, node, etcd).iter().any(connects)
}
