//! The effect of etcd's individual flags, and what etcd's tools read from a member.
//!
//! Modes: etcd's flags only.

use std::os::unix::net::UnixStream;
use std::time::{Duration, SystemTime};

use jsonwebtoken::{Algorithm, EncodingKey, Header};

use super::*;

const ETCD: &str = "QUICRAFT_SEGMENT=64KiB etcd --data-dir ROOT/data --heartbeat-interval 50
    --election-timeout 300 --listen-peer-urls http://127.0.0.1:{2380}
    --initial-advertise-peer-urls http://127.0.0.1:{2380}
    --listen-client-urls http://127.0.0.1:{2379} --advertise-client-urls http://127.0.0.1:{2379}";

impl Machine {
    async fn run(&mut self, flags: &str) {
        self.start(&format!("{ETCD} {flags}"));
        self.until_ready().await;
    }

    #[track_caller]
    fn assert_refuses(&self, flags: &str, reason: &str) {
        let output = run_until_exit(&mut self.command(&format!("{ETCD} {flags}")));
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && error.contains(reason), "{flags}: {error}");
    }

    async fn until_logged(&self, text: &str) -> Value {
        let find = || serde_json::from_str(self.log().lines().find(|it| it.contains(text))?).ok();
        until(text, async || find()).await
    }

    /// Sends one request to the JSON gateway. An empty token is omitted.
    fn post(&self, token: &str, path: &str, body: &Value) -> web::Response {
        let (body, name) = (body.to_string(), if token.is_empty() { "x" } else { "authorization" });
        let head = format!("{name}: {token}\r\ncontent-length: {}", body.len());
        let request = format!("POST /v3/{path} HTTP/1.0\r\n{head}\r\n\r\n{body}");
        web::send((Ipv4Addr::LOCALHOST, self.ports[0]).into(), &request).unwrap()
    }

    async fn until_metric(&self, line: &str) {
        let scrape = async || self.until_ok(self.ports[0], "/metrics").await;
        until(line, async || scrape().await.contains(&format!("\n{line}")).then_some(())).await;
    }

    async fn log_in(&self, name: &str) -> String {
        let body = json!({"name": name, "password": "secret"});
        self.call(None, "auth/authenticate", body).await["token"].as_str().unwrap().to_owned()
    }

    /// Enables authentication, with the users `root` and `ann`, who may read the key `a`.
    async fn enable_auth(&self) {
        for (path, body) in [
            ("user/add", json!({"name": "root", "password": "secret"})),
            ("user/grant", json!({"user": "root", "role": "root"})),
            ("user/add", json!({"name": "ann", "password": "secret"})),
            ("role/add", json!({"name": "reader"})),
            ("role/grant", json!({"name": "reader", "perm": {"key": "YQ=="}})),
            ("user/grant", json!({"user": "ann", "role": "reader"})),
            ("enable", json!({})),
        ] {
            self.call(None, &format!("auth/{path}"), body).await;
        }
    }

    #[track_caller]
    fn assert_read(&self, token: &str, expected: &str) {
        let response = self.post(token, "kv/range", &json!({"key": "YQ=="})).body;
        assert!(response.contains(expected), "{response}");
    }
}

#[tokio::test]
async fn a_jwt_is_valid_until_the_users_change() {
    let mut machine = Machine::new();
    write_kubeadm_certificates(&machine.path("pki"));
    let flag = "--auth-token jwt,sign-method=RS512,pub-key=ROOT/pki/server.crt,priv-key=ROOT/pki";
    machine.assert_refuses(&format!("{flag}/peer.key"), "not a key pair");
    machine.run(&format!("{flag}/server.key")).await;
    machine.enable_auth().await;
    let [root, ann] = [machine.log_in("root").await, machine.log_in("ann").await];
    machine.assert_read(&ann, "header");
    assert_eq!(machine.post(&ann, "kv/put", &json!({"key": "YQ=="})).code, 403);
    for (name, token) in [("ann", &ann), ("root", &root)] {
        let change = json!({"name": name, "password": "secret"});
        assert_eq!(machine.post(&root, "auth/user/changepw", &change).code, 200);
        machine.assert_read(token, "revision of auth store is old");
    }
    for (method, kind) in [
        ("PS256", &rcgen::PKCS_RSA_SHA256),
        ("ES384", &rcgen::PKCS_ECDSA_P384_SHA384),
        ("ES512", &rcgen::PKCS_ECDSA_P521_SHA512),
        ("EdDSA", &rcgen::PKCS_ED25519),
        ("HS256", &rcgen::PKCS_ED25519),
    ] {
        machine.stop(Signal::TERM).await;
        fs::write(machine.path("key"), KeyPair::generate_for(kind).unwrap().serialize_pem())
            .unwrap();
        machine.run(&format!("--auth-token jwt,sign-method={method},priv-key=ROOT/key")).await;
        machine.assert_read(&machine.log_in("ann").await, "header");
    }
}

