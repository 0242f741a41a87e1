//! etcd's security advisories and authorization bugs, each on the native and the etcd port.
//!
//! These are covered elsewhere:
//!
//! | Advisory | Test |
//! |---|---|
//! | CVE-2018-16886, the gateway's identity | `matrix` sends every method through the gateway |
//! | CVE-2023-32082, the keys of a lease | `matrix` |
//! | CVE-2026-33413, calls without authorization | `matrix`, and `permissions` without a user |
//! | DNS rebinding | `browsers`, and `http_auth` in `tests/long` |
//! | CVE-2020-15136, CVE-2020-15114, the gateway's peers | There is no proxy. `member_identity` in `tests/long` covers peers |
//! | GHSA-6vch-q96h-7gc3 on the native port | `floods` in `tests/long` |
//! | GHSA-3wh4-j44w-pg92 with a revocation list | `external` |
//! | etcd's PR 22147, the size of a peer's messages | `peer_limits` |
//! | etcd's issue 8256, authentication after a restart | `permissions` |

use std::fs;
use std::path::Path;

use harness::rng::Rng;
use harness::rpc::{Connection, text};
use harness::web::free_address;
use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, until};
use quicraft::client::{Client, Error, key};
use quicraft::disk::ReadDisk;
use quicraft::proto::client::{ChangeKinds, Consistency, Get, Watch};
use quicraft::proto::command::Op;
use quicraft::proto::frame::FrameKind;
use quicraft::proto::range::{End, KeyRange};
use quicraft::proto::txn::{Compare, NewLease, NewValue, Operand, Relation, Select, Step, Txn};
use quicraft::wal::{self, Item, RecordContent};
use serde_json::{Value as Json, json};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::matrix::ranges;
use super::{DENIED, Fixture, Mode, SECRET, call, fails, run_as, succeeds, tls};

/// A random transaction in the form of both ports.
#[derive(Default)]
struct RandomTxn {
    steps: Vec<Step<'static>>,
    has_outside: bool,
}

impl RandomTxn {
    fn key(&mut self, rng: &mut Rng) -> &'static str {
        let is_outside = rng.below(12) == 0;
        self.has_outside |= is_outside;
        if is_outside { "out/secret" } else { "in/a" }
    }

    /// Appends a nested transaction, and returns it as the text of a `TxnRequest`.
    fn add(&mut self, rng: &mut Rng, depth: u64) -> String {
        let compared = self.key(rng);
        let mut text = format!("compare: {{key: \"{compared}\"}} ");
        let at = self.steps.len();
        self.steps.push(Step::Select(Select::all(KeyRange::ALL)));
        let [then, otherwise] = ["success", "failure"].map(|branch| {
            let start = self.steps.len();
            for _ in 0..rng.below(3) {
                let request = if depth > 0 && rng.below(2) == 0 {
                    format!("request_txn: {{{}}}", self.add(rng, depth - 1))
                } else {
                    let key = self.key(rng);
                    let keys = KeyRange::key(key.as_bytes());
                    let (step, name) = match rng.below(2) {
                        0 => (Step::Select(Select::all(keys)), "request_range"),
                        _ => (Step::Delete { keys, previous: false }, "request_delete_range"),
                    };
                    self.steps.push(step);
                    format!("{name}: {{key: \"{key}\"}}")
                };
                text.push_str(&format!("{branch}: {{{request}}} "));
            }
            (self.steps.len() - start) as u32
        });
        let keys = KeyRange::key(compared.as_bytes());
        let compare = Compare { keys, relation: Relation::Equal, operand: Operand::Version(0) };
        self.steps[at] = Step::If { compares: vec![compare], then, otherwise };
        text
    }
}

