//! Holds the number of times in sequence that each etcd method waits for a quorum. A wait costs one
//! round trip between members at the leader, and two at a follower.

use std::collections::BTreeMap;

use harness::drop_in::DropIn;
use harness::rpc::{Connection, DESCRIPTORS};
use harness::{until, web};
use serde_json::json;

/// The waits at the leader and at a follower, the method, the request, and part of the response.
/// `<…>` is repeated [`ITEMS`] times, with a number in place of `#`. `$rev` and `$ID` are those
/// fields of the last `Campaign` and `MemberAdd` responses, and `$leader` is the leader's ID.
const CALLS: &str = r#"
1 1 KV/Put key: "k"
1 1 KV/Put key: "k" prev_kv: true
1 1 KV/Range key: "k"
0 0 KV/Range key: "k" serializable: true
1 1 KV/RangeStream key: "k"
1 1 KV/Txn <success { request_put { key: "k#" } } >
1 1 KV/Txn <success { request_range { key: "k#" } } >
1 1 KV/DeleteRange key: "k" range_end: "l"
1 1 Watch/Watch 51 <create_request { key: "k#" }; >create_request { key: "k" } => watch_id:50
0 0 Watch/Watch 1 create_request { key: "k" start_revision: 9999 }
1 1 Lease/LeaseGrant ID: 1 TTL: 600
1 1 Lease/LeaseGrant ID: 2 TTL: 600
1 1 Lease/LeaseKeepAlive <ID: 9#; >ID: 1 => TTL:600
1 1 Lease/LeaseTimeToLive ID: 1
2 2 Lease/LeaseTimeToLive ID: 1 keys: true
2 2 Lease/LeaseLeases
1 1 Lock/Lock name: "l" lease: 1
1 1 Lock/Unlock key: "l/1"
1 1 Election/Campaign name: "e" lease: 1
1 1 Election/Proclaim leader { key: "e/1" rev: $rev lease: 1 }
1 1 Election/Leader name: "e"
1 1 Election/Observe 1 name: "e"
1 1 Election/Resign leader { key: "e/1" rev: $rev }
1 2 KV/Compact revision: $rev
1 1 Maintenance/Status
1 1 Maintenance/Alarm
1 1 Maintenance/Hash
1 1 Maintenance/HashKV
3 3 Maintenance/Snapshot 1
1 1 Maintenance/Defragment
1 1 Maintenance/Downgrade action: CANCEL
0 0 Cluster/MemberList
1 1 Cluster/MemberList linearizable: true
3 3 Cluster/MemberAdd peerURLs: "$url" isLearner: true
3 3 Cluster/MemberUpdate ID: $ID peerURLs: "$url"
1 1 Cluster/MemberPromote ID: $ID => in sync with leader
2 2 Cluster/MemberRemove ID: $ID
0 0 Health/Check
0 0 Health/List
0 0 Health/Watch 1
1 2 Auth/UserAdd name: "root" password: "p"
2 3 Auth/UserGrantRole user: "root" role: "root"
1 2 Auth/UserAdd name: "app" password: "old"
1 2 Auth/UserChangePassword name: "app" password: "p"
1 2 Auth/RoleAdd name: "app"
1 2 Auth/RoleGrantPermission name: "app" perm { permType: READWRITE key: "k" range_end: "m" }
1 2 Auth/UserGrantRole user: "app" role: "app"
1 1 Auth/UserGet name: "app"
1 1 Auth/UserList
1 1 Auth/RoleGet role: "app"
1 1 Auth/RoleList
1 2 Auth/AuthEnable
1 1 Auth/AuthStatus
2 3 Auth/Authenticate name: "app" password: "p"
1 1 Auth/Authenticate name: "app" password: "p"
1 1 KV/Txn <success { request_put { key: "k#" lease: 1 } } >
1 1 KV/Put key: "k" lease: 2
1 1 Lock/Lock name: "l" lease: 1
1 1 Lease/LeaseKeepAlive <ID: 1; >ID: 2
3 3 Lease/LeaseLeases
1 1 Lease/LeaseRevoke ID: 1
2 3 Auth/Authenticate name: "root" password: "p"
1 1 Lease/LeaseRevoke ID: 2
1 2 Auth/AuthDisable
1 2 Auth/UserRevokeRole name: "app" role: "app"
1 2 Auth/RoleRevokePermission role: "app" key: "k" range_end: "m"
1 2 Auth/RoleDelete role: "app"
1 2 Auth/UserDelete name: "app"
1 2 Auth/UserDelete name: "root"
1 0 Maintenance/MoveLeader targetID: $leader => eader
"#;
const ITEMS: usize = 50;
/// The first writes open sessions, and a write is retried if it meets an internal write. Both only
/// add waits, so a call that has waited too often is measured again, in up to this many passes.
const PASSES: usize = 4;

