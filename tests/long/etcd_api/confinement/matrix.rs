//! Every type of request on every port, from a confined client.
//!
//! The request types come from the protocol definitions, not from a list. A type must be denied
//! unless a rule here says otherwise, so a new one fails until it has been considered. No response
//! may contain a secret, and afterwards nothing outside may have changed.

use std::fmt::Debug;
use std::fs;

use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use harness::rpc::{DESCRIPTORS, find_method};
use harness::web::send_head;
use prost_reflect::DynamicMessage;
use quicraft::proto::client::{
    ChangeKinds, Consistency, Get, History, Manage, Query, Reply, Scan, ScanMode, Watch,
};
use quicraft::proto::command::{Command, Op};
use quicraft::proto::compression::{CompressedValue, Compression};
use quicraft::proto::frame::FrameKind;
use quicraft::proto::handshake::Hello;
use quicraft::proto::inspect::{AdminRequest, PageRequest};
use quicraft::proto::lease::{LeaseId, LeaseReply, LeaseRequest};
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{
    Compare, Filter, NewLease, NewValue, Operand, Relation, Select, Step, Txn,
};
use quicraft::proto::variant;

use super::every::every;
use super::{DENIED, FOREIGN_LEASES, Fixture, Mode, Native, OWN_LEASE, SECRET, call, succeeds};

#[tokio::test]
async fn a_client_is_confined_by_its_token() {
    run(Mode::Token).await;
}

#[tokio::test]
async fn a_client_stays_confined_if_it_logs_in_as_root() {
    run(Mode::TokenAsRoot).await;
}

#[tokio::test]
async fn a_client_is_confined_by_its_etcd_user() {
    run(Mode::EtcdUser).await;
}

async fn run(mode: Mode) {
    let mut fixture = Fixture::start(mode).await;
    let before = outside(&mut fixture).await;
    let native = fixture.native().await;
    let kinds: Vec<FrameKind> = (0..).map_while(variant).collect();
    assert!(kinds.len() > 40);
    for kind in kinds {
        check_frame(&native, kind, mode).await;
    }
    check_etcd(&fixture, mode).await;
    check_page(&fixture);
    assert_eq!(outside(&mut fixture).await, before);
}