#[tokio::test]
async fn a_jwt_from_a_lost_history_is_rejected() {
    let mut machine = Machine::new();
    fs::write(machine.path("key"), "secret").unwrap();
    let flag = "--auth-token jwt,sign-method=HS256,priv-key=ROOT/key";
    machine.run(flag).await;
    machine.enable_auth().await;
    let same_revision = machine.log_in("root").await;
    assert_eq!(machine.post(&same_revision, "auth/role/add", &json!({"name": "new"})).code, 200);
    let later_revision = machine.log_in("ann").await;
    machine.stop(Signal::TERM).await;
    fs::remove_dir_all(machine.path("data")).unwrap();
    machine.run(flag).await;
    machine.enable_auth().await;
    for token in [same_revision, later_revision] {
        machine.assert_read(&token, "revision of auth store is old");
    }
}

#[tokio::test]
async fn only_unexpired_tokens_of_the_configured_issuer_are_accepted() {
    let mut machine = Machine::new();
    let [issuer, other] =
        [(); 2].map(|()| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    fs::write(machine.path("key"), issuer.public_key_pem()).unwrap();
    machine.assert_refuses("--auth-token jwt,sign-method=HS256,pub-key=ROOT/key", "priv-key");
    machine.run("--auth-token jwt,sign-method=ES256,pub-key=ROOT/key").await;
    machine.enable_auth().await;
    let secret = EncodingKey::from_secret(issuer.public_key_pem().as_bytes()).unwrap();
    let [issuer, other] = [issuer, other].map(|key| EncodingKey::from_ec_der(key.serialized_der()));
    let now = jsonwebtoken::get_current_timestamp();
    for (key, algorithm, revision, exp, expected) in [
        (&issuer, Algorithm::ES256, 1000, now + 3600, "header"),
        (&issuer, Algorithm::ES256, 1, now + 3600, "is old"),
        (&issuer, Algorithm::ES256, 1000, now - 2, "invalid auth token"),
        (&other, Algorithm::ES256, 1000, now + 3600, "invalid auth token"),
        (&secret, Algorithm::HS256, 1000, now + 3600, "invalid auth token"),
    ] {
        let claims = json!({"username": "root", "revision": f64::from(revision), "exp": exp});
        let token = jsonwebtoken::encode(&Header::new(algorithm), &claims, key).unwrap();
        machine.assert_read(&token, expected);
    }
    let login = json!({"name": "root", "password": "secret"});
    assert!(machine.post("", "auth/authenticate", &login).body.contains("verify-only"));
}

#[tokio::test]
async fn an_es512_token_needs_the_issuers_signature_and_a_current_validity_period() {
    use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED_SIGNING as P521, EcdsaKeyPair};
    use base64::prelude::BASE64_URL_SAFE_NO_PAD;

    let encode = |bytes: &[u8]| base64::Engine::encode(&BASE64_URL_SAFE_NO_PAD, bytes);
    let mut machine = Machine::new();
    let [issuer, other] =
        [(); 2].map(|()| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512).unwrap());
    fs::write(machine.path("key"), issuer.public_key_pem()).unwrap();
    machine.assert_refuses("--auth-token jwt,sign-method=RS256,pub-key=ROOT/key", "2048 bits");
    machine.run("--auth-token jwt,sign-method=ES512,pub-key=ROOT/key").await;
    machine.enable_auth().await;
    let [es512, es256] = ["ES512", "ES256"].map(|it| json!({"alg": it}));
    let critical = json!({"alg": "ES512", "crit": ["scope"], "scope": "one"});
    for (key, header, claim, time, expected) in [
        (&issuer, &es512, "exp", u32::MAX, "header"),
        (&issuer, &es512, "exp", 1, "invalid auth token"),
        (&issuer, &es512, "nbf", u32::MAX, "invalid auth token"),
        (&issuer, &es256, "exp", u32::MAX, "invalid auth token"),
        (&issuer, &critical, "exp", u32::MAX, "invalid auth token"),
        (&other, &es512, "exp", u32::MAX, "invalid auth token"),
    ] {
        let claims = json!({"username": "root", "revision": 1000, claim: time});
        let parts = [header, &claims];
        let message = parts.map(|it| encode(it.to_string().as_bytes())).join(".");
        let key = EcdsaKeyPair::from_pkcs8(&P521, key.serialized_der()).unwrap();
        let signature = key.sign(&aws_lc_rs::rand::SystemRandom::new(), message.as_bytes());
        let signature = encode(signature.unwrap().as_ref());
        machine.assert_read(&format!("{message}.{signature}"), expected);
    }
}