/// CVE-2026-33343, and etcd's PR 22139 on limits.
#[tokio::test]
async fn nested_transactions_are_authorized_and_limited_like_flat_ones() {
    let fixture = Fixture::start(Mode::Token).await;
    let (native, mut grpc) = (fixture.native().await, fixture.grpc("app").await);
    let mut rng = Rng::new(1);
    let mut denials = 0;
    for _ in 0..60 {
        let mut txn = RandomTxn::default();
        let request = txn.add(&mut rng, 3);
        let op = Op::Transact(Txn { steps: txn.steps });
        let reply = native.write(FrameKind::Transact, op).await;
        assert_eq!((reply.is_denied(), reply.is_refused()), (txn.has_outside, txn.has_outside));
        let response = call(&mut grpc, "KV/Txn", &request).await;
        assert_eq!(response.contains(DENIED), txn.has_outside, "{request}: {response}");
        denials += u32::from(txn.has_outside);
    }
    assert!((5..55).contains(&denials), "{denials}");

    let mut steps = vec![Step::If { compares: Vec::new(), then: 200, otherwise: 0 }];
    steps.resize(201, Step::Select(Select::all(KeyRange::key(b"in/a"))));
    let reply = native.write(FrameKind::Transact, Op::Transact(Txn { steps })).await;
    assert!(reply.invalid().contains("limited to"));
    let nested = "success: {request_range: {key: \"in/a\"}} ".repeat(200);
    let response =
        call(&mut grpc, "KV/Txn", &format!("success: {{request_txn: {{{nested}}}}}")).await;
    assert!(response.contains("too many operations"), "{response}");
}

/// CVE-2026-44283, GHSA-xg4h-6gfc-h4m8 and etcd's issue 22065.
#[tokio::test]
async fn a_permission_reveals_nothing_beyond_its_keys_and_its_type() {
    let mut fixture = Fixture::start(Mode::EtcdUser).await;
    fixture.grant("WRITE key: \"out/secret\"").await;
    let (native, mut grpc) = (fixture.native().await, fixture.grpc("app").await);
    let key = b"out/secret";
    let put = |previous| Step::Put {
        key,
        value: NewValue::Set(SECRET.as_bytes()),
        lease: NewLease::None,
        previous,
    };
    let keys = KeyRange::key(key);
    let compare = Compare { keys, relation: Relation::Less, operand: Operand::Value(b"t") };
    for (step, request, is_denied) in [
        (put(false), "success: {request_put: {key: KEY value: \"secret\"}}", false),
        (put(true), "success: {request_put: {key: KEY prev_kv: true}}", true),
        (
            Step::Delete { keys, previous: true },
            "success: {request_delete_range: {key: KEY prev_kv: true}}",
            true,
        ),
        (Step::If { compares: vec![compare], then: 0, otherwise: 0 }, "compare: {key: KEY}", true),
    ] {
        let op = Op::Transact(Txn { steps: vec![step] });
        assert_eq!(native.write(FrameKind::Transact, op).await.is_denied(), is_denied, "{request}");
        let response = call(&mut grpc, "KV/Txn", &request.replace("KEY", "\"out/secret\"")).await;
        assert_eq!(response.contains(DENIED), is_denied, "{request}: {response}");
    }

    // A response to one client is never served to another.
    assert!(fixture.admin("KV/Range", "key: \"out/secret\"").await.contains(SECRET));
    assert!(call(&mut grpc, "KV/Range", "key: \"out/secret\"").await.contains(DENIED));
    assert_eq!(succeeds(&fixture.cluster, "client", "get out/secret"), SECRET);
    let get = Get { key, consistency: Consistency::Local, revision: None };
    assert!(native.send(FrameKind::Get, &get).await.is_denied());

    let octal = |bytes: &[u8]| bytes.iter().map(|it| format!("\\{it:03o}")).collect::<String>();
    for (keys, reads, _) in ranges() {
        let watch = Watch { keys, from: Some(1), previous: false, kinds: ChangeKinds::All };
        assert_eq!(native.send(FrameKind::Watch, &watch).await.is_denied(), !reads, "{keys:?}");
        let end = match keys.to {
            End::One => &b""[..],
            End::Before(end) => end,
            End::Open => &b"\0"[..],
        };
        let range = format!("key: \"{}\" range_end: \"{}\"", octal(keys.from), octal(end));
        let response =
            call(&mut grpc, "Watch/Watch", &format!("1 create_request: {{{range}}}")).await;
        assert_eq!(response.contains(DENIED), !reads, "{keys:?}: {response}");
    }
}

async fn connect(fixture: &Fixture) -> Client {
    let builder = Client::builder().endpoints([fixture.cluster.endpoint(0)]);
    let builder = builder.certs(fixture.cluster.path("app"), "app");
    builder.timeout(WAIT_TIMEOUT).connect().await.unwrap()
}