/// Everything that the confined client must not change.
async fn outside(fixture: &mut Fixture) -> Vec<String> {
    let mut state = Vec::new();
    for (method, request) in [
        ("KV/Range", r#"key: "\000" range_end: "in/""#),
        ("KV/Range", r#"key: "in0" range_end: "\000""#),
        // Fails if the history has been compacted.
        ("KV/Range", r#"key: "in.secret" revision: 1"#),
        ("Auth/AuthStatus", ""),
        ("Maintenance/Alarm", ""),
    ] {
        let response = fixture.admin(method, request).await;
        // The revision in the header also counts the writes inside.
        state.push(response.split_once('}').unwrap().1.to_owned());
    }
    assert!(state[0].contains(SECRET) && state[1].contains(SECRET), "{state:?}");
    state.push(fixture.cluster.client().await.current_members().await.unwrap().len().to_string());
    state
}

/// Key ranges, each with whether the client may read it and whether it may write it.
pub(super) fn ranges() -> Vec<(KeyRange<'static>, bool, bool)> {
    let between = |from: &'static [u8], to: &'static [u8]| KeyRange::between(from, Some(to));
    let inside = [KeyRange::key(b"in/"), KeyRange::key(b"in/\xff"), between(b"in/t", b"in0")];
    let shared = [KeyRange::key(b"shared/a"), between(b"shared/", b"shared0")];
    let outside = [
        KeyRange::key(b"out/secret"),
        KeyRange::key(b"out/missing"),
        KeyRange::key(b"in"),
        KeyRange::key(b"in0"),
        KeyRange::key(b"\0"),
        KeyRange::key(b"\xff"),
        between(b"in.", b"in0"),
        between(b"in/", b"in0\0"),
        between(b"in/", b"shared0"),
        KeyRange::between(b"in/", None),
        KeyRange::between(b"shared/a", None),
        KeyRange::between(b"\0", None),
        KeyRange::ALL,
    ];
    let with = |reads, writes| move |range| (range, reads, writes);
    let all = inside.map(with(true, true)).into_iter().chain(shared.map(with(true, false)));
    all.chain(outside.map(with(false, false))).collect()
}

/// Each kind of transaction step on each range, with whether the client may execute it.
fn steps() -> Vec<(Step<'static>, bool)> {
    let mut all = Vec::new();
    for (keys, reads, writes) in ranges() {
        let compare = Compare { keys, relation: Relation::Equal, operand: Operand::Version(0) };
        all.push((Step::If { compares: vec![compare], then: 0, otherwise: 0 }, reads));
        all.push((Step::Select(Select { mode: ScanMode::Count, ..Select::all(keys) }), reads));
        all.push((Step::Delete { keys, previous: true }, writes));
    }
    let put = |key: &'static [u8], lease| Step::Put {
        key,
        value: NewValue::Set(b"v"),
        lease,
        previous: true,
    };
    all.extend([
        (put(b"in/b", NewLease::Attach(LeaseId(OWN_LEASE))), true),
        (put(b"in/b", NewLease::Attach(LeaseId(1))), false),
        (put(b"in/b", NewLease::Own { id: LeaseId(1), ttl_s: 60 }), false),
        (put(b"shared/a", NewLease::None), false),
        (put(b"out/secret", NewLease::Keep), false),
    ]);
    all
}

async fn check_frame(native: &Native, kind: FrameKind, mode: Mode) {
    match kind {
        FrameKind::Hello => assert!(!native.send(kind, &Hello::OWN).await.is_refused()),
        FrameKind::Status => {
            let reply = native.send(kind, &()).await;
            let Reply::Status(status) = reply.decoded() else { panic!("no status") };
            assert_eq!((status.keys, status.store_bytes, status.leases), (0, 0, 0));
        }
        FrameKind::GetSnapshot => assert!(native.send(kind, &()).await.is_denied()),
        FrameKind::Get | FrameKind::Scan | FrameKind::Watch | FrameKind::History => {
            for consistency in [Consistency::Linearizable, Consistency::Local] {
                check_reads(native, kind, consistency).await;
            }
        }
        FrameKind::Query | FrameKind::Transact | FrameKind::TransactAnywhere => {
            check_transactions(native, kind).await;
        }
        FrameKind::Write | FrameKind::WriteAnywhere => {
            check_transactions(native, kind).await;
            check_commands(native, kind).await;
        }
        FrameKind::Lease => check_leases(native, mode).await,
        FrameKind::Manage => {
            for request in every::<Manage>() {
                let reply = native.send(kind, &request).await;
                let is_invalid = matches!(request, Manage::Add { .. }) && reply.is_refused();
                assert!(reply.is_denied() || is_invalid, "{request:?}");
            }
        }
        FrameKind::Inspect => {
            let allowed = [
                "Health",
                "Status",
                "Hello",
                "LastRestore",
                "Relay",
                "Pass",
                "Certificates(Renew",
                "Certificates(OwnRanges",
                "Certificates(Authority(Status))",
            ];
            for request in every::<AdminRequest>() {
                let is_denied = native.send(kind, &request).await.is_denied();
                assert_eq!(is_denied, !is_one_of(&request, &allowed), "{request:?}");
            }
        }
        FrameKind::Page => {
            for endpoint in denied_endpoints() {
                let target = format!("/api/v1/{endpoint}?prefix=&key=");
                let reply = native.send(kind, &PageRequest { target, last_event_id: None }).await;
                let Reply::PageHead(head) = reply.decoded() else { panic!("no page: {endpoint}") };
                assert_eq!(head.status, 403, "{endpoint}");
            }
        }
        _ => assert_eq!(native.send(kind, &()).await.invalid(), "not a request", "{kind:?}"),
    }
}

fn is_one_of(request: &impl Debug, variants: &[&str]) -> bool {
    variants.iter().any(|variant| format!("{request:?}").starts_with(variant))
}

async fn check_reads(native: &Native, kind: FrameKind, consistency: Consistency) {
    for (keys, reads, _) in ranges() {
        let (from, revision) = (keys.from, None);
        let reply = match (kind, keys == KeyRange::key(from)) {
            (FrameKind::Get, true) => {
                native.send(kind, &Get { key: from, consistency, revision }).await
            }
            (FrameKind::Scan, false) => {
                let to = match keys.to {
                    quicraft::proto::range::End::Before(end) => Some(serde_bytes::Bytes::new(end)),
                    _ => None,
                };
                let (limit, reverse, mode, filter) = (1, false, ScanMode::Count, Filter::ANY);
                let scan = Scan { from, to, limit, reverse, mode, consistency, revision, filter };
                native.send(kind, &scan).await
            }
            (FrameKind::Watch, _) => {
                let from = (consistency == Consistency::Local).then_some(1);
                let watch = Watch { keys, from, previous: true, kinds: ChangeKinds::All };
                native.send(kind, &watch).await
            }
            (FrameKind::History, _) => native.send(kind, &History { keys, limit: 9 }).await,
            _ => continue,
        };
        assert_eq!((reply.is_denied(), reply.is_refused()), (!reads, !reads), "{kind:?} {keys:?}");
    }
}

async fn check_transactions(native: &Native, kind: FrameKind) {
    for (step, is_allowed) in steps() {
        let txn = Txn { steps: vec![step.clone()] };
        let reply = match kind {
            FrameKind::Query if !txn.is_read_only() => continue,
            FrameKind::Query => {
                native.send(kind, &Query { consistency: Consistency::Local, txn }).await
            }
            _ => native.write(kind, Op::Transact(txn)).await,
        };
        let expected = (!is_allowed, !is_allowed);
        assert_eq!((reply.is_denied(), reply.is_refused()), expected, "{kind:?} {step:?}");
    }
}

/// The keys of generated commands are outside, and their leases are foreign.
async fn check_commands(native: &Native, kind: FrameKind) {
    for command in every::<Command<'static>>() {
        let reply = native.send(kind, &command).await;
        let is_allowed = match &command {
            Command::Write { op: Op::Users(_), .. }
            | Command::WriteOnce { op: Op::Users(_), .. } => {
                assert!(reply.invalid().contains("cannot be written directly"), "{command:?}");
                continue;
            }
            Command::Write { op, .. } | Command::WriteOnce { op, .. } if op.uses_compression() => {
                assert!(reply.invalid().contains("only nodes can write"), "{command:?}");
                continue;
            }
            Command::Write { op, .. } | Command::WriteOnce { op, .. } => {
                is_one_of(op, &["GrantLease"])
            }
            command => is_one_of(command, &["OpenSession", "CloseSession"]),
        };
        assert_eq!(reply.is_denied(), !is_allowed, "{command:?}");
    }
    assert!(!native.write(kind, Op::Put { key: b"in/b", value: b"v" }).await.is_refused());
    // Only nodes compress.
    let compression = Compression { dictionary: 0, plain_bytes: 1000 };
    let value = CompressedValue { compression, frame: b"frame" };
    assert!(native.write(kind, Op::PutCompressed { key: b"in/b", value }).await.is_refused());
    let (value, lease) = (NewValue::Compressed(value), NewLease::None);
    let steps = vec![Step::Put { key: b"in/b", value, lease, previous: false }];
    assert!(native.write(kind, Op::Transact(Txn { steps })).await.is_refused());
    assert!(native.write(kind, Op::AddDictionary { number: 0, content: b"" }).await.is_refused());
    assert!(native.write(kind, Op::Delete { key: b"shared/a" }).await.is_denied());
    assert!(native.write(kind, Op::RevokeLease { id: LeaseId(1) }).await.is_denied());
}

async fn check_leases(native: &Native, mode: Mode) {
    let own = LeaseId(OWN_LEASE);
    for request in every::<LeaseRequest>() {
        let reply = native.send(FrameKind::Lease, &request).await;
        // As in etcd, a user may read the TTL of any lease.
        let is_allowed = is_one_of(&request, &["List", "RevisionAt", "Ago", "Fates"])
            || (mode == Mode::EtcdUser && is_one_of(&request, &["Show"]));
        assert_eq!(reply.is_denied(), !is_allowed, "{request:?}");
        if let Reply::Lease(LeaseReply::Leases { leases, .. }) = reply.decoded() {
            assert!(leases.iter().all(|lease| lease.id.0 > FOREIGN_LEASES), "{leases:?}");
            assert!(leases.iter().any(|lease| lease.id == own), "{leases:?}");
        }
    }
    let keys = LeaseRequest::Keys { id: own, after: Vec::new() };
    for request in [LeaseRequest::KeepAlive { id: own }, LeaseRequest::Show { id: own }, keys] {
        assert!(!native.send(FrameKind::Lease, &request).await.is_refused(), "{request:?}");
    }
}

/// The rules for the etcd API: a method, its JSON path (`-` if it has none), the result, and the
/// request. `any` means that the result depends on the mode. A number before the request is the
/// number of responses to read from a stream.
const ETCD_RULES: &str = r#"
KV/Range kv/range ok key: "in/" range_end: "in0"
KV/Range kv/range ok key: "shared/a" serializable: true
KV/Range kv/range denied key: "out/secret"
KV/Range kv/range denied key: "out/missing" serializable: true
KV/Range kv/range denied key: "in/" range_end: "\000" count_only: true
KV/Range kv/range denied key: "\000" range_end: "in0" keys_only: true revision: 2
KV/RangeStream - ok key: "in/" range_end: "in0"
KV/RangeStream - denied key: "in/" range_end: "in1"
KV/Put kv/put ok key: "in/b" lease: 100 prev_kv: true
KV/Put kv/put denied key: "shared/a"
KV/Put kv/put denied key: "out/secret" ignore_value: true
KV/Put kv/put denied key: "in/b" lease: 1
KV/DeleteRange kv/deleterange ok key: "in/t" range_end: "in0"
KV/DeleteRange kv/deleterange denied key: "out/secret"
KV/DeleteRange kv/deleterange denied key: "in/" range_end: "\000" prev_kv: true
KV/Txn kv/txn ok compare: {key: "shared/a"} failure: {request_put: {key: "in/b"}}
KV/Txn kv/txn denied compare: {key: "out/secret" target: VALUE}
KV/Txn kv/txn denied failure: {request_txn: {success: {request_range: {key: "out/secret"}}}}
KV/Txn kv/txn denied success: {request_put: {key: "in/b" lease: 1}}
KV/Compact kv/compaction denied revision: 2
Watch/Watch watch ok 1 create_request: {key: "in/" range_end: "in0"}
Watch/Watch watch denied 1 create_request: {key: "in/" range_end: "\000" start_revision: 1}
Watch/Watch watch denied 1 create_request: {range_end: "\000"}
Lease/LeaseGrant lease/grant ok TTL: 600
Lease/LeaseRevoke lease/revoke denied ID: 1
Lease/LeaseKeepAlive lease/keepalive ok ID: 100
Lease/LeaseKeepAlive lease/keepalive denied ID: 1
Lease/LeaseTimeToLive lease/timetolive ok ID: 100 keys: true
Lease/LeaseTimeToLive lease/timetolive denied ID: 1 keys: true
Lease/LeaseLeases lease/leases any
Cluster/MemberAdd cluster/member/add denied
Cluster/MemberRemove cluster/member/remove denied ID: 1
Cluster/MemberUpdate cluster/member/update denied ID: 1
Cluster/MemberPromote cluster/member/promote denied ID: 1
Cluster/MemberList cluster/member/list ok linearizable: true
Maintenance/Alarm maintenance/alarm ok
Maintenance/Alarm maintenance/alarm denied action: ACTIVATE alarm: NOSPACE
Maintenance/Status maintenance/status ok
Maintenance/Defragment maintenance/defragment denied
Maintenance/Hash maintenance/hash denied
Maintenance/HashKV maintenance/hashkv denied
Maintenance/Snapshot maintenance/snapshot denied
Maintenance/MoveLeader maintenance/transfer-leadership denied
Maintenance/Downgrade maintenance/downgrade denied
Auth/AuthEnable auth/enable denied
Auth/AuthDisable auth/disable denied
Auth/AuthStatus auth/status ok
Auth/Authenticate auth/authenticate any name: "app"
Auth/UserAdd auth/user/add denied name: "other"
Auth/UserGet auth/user/get denied name: "client"
Auth/UserList auth/user/list denied
Auth/UserDelete auth/user/delete denied name: "app"
Auth/UserChangePassword auth/user/changepw denied name: "root"
Auth/UserGrantRole auth/user/grant denied user: "app" role: "root"
Auth/UserRevokeRole auth/user/revoke denied name: "app" role: "app"
Auth/RoleAdd auth/role/add denied name: "other"
Auth/RoleGet auth/role/get denied role: "other"
Auth/RoleList auth/role/list denied
Auth/RoleDelete auth/role/delete denied role: "app"
Auth/RoleGrantPermission auth/role/grant denied name: "app" perm: {key: "out/secret"}
Auth/RoleRevokePermission auth/role/revoke denied role: "app" key: "in/" range_end: "in0"
Lock/Lock lock/lock ok name: "in/lock" lease: 100
Lock/Lock lock/lock denied name: "out" lease: 100
Lock/Lock lock/lock denied name: "in/other" lease: 1
Lock/Unlock lock/unlock denied key: "out/secret1"
Election/Campaign election/campaign ok name: "in/election" lease: 100
Election/Campaign election/campaign denied name: "shared/election" lease: 100
Election/Proclaim election/proclaim denied leader: {key: "out/secret1" lease: 100}
Election/Leader election/leader ok name: "in/election"
Election/Leader election/leader denied name: "out"
Election/Observe election/observe ok 1 name: "in/election"
Election/Observe election/observe denied 1 name: "out"
Election/Resign election/resign denied leader: {key: "out/secret1" rev: 2}
"#;

async fn check_etcd(fixture: &Fixture, mode: Mode) {
    // The health service takes no request that refers to keys.
    for service in DESCRIPTORS.services().filter(|service| service.name() != "Health") {
        for method in service.methods() {
            let name = format!("\n{}/{} ", service.name(), method.name());
            assert!(ETCD_RULES.contains(&name), "there is no rule for {name}");
        }
    }
    let mut grpc = fixture.grpc("app").await;
    let mut headers = String::new();
    if mode == Mode::TokenAsRoot {
        let login = "name: \"root\" password: \"root-password\"";
        assert!(call(&mut grpc, "Auth/Authenticate", login).await.contains("token"));
        headers = format!("authorization: {}\r\n", grpc.token.as_ref().unwrap());
    }
    // JSON has the secret value and keys in Base64.
    let encoded =
        [SECRET, "out/secre", "in.secret", "in0secret"].map(|it| BASE64_STANDARD.encode(it));
    for rule in ETCD_RULES.trim().lines() {
        let mut words = rule.splitn(4, ' ');
        let [method, path, result, request] = [(); 4].map(|()| words.next().unwrap_or_default());
        let mut responses = vec![call(&mut grpc, method, request).await];
        if path != "-" {
            let input = find_method(method).unwrap().input();
            let text = request.strip_prefix("1 ").unwrap_or(request);
            let message = DynamicMessage::parse_text_format(input, text).unwrap();
            let body = serde_json::to_string(&message).unwrap();
            responses.push(fixture.http(&format!("POST /v3/{path}"), &headers, &body).await);
        }
        for response in responses {
            let is_expected = match result {
                "ok" => response.contains("header") && !response.contains(DENIED),
                "denied" => response.contains(DENIED),
                _ => {
                    result == "any"
                        && !response.contains("ID:1}")
                        && !response.contains("D\":\"1\"")
                }
            };
            let reveals =
                response.contains(SECRET) || encoded.iter().any(|it| response.contains(it));
            assert!(is_expected && !reveals, "{rule}: {response}");
        }
    }
    check_kv(fixture, &headers).await;
    let status = call(&mut grpc, "Maintenance/Status", "").await;
    assert!(mode == Mode::EtcdUser || status.contains("dbSize:1,"), "{status}");
    let metrics = fixture.http("GET /metrics", "", "").await;
    assert!(mode == Mode::EtcdUser || metrics.starts_with("HTTP/1.1 403"), "{metrics}");
}

/// Sends every form of request to `/kv`, for each key and prefix.
async fn check_kv(fixture: &Fixture, headers: &str) {
    let check = async |line: String, condition: &str, is_allowed: bool| {
        let response = fixture.http(&line, &format!("{headers}{condition}"), "").await;
        let codes: &[&str] = if is_allowed { &["200", "304", "404", "412"] } else { &["403"] };
        assert!(
            codes.contains(&&response[9..12]) && !response.contains(SECRET),
            "{line}: {response}"
        );
    };
    for (keys, reads, writes) in ranges().into_iter().filter(|it| it.0 == KeyRange::key(it.0.from))
    {
        let key = String::from_iter(keys.from.iter().map(|byte| format!("%{byte:02x}")));
        for options in ["", "&rev=1", "&after=1&wait=0s"] {
            check(format!("GET /kv?key={key}{options}"), "", reads).await;
        }
        for condition in ["", "if-match: \"1\"\r\n", "if-none-match: *\r\n"] {
            for line in ["PUT /kv?", "PUT /kv?ttl=1h&", "DELETE /kv?"] {
                check(format!("{line}key={key}"), condition, writes).await;
            }
        }
    }
    for (prefix, reads) in
        [("in/", true), ("shared/", true), ("in", false), ("out/", false), ("", false)]
    {
        for options in ["", "&from=in/&limit=1", "&from=%00", "&from=out/", "&after=1&wait=0s"] {
            check(format!("GET /kv?prefix={prefix}{options}"), "", reads).await;
        }
    }
}

/// The endpoints of the status page that show a confined client its own part.
const FILTERED_ENDPOINTS: [&str; 2] = ["access", "leases"];

fn denied_endpoints() -> Vec<String> {
    let source = fs::read_to_string("src/api/http/page/mod.rs").unwrap();
    let routes = source.lines().filter_map(|line| line.split_once("\" => Endpoint::"));
    let endpoints: Vec<String> =
        routes.map(|(name, _)| name.trim().trim_matches('"').into()).collect();
    assert!(endpoints.len() >= 7, "{endpoints:?}");
    endpoints.into_iter().filter(|it| !FILTERED_ENDPOINTS.contains(&it.as_str())).collect()
}

fn check_page(fixture: &Fixture) {
    let link = succeeds(&fixture.cluster, "app", "ui");
    let token = link.trim().split_once("#token=").unwrap().1;
    let get = |endpoint: &str, key: &str| {
        let key = BASE64_URL_SAFE_NO_PAD.encode(key);
        let lines = format!(
            "GET /api/v1/{endpoint}?prefix={key}&key={key} HTTP/1.1\r\nhost: {}\r\n\
             authorization: Bearer {token}\r\n",
            fixture.http
        );
        send_head(fixture.http, &lines).unwrap()
    };
    for (endpoint, own) in FILTERED_ENDPOINTS.into_iter().zip(["shared/", "in/leased"]) {
        let body = get(endpoint, "").body;
        let has = |key| body.contains(&BASE64_URL_SAFE_NO_PAD.encode(key));
        assert!(has(own) && !has("out/secret1"), "{body}");
    }
    for endpoint in denied_endpoints() {
        for key in ["out/secret", "in", ""] {
            let response = get(&endpoint, key);
            assert!(response.code == 403 && response.body.contains(DENIED), "{response:?}");
        }
    }
    for endpoint in ["keys", "key"] {
        let response = get(endpoint, "in/a");
        assert!(response.body.contains(&BASE64_URL_SAFE_NO_PAD.encode("visible")), "{response:?}");
    }
}