#[tokio::test]
async fn every_kind_of_client_url_is_served() {
    let mut machine = Machine::new();
    write_kubeadm_certificates(&machine.path("pki"));
    let [client, anonymous] = tls_clients(&machine.path("pki"));
    let flags = "--cert-file ROOT/pki/server.crt --key-file ROOT/pki/server.key
        --trusted-ca-file ROOT/pki/ca.crt --listen-metrics-urls http://0.0.0.0:0,unix://ROOT/metrics
        --listen-client-urls http://127.0.0.1:{2379},https://127.0.0.1:{2379},unix://ROOT/socket";
    fs::write(machine.path("socket"), "not a socket").unwrap();
    machine.assert_refuses(flags, "is in use");
    fs::remove_file(machine.path("socket")).unwrap();
    // The second start finds the socket file of the killed process.
    for (earlier, tls) in [(0, None), (1, Some(&client))] {
        machine.run(flags).await;
        machine.count_start(tls, earlier).await;
        let mut socket = UnixStream::connect(machine.path("socket")).unwrap();
        socket.write_all(b"GET /version HTTP/1.0\r\n\r\n").unwrap();
        assert!(std::io::read_to_string(socket).unwrap().contains("\"etcdcluster\":\"3.7.0\""));

        let chosen = machine.until_logged("listening for etcd metrics").await;
        let port = chosen["msg"].as_str().unwrap().rsplit(' ').next().unwrap().parse().unwrap();
        machine.until_ok(port, "/livez/serializable_read").await;
        UnixStream::connect(machine.path("metrics")).unwrap();
        let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
        assert_eq!(TcpStream::connect(("::1", port)).is_ok(), has_ipv6);

        for _ in 0..3 {
            assert_eq!(machine.try_call(Some(&anonymous), "maintenance/status", &json!({})), None);
        }
        let failure = machine.until_logged("it presented no certificate").await;
        assert!(failure["msg"].as_str().unwrap().contains("127.0.0.1:"), "{failure}");
        machine.stop(Signal::KILL).await;
        assert_eq!(machine.log().matches("TLS handshake").count(), 2, "`msg` and `message`");
    }
}

