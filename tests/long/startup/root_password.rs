//! `root_password_file`: the etcd port of a new cluster is never open.

use std::fs;
use std::net::SocketAddr;

use harness::rpc::Connection;
use harness::web::{self, free_address};
use harness::{Bootstrap, Cluster, test_native_and_etcd, until, until_output};
use tokio::net::TcpStream;

use self::User::{Anonymous, Root};

test_native_and_etcd! {
    no_member_serves_an_anonymous_client,
    the_setting_only_warns_in_an_existing_cluster,
    an_unusable_file_stops_the_first_start,
}

const SETTING: &str = "root_password_file = 'password'\n";
const NO_EFFECT: &str = "has no effect";

#[derive(Clone, Copy, PartialEq)]
enum User {
    Anonymous,
    Root,
}

/// A cluster whose members have an etcd port without TLS.
struct Site {
    cluster: Cluster,
    ports: Vec<SocketAddr>,
}

impl Site {
    fn prepare(mode: Bootstrap, size: usize) -> Site {
        Site::of(Cluster::builder().mode(mode).size(size).prepare())
    }

    fn of(cluster: Cluster) -> Site {
        fs::write(cluster.path("password"), "\u{feff}secret\r\n").unwrap();
        Site { ports: (0..cluster.len()).map(|_| free_address()).collect(), cluster }
    }

    fn settings(&self, i: usize, extra: &str) -> String {
        format!("etcd_listen = '{}'\netcd_tls = 'off'\n{extra}", self.ports[i])
    }

    fn spawn(&mut self, i: usize, extra: &str) {
        let settings = self.settings(i, extra);
        self.cluster.spawn_with_settings(i, &settings);
    }

    /// Repeats a call until its response contains `wanted`. Only errors may precede that response.
    async fn until_call(&self, i: usize, call: [&str; 2], user: User, wanted: &str) {
        let [method, request] = call;
        until(&format!("{wanted} from {method} at node {i}"), async || {
            let stream = TcpStream::connect(self.ports[i]).await.ok()?;
            let mut connection = Connection::from_stream(stream).await;
            if user == Root {
                connection
                    .call("Auth/Authenticate", "name: 'root' password: 'secret'")
                    .await
                    .ok()?;
            }
            let response = connection.call(method, request).await.ok()?;
            assert!(response.contains(wanted) || response.starts_with("error "), "{response}");
            response.contains(wanted).then_some(())
        })
        .await;
    }

    /// Waits until authentication is enabled, and fails if an anonymous write succeeds before.
    async fn until_protected(&self, i: usize) {
        self.until_call(i, ["KV/Put", "key: 'a'"], Anonymous, "user name is empty").await;
    }

    async fn until_open(&self, i: usize) {
        self.until_call(i, ["KV/Put", "key: 'a'"], Anonymous, "PutResponse").await;
    }

    async fn log_in(&self, i: usize) {
        self.until_call(i, ["Auth/RoleList", ""], Root, "root").await;
    }

    async fn until_logged(&self, i: usize, line: &str) {
        until(line, async || self.cluster.log(i).contains(line).then_some(())).await;
    }
}

async fn no_member_serves_an_anonymous_client(mode: Bootstrap) {
    let mut site = Site::prepare(mode, 3);
    // Every quorum has a member with the setting.
    [SETTING, "", SETTING].into_iter().enumerate().for_each(|(i, extra)| site.spawn(i, extra));
    tokio::join!(site.until_protected(0), site.until_protected(1), site.until_protected(2));
    site.log_in(2).await;

    // The file is no longer needed.
    fs::remove_file(site.cluster.path("password")).unwrap();
    (0..3).for_each(|i| site.cluster.kill9(i));
    (0..3).for_each(|i| site.spawn(i, SETTING));
    tokio::join!(site.until_protected(0), site.until_protected(1), site.until_protected(2));

    fs::write(site.cluster.path("password"), "another").unwrap();
    site.cluster.kill9(0);
    site.spawn(0, SETTING);
    site.until_logged(0, "never changes a password").await;
    site.log_in(0).await;
}

// Modes: etcd's flags only, because a native cluster does not bootstrap without all of its members.
#[tokio::test]
async fn a_late_member_does_not_undo_auth_disable() {
    let mut site = Site::prepare(Bootstrap::EtcdFlags, 3);
    (0..2).for_each(|i| site.spawn(i, SETTING));
    site.until_call(0, ["Auth/AuthDisable", ""], Root, "AuthDisableResponse").await;
    site.until_call(0, ["Auth/UserDelete", "name: 'root'"], Anonymous, "DeleteResponse").await;

    site.spawn(2, SETTING);
    site.until_logged(2, NO_EFFECT).await;
    site.until_open(2).await;

    // A snapshot also has the record that authentication was enabled.
    site.until_call(0, ["Maintenance/Defragment", ""], Anonymous, "DefragmentResponse").await;
    site.cluster.term(0).await;
    site.spawn(0, SETTING);
    site.until_logged(0, NO_EFFECT).await;
    site.until_open(0).await;
}