/// etcd's issues 16112, 11121 and 13976, and GHSA-3wh4-j44w-pg92.
#[tokio::test]
async fn open_connections_follow_permission_changes_and_revocations() {
    let mut fixture = Fixture::start(Mode::Token).await;
    let (client, mut grpc) = (connect(&fixture).await, fixture.grpc("app").await);
    let mut watch = client.watch(key("shared/a")).start().await.unwrap();
    let request = "create_request: {key: \"shared/a\"}";
    let mut stream = grpc.open_stream("Watch/Watch", request).await.unwrap();
    assert!(text(&stream.next().await.unwrap().unwrap()).contains("created:true"));

    // A change to other keys interrupts nothing.
    succeeds(&fixture.cluster, "client", "client grant app --prefix more/");
    client.put("more/a", "v").await.unwrap();
    assert!(call(&mut grpc, "KV/Put", "key: \"more/a\"").await.starts_with("PutResponse"));
    fixture.admin("KV/Put", "key: \"shared/a\" value: \"visible\"").await;
    watch.next().await.unwrap();
    assert!(text(&stream.next().await.unwrap().unwrap()).contains("visible"));

    // Even an idle watch ends.
    succeeds(&fixture.cluster, "client", "client deny app --prefix shared/");
    let ended = timeout(WAIT_TIMEOUT, watch.next()).await.unwrap();
    assert!(matches!(ended, Err(Error::Denied { .. })), "{ended:?}");
    let ended = text(&timeout(WAIT_TIMEOUT, stream.next()).await.unwrap().unwrap().unwrap());
    assert!(ended.contains("canceled:true") && ended.contains(DENIED), "{ended}");

    succeeds(&fixture.cluster, "client", "cert revoke app");
    assert!(!run_as(&fixture.cluster, "app", "get in/a").status.success());
    until("the end of the etcd connection", async || {
        grpc.call("KV/Range", "key: \"in/a\"").await.err().map(drop)
    })
    .await;
}

/// etcd's issues 11651, 14571 and 14355, and GHSA-6vch-q96h-7gc3.
#[tokio::test]
async fn permissions_apply_from_the_first_request_after_a_restart() {
    let mut fixture = Fixture::start(Mode::Token).await;
    for has_snapshot in [false, true] {
        if has_snapshot {
            succeeds(&fixture.cluster, "client", "snapshot save backup.snap");
        }
        fixture.cluster.kill9(0);
        fixture.cluster.spawn(0);
        let mut grpc = fixture.grpc("app").await;
        let response = call(&mut grpc, "KV/Range", "key: \"out/secret\" serializable: true").await;
        assert!(response.contains(DENIED), "{response}");
        let get = Get { key: b"out/secret", consistency: Consistency::Local, revision: None };
        assert!(fixture.native().await.send(FrameKind::Get, &get).await.is_denied());
        assert_eq!(succeeds(&fixture.cluster, "app", "get in/a"), "visible");
    }
    let mut idle = Vec::new();
    for _ in 0..200 {
        idle.push(TcpStream::connect(fixture.etcd).await.unwrap());
    }
    let mut grpc = fixture.grpc("app").await;
    assert!(call(&mut grpc, "KV/Range", "key: \"in/a\"").await.contains("visible"));
}

/// etcd's issue 14571. The second node gets the restored state in a snapshot from the first.
#[tokio::test]
async fn permissions_survive_a_restore_and_a_snapshot_transfer() {
    for mode in [Mode::Token, Mode::EtcdUser] {
        let Fixture { cluster: mut old, .. } = Fixture::start(mode).await;
        succeeds(&old, "client", "snapshot save backup.snap");
        old.kill9(0);
        let mut new = Cluster::builder().size(2).mode(Bootstrap::Tokens).allocate();
        std::os::unix::fs::symlink(old.path("app"), new.path("app")).unwrap();
        for i in 0..2 {
            let mut flags = if i == 0 {
                vec![
                    "--new".to_owned(),
                    format!("--restore={}", old.path("backup.snap").display()),
                    format!("--ca-from={}", old.path("certs").display()),
                ]
            } else {
                [new.token().await, vec!["--certs=certs-n2".to_owned()]].concat()
            };
            let etcd = free_address();
            let settings = format!("etcd_listen = \"{etcd}\"\nsegment = \"4MiB\"");
            flags.extend(new.first_start_flags(i, &settings));
            new.spawn_with(i, &flags.iter().map(String::as_str).collect::<Vec<_>>());

            // The first request is sent as soon as the port accepts connections.
            let mut grpc = Connection::from_stream(tls(&new, etcd, "app", "h2").await).await;
            let request = "key: \"out/secret\" serializable: true";
            assert!(!call(&mut grpc, "KV/Range", request).await.contains(SECRET), "{mode:?}");
            new.until_voters(i + 1).await;
            assert!(call(&mut grpc, "KV/Range", "key: \"in/a\"").await.contains("visible"));
            assert!(call(&mut grpc, "KV/Range", request).await.contains(DENIED), "{mode:?}");
            let local = format!("--local --endpoints {}", new.endpoint(i));
            fails(&new, "app", &format!("get out/secret {local}"), DENIED);
            assert_eq!(succeeds(&new, "app", &format!("get in/a {local}")), "visible");
        }
    }
}