#[tokio::test]
async fn logs_have_the_fields_destinations_and_flag_names_of_etcd() {
    let mut machine = Machine::new();
    machine.assert_refuses("--log-outputs ROOT/missing/etcd.log", "--log-outputs");
    let ciphers = "--auto-tls --listen-client-urls https://127.0.0.1:{2379} --cipher-suites none";
    machine.assert_refuses(ciphers, "--cipher-suites: \"none\" is invalid");
    let [old, unrelated] = ["etcd-2020-01-01T00-00-00.000.log", "etcd-1.log"];
    for name in ["etcd.log", old, unrelated] {
        fs::write(machine.path(name), vec![b'\n'; 1 << 20]).unwrap();
    }
    let flags = r#"--log-outputs ROOT/etcd.log,stderr --enable-log-rotation --max-txn-ops 1e+06
        --log-rotation-config-json {"maxsize":1,"maxbackups":1} --enable-grpc-gateway=false"#;
    machine.run(flags).await;
    let line = machine.until_logged("--max-txn-ops is 32768, the nearest to 1000000").await;
    assert!(line["level"] == "warn" && line["caller"].as_str().unwrap().contains(".rs:"), "{line}");
    assert_eq!([&line["ts"], &line["msg"]], [&line["timestamp"], &line["message"]]);
    assert_eq!(machine.post("", "maintenance/status", &json!({})).code, 404);
    assert!(machine.until_ok(machine.ports[0], "/debug/vars").await.contains("StateLeader"));
    machine.stop(Signal::TERM).await;
    let written = fs::read_to_string(machine.path("etcd.log")).unwrap();
    assert!(!written.contains("store_max") && !written.contains("etcd_listen"), "{written}");
    assert!(written.starts_with('{') && written.contains("ready to serve"));
    assert!(!machine.path(old).exists() && machine.path(unrelated).exists());
}

#[tokio::test]
async fn a_small_quota_raises_an_alarm_and_the_metrics_count_the_writes() {
    let mut machine = Machine::new();
    machine.run("--quota-backend-bytes 1e+05").await;
    let put = json!({"key": "YQ==", "value": BASE64.encode([0; 20_000])});
    let stored = (0..10).take_while(|_| machine.post("", "kv/put", &put).code == 200).count();
    assert!((3..=5).contains(&stored), "{stored}");
    let alarms = async || machine.call(None, "maintenance/alarm", json!({})).await["alarms"].take();
    let mut alarm = alarms().await[0].take();
    alarm["action"] = "DEACTIVATE".into();
    machine.call(None, "maintenance/alarm", alarm).await;
    assert_eq!(alarms().await, Value::Null);
    assert!(machine.post("", "kv/put", &put).body.contains("database space exceeded"));
    assert_eq!(alarms().await[0]["alarm"], "NOSPACE");
    machine.call(None, "kv/deleterange", json!({"key": "YQ=="})).await;
    machine.until_metric(&format!("etcd_mvcc_put_total {stored}\n")).await;
    machine.until_metric("etcd_mvcc_delete_total 1\n").await;
    machine.until_metric("etcd_server_proposals_failed_total 2\n").await;
    machine.call(None, "kv/compaction", json!({"revision": stored + 2})).await;
    machine.call(None, "kv/put", put).await;
}

#[tokio::test]
async fn an_external_certificate_is_reported_before_it_expires() {
    let mut machine = Machine::new();
    write_kubeadm_certificates(&machine.path("pki"));
    let expiry_s = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + 20 * 86_400;
    let (key, mut params) = (KeyPair::generate().unwrap(), CertificateParams::default());
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(expiry_s);
    let pem = params.self_signed(&key).unwrap().pem() + &key.serialize_pem();
    fs::write(machine.path("short.pem"), pem).unwrap();
    let flags = "--listen-peer-urls https://127.0.0.1:{2380} --peer-cert-file ROOT/short.pem
        --peer-key-file ROOT/short.pem --peer-trusted-ca-file ROOT/pki/ca.crt
        --listen-metrics-urls https://127.0.0.1:{2381} --cert-file ROOT/pki/server.crt
        --key-file ROOT/pki/server.key";
    machine.run(flags).await;
    let line = machine.until_logged("short.pem expires within 20 days").await;
    assert_eq!(line["finding"], "certificate_expiring");
    for series in [&format!("peer\"}} {expiry_s}"), "peer_ca\"", "etcd\""] {
        let name = "quicraft_certificate_expiry_timestamp_seconds";
        machine.until_metric(&format!("{name}{{subject=\"{series}")).await;
    }
}