async fn the_setting_only_warns_in_an_existing_cluster(mode: Bootstrap) {
    let mut site = Site::prepare(mode, 1);
    let mut command = site.cluster.node_command_with(0, &site.settings(0, ""));
    site.cluster.spawn_command(0, command.env("ETCD_ROOT_PASSWORD", "secret"));
    site.until_logged(0, "set root_password_file").await;
    site.until_open(0).await;

    site.cluster.kill9(0);
    site.spawn(0, SETTING);
    site.until_logged(0, NO_EFFECT).await;
    site.until_open(0).await;
}

async fn an_unusable_file_stops_the_first_start(mode: Bootstrap) {
    let mut site = Site::prepare(mode, 1);
    let file = site.cluster.path("password");
    for (content, problem) in [(Some("\n"), "is empty"), (None, "write the password to it")] {
        content.map_or_else(|| fs::remove_file(&file), |it| fs::write(&file, it)).unwrap();
        if mode == Bootstrap::Configuration {
            let mut check = site.cluster.node_command_with(0, SETTING);
            until_output(check.arg("--check"), |it| it.code == Some(2) && it.contains(problem))
                .await;
        }
        site.spawn(0, SETTING);
        assert_eq!(site.cluster.exit(0).await, mode.exit_status(2));
        assert!(site.cluster.log(0).contains(problem));
    }

    fs::write(&file, "secret").unwrap();
    site.spawn(0, SETTING);
    site.until_protected(0).await;
}

// Modes: native only, because the test writes through the native port.
#[tokio::test]
async fn the_port_stays_closed_after_a_crash_during_the_bootstrap() {
    let mut site = Site::prepare(Bootstrap::Configuration, 2);
    site.spawn(0, SETTING);
    site.until_logged(0, "ready: ").await;
    site.cluster.kill9(0);

    // Without the setting, the marked member can neither open its port nor create root.
    (0..2).for_each(|i| site.spawn(i, ""));
    site.until_logged(0, "the etcd port stays closed").await;
    site.cluster.client().await.put("native", "value").await.unwrap();
    let closed = async |i: usize, method, request| {
        site.until_call(i, [method, request], Anonymous, "not enabled authentication yet").await
    };
    tokio::join!(
        closed(0, "KV/Range", "key: 'native' serializable: true"),
        closed(0, "Auth/UserAdd", "name: 'root' password: 'other'"),
        closed(0, "Cluster/MemberList", ""),
        closed(1, "KV/Range", "key: 'native'"),
    );
    let code = |path| web::get(site.ports[0], path).unwrap().code;
    assert_eq!(["/version", "/livez"].map(code), [200; 2]);
    assert_eq!(["/metrics", "/debug/vars", "/quicraft/native"].map(code), [503; 3]);
    let body = r#"{"key":"bmF0aXZl"}"#;
    let head = format!("POST /v3/kv/range HTTP/1.0\r\ncontent-length: {}", body.len());
    let gateway = web::send(site.ports[0], &format!("{head}\r\n\r\n{body}")).unwrap();
    assert_eq!(gateway.code, 503, "{}", gateway.body);

    site.cluster.kill9(0);
    site.spawn(0, SETTING);
    tokio::join!(site.until_protected(0), site.until_protected(1));
    site.until_call(1, ["KV/Range", "key: 'native'"], Root, "kvs").await;
}

// Modes: join tokens only.
#[tokio::test]
async fn a_node_that_joins_needs_no_password_file() {
    let mut site = Site::of(Cluster::builder().mode(Bootstrap::Tokens).size(2).allocate());
    for i in 0..2 {
        let mut flags = if i == 0 { vec!["--new".to_owned()] } else { site.cluster.token().await };
        let settings = site.settings(i, &format!("segment = '4MiB'\n{SETTING}"));
        flags.extend(site.cluster.first_start_flags(i, &settings));
        flags.push(format!("--certs={}", site.cluster.certs_of(&format!("n{}", i + 1)).display()));
        site.cluster.spawn_with(i, &Vec::from_iter(flags.iter().map(String::as_str)));
        site.until_protected(i).await;
        site.log_in(i).await;
        fs::write(site.cluster.path("password"), "").unwrap();
    }
}