#[test]
fn every_method_is_counted() {
    for service in DESCRIPTORS.services() {
        for method in service.methods() {
            let name = format!("{}/{}", service.name(), method.name());
            assert!(CALLS.split_whitespace().any(|word| word == name), "{name}");
        }
    }
}

#[tokio::test]
async fn each_method_waits_for_a_quorum_a_fixed_number_of_times() {
    let mut members = DropIn::cluster::<2>();
    for member in &mut members {
        member.flags = FLAGS.split(' ').map(str::to_owned).collect();
        member.start(harness::binary());
    }
    for member in &members {
        member.put("k", "v").await;
    }
    let status = members[0].call("maintenance/status", json!({})).await;
    if status["leader"] != status["header"]["member_id"] {
        members.reverse();
    }
    for (column, member) in members.iter().enumerate() {
        let mut client = Client {
            connection: Connection::open(member.client).await,
            variables: [("$leader", status["leader"].as_str().unwrap().to_owned())].into(),
        };
        let mut calls: Vec<_> =
            CALLS.trim().lines().map(|line| Call::parse(line, column)).collect();
        for _ in 0..PASSES {
            if calls.iter().any(Call::needs_measurement) {
                run_pass(member, &mut client, &mut calls).await;
            }
        }
        calls.retain(|call| call.fewest_waits != Some(call.expected_waits));
        assert!(calls.is_empty(), "at the {}: {calls:#?}", ["leader", "follower"][column]);
    }
}

/// The election timeout is long, so that a stalled test machine causes no election.
const FLAGS: &str = "--bcrypt-cost=4 --strict-reconfig-check=false --election-timeout=5000";

/// A line of [`CALLS`], and its measurements at one member.
#[derive(Debug)]
struct Call {
    line: &'static str,
    expected_waits: u64,
    fewest_waits: Option<u64>,
}

impl Call {
    fn parse(line: &'static str, column: usize) -> Call {
        let expected_waits = line.split(' ').nth(column).unwrap().parse().unwrap();
        Call { line, expected_waits, fewest_waits: None }
    }

    fn needs_measurement(&self) -> bool {
        self.fewest_waits.is_none_or(|waits| waits > self.expected_waits)
    }
}

/// Makes all calls, because each depends on the preceding ones. Reading the metrics is slow, so
/// only the calls that need it are measured.
async fn run_pass(member: &DropIn, client: &mut Client, calls: &mut [Call]) {
    client.connection.token = None;
    let mut counter = None;
    for call in calls {
        if !call.needs_measurement() {
            client.call(call.line).await;
            counter = None;
            continue;
        }

        let before = match counter {
            Some(count) => count,
            None => quorum_waits(member).await,
        };
        client.call(call.line).await;
        let after = quorum_waits(member).await;
        counter = Some(after);

        let waits = after - before;
        call.fewest_waits = Some(call.fewest_waits.map_or(waits, |fewest| fewest.min(waits)));
    }
}

struct Client {
    connection: Connection,
    variables: BTreeMap<&'static str, String>,
}

impl Client {
    /// Makes the call in a line of [`CALLS`], and checks its response.
    async fn call(&mut self, line: &str) {
        let (call, wanted) = line.split_once(" => ").unzip();
        let words: Vec<_> = call.unwrap_or(line).splitn(4, ' ').collect();
        if line.contains("$url") {
            self.variables.insert("$url", format!("http://{}", web::free_address()));
        }
        let request = expand(words.get(3).unwrap_or(&""));
        let request =
            self.variables.iter().fold(request, |text, (name, it)| text.replace(name, it));
        let response = self.connection.call(words[2], &request).await.unwrap();
        let is_expected = wanted.map_or(!response.contains("error "), |it| response.contains(it));
        assert!(is_expected, "{line}: {response}");
        self.variables.extend(match words[2] {
            "Election/Campaign" => Some(("$rev", number_after("rev:", &response))),
            "Cluster/MemberAdd" => Some(("$ID", number_after("ID:", &response))),
            _ => None,
        });
    }
}

fn expand(request: &str) -> String {
    let [before, item, after] = request.split(['<', '>']).collect::<Vec<_>>()[..] else {
        return request.to_owned();
    };
    let items: String = (0..ITEMS).map(|i| item.replace('#', &i.to_string())).collect();
    format!("{before}{items}{after}")
}

async fn quorum_waits(member: &DropIn) -> u64 {
    let page =
        async || web::get(member.client, "/metrics/quicraft").filter(|page| page.code == 200);
    let page = until("the metrics", page).await;
    number_after("\nquicraft_etcd_quorum_waits_total ", &page.body).parse().unwrap()
}

fn number_after(label: &str, text: &str) -> String {
    text.split_once(label).unwrap().1.chars().take_while(char::is_ascii_digit).collect()
}