#[tokio::test]
async fn a_member_never_starts_without_its_separate_wal() {
    let mut machine = Machine::new();
    let wal = machine.path("data/member/quicraft/wal");
    let inside = "--wal-dir ROOT/data/wal";
    for (earlier, flags) in (0..).zip(["", inside, &format!("{inside} --force-new-cluster")]) {
        machine.run(flags).await;
        machine.count_start(None, earlier).await;
        machine.stop(Signal::KILL).await;
        assert_eq!(wal.is_symlink(), earlier > 0);
    }
    let flag = "--wal-dir ROOT/moved";
    machine.assert_refuses("", "specify the directory with --wal-dir");
    machine.assert_refuses(flag, "does not contain this member's WAL");
    let volume = tempfile::tempdir_in("/dev/shm").unwrap();
    let moved = Command::new("mv").arg(machine.path("data/wal")).arg(volume.path()).status();
    assert!(moved.unwrap().success());
    std::os::unix::fs::symlink(volume.path().join("wal"), machine.path("moved")).unwrap();
    machine.assert_refuses(&format!("{flag} --data-dir ROOT/empty"), "does not belong to the data");
    fs::write(machine.path("moved/backup.db"), "the operator's").unwrap();
    machine.run(flag).await;
    machine.count_start(None, 3).await;
    machine.stop(Signal::TERM).await;
    assert!(machine.path("moved/backup.db").exists());

    let [data, copy] = ["data", "copy"].map(|name| machine.path(name));
    assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());
    let [refused, output] = [copy, data]
        .map(|dir| run_until_exit(Command::new(binary()).args(["migrate", "to-etcd"]).arg(dir)));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("it is a copy"), "{refused:?}");
    assert!(output.status.success(), "{output:?}");
    // etcd itself creates no link.
    fs::remove_file(machine.path("data/member/wal")).unwrap();
    machine.assert_refuses("", "If etcd runs with --wal-dir");
    machine.assert_refuses("--wal-dir ROOT/empty", "does not contain this member's WAL");
    machine.run(flag).await;
    machine.count_start(None, 4).await;
    assert!(fs::read_link(wal).unwrap().starts_with(machine.path("moved")));
    machine.stop(Signal::KILL).await;

    let default = machine.path("data/member/wal");
    fs::remove_file(&default).unwrap();
    let moved = Command::new("mv").arg(volume.path().join("wal")).arg(default).status();
    assert!(moved.unwrap().success());
    machine.run("").await;
    machine.count_start(None, 5).await;
}

#[tokio::test]
async fn a_degraded_cluster_adds_no_member_and_its_last_member_saves_a_snapshot() {
    let mut machines = [(); 3].map(|()| Machine::new());
    let url = |i: usize| format!("m{i}=http://127.0.0.1:{}", machines[i].ports[1]);
    let line = format!("{ETCD} --initial-cluster {} --name m", [0, 1, 2].map(url).join(","));
    (0..3).for_each(|i| machines[i].start(&format!("{line}{i}")));
    let [last, second, third] = &mut machines;
    third.until_ready().await;
    last.call(None, "lease/grant", json!({"TTL": 3600, "ID": u64::from_be_bytes(*b"my lease")}))
        .await;
    last.call(None, "kv/put", json!({"key": BASE64.encode("my key")})).await;
    third.stop(Signal::TERM).await;
    until("the loss of a peer", async || {
        let metrics = last.until_ok(last.ports[0], "/metrics").await;
        let mut peers = metrics.lines().filter(|it| it.starts_with("etcd_network_active_peers"));
        peers.any(|line| line.ends_with(" 0")).then_some(())
    })
    .await;
    let add = json!({"peerURLs": [last.localize("http://127.0.0.1:{2381}")]});
    until("the rejection", async || {
        let response = last.post("", "cluster/member/add", &add);
        assert_ne!(response.code, 200);
        response.body.contains("unhealthy cluster").then_some(())
    })
    .await;

    second.stop(Signal::KILL).await;
    last.stop(Signal::TERM).await;
    last.start(&format!("{line}0"));
    last.until_ok(last.ports[0], "/readyz?exclude=linearizable_read").await;
    let chunks = last.post("", "maintenance/snapshot", &json!({})).body;
    let blob = |line| {
        let chunk: Value = serde_json::from_str(line).unwrap();
        BASE64.decode(chunk["result"]["blob"].as_str().expect(line)).unwrap()
    };
    let file: Vec<u8> = chunks.lines().flat_map(blob).collect();
    for part in ["my key", "my lease", "storageVersion3.7.0"] {
        assert!(String::from_utf8_lossy(&file).contains(part), "{part}");
    }
    last.until_logged("it may be stale").await;
}