/// CVE-2020-15115. As in etcd, a password has no minimum length, but a guessed password does not
/// extend a certificate's role or prefixes. The native port accepts no passwords.
#[tokio::test]
async fn a_guessed_password_grants_no_more_than_the_certificate() {
    let mut fixture = Fixture::start(Mode::TokenAsRoot).await;
    fixture.admin("Auth/UserChangePassword", "name: \"root\" password: \"1\"").await;
    let mut grpc = fixture.grpc("app").await;
    for (password, expected) in [("0", "authentication failed"), ("1", "token")] {
        let login = format!("name: \"root\" password: \"{password}\"");
        let response = call(&mut grpc, "Auth/Authenticate", &login).await;
        assert!(response.contains(expected), "{response}");
    }
    for (method, request) in [("KV/Range", "key: \"out/secret\""), ("Auth/AuthDisable", "")] {
        assert!(call(&mut grpc, method, request).await.contains(DENIED), "{method}");
    }
    let guess = json!({"client": "app", "action": "login", "target": "root", "result": "denied"});
    fixture.cluster.until_audited(guess).await;
}

/// Appends the contents of all files below `path`, and the WAL entries, which are masked on disk.
fn read_all(path: &Path, text: &mut String) {
    let Ok(entries) = fs::read_dir(path) else {
        return text.push_str(&String::from_utf8_lossy(&fs::read(path).unwrap_or_default()));
    };
    entries.for_each(|entry| read_all(&entry.unwrap().path(), text));
    let dumped = wal::dump(&ReadDisk::default(), path, &mut |item| {
        if let Item::Record { content: RecordContent::Entry { body, .. }, .. } = item {
            text.push_str(&String::from_utf8_lossy(&body));
        }
    });
    dumped.unwrap();
}

/// GHSA-528j-9r78-wffx, CVE-2021-28235 and GHSA-vjg6-93fv-qv64.
#[tokio::test]
async fn logs_name_the_effective_identity_and_no_file_contains_a_credential() {
    let mut fixture = Fixture::start(Mode::Token).await;
    succeeds(&fixture.cluster, "client", "log-level n1 trace");
    fixture.enable_auth().await;
    let mut grpc = fixture.grpc("app").await;
    call(&mut grpc, "Auth/Authenticate", "name: \"root\" password: \"root-password\"").await;
    assert!(call(&mut grpc, "KV/Put", "key: \"by-etcd\"").await.contains(DENIED));
    fails(&fixture.cluster, "app", "put by-native v", DENIED);
    let link = succeeds(&fixture.cluster, "app", "ui");
    let pass = succeeds(&fixture.cluster, "client", "token client other --prefix o/ -o json");
    let pass: Json = serde_json::from_str(&pass).unwrap();
    until("both denials in the audit log", async || {
        let records = succeeds(&fixture.cluster, "client", "audit --client app -o json");
        let has_user = |line: &str| line.contains("by-etcd") && line.contains("root");
        (records.lines().any(has_user) && records.contains("by-native")).then_some(())
    })
    .await;
    let ui_token = link.trim().split_once("#token=").unwrap().1;
    let tokens = [grpc.token.as_deref().unwrap(), ui_token, pass["token"].as_str().unwrap()];
    fixture.cluster.kill9(0);
    let mut files = String::new();
    read_all(&fixture.cluster.path(""), &mut files);
    assert!(files.contains("in.secret\x06secret"), "the search must include the WAL entries");
    for credential in tokens.into_iter().chain(["root-password"]) {
        assert!(!files.contains(credential), "{credential}");
    }
}
