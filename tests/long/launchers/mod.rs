//! The binary under the name `etcd`, started twice with the command line of each program that
//! starts etcd. Only addresses, ports and paths differ from the originals, which
//! `tests/compat/launchers` runs unchanged.
//!
//! Modes: etcd's flags only.

mod settings;

use std::collections::BTreeSet;
use std::fs::{self};
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use harness::drop_in::DropIn;
use harness::joiner::run_until_exit;
use harness::ports::free_port;
use harness::{WAIT_TIMEOUT, binary, clear_env, until, web};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose,
};
use rustix::process::Signal;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};

/// A member whose command line comes from a launcher, and for which `etcd` is a link to the binary.
struct Machine {
    member: DropIn,
    /// The ports that replace 2379, 2380 and 2381.
    ports: [u16; 3],
}

impl Machine {
    fn new() -> Machine {
        let member = DropIn::new("etcd");
        std::os::unix::fs::symlink(binary(), member.path("etcd")).unwrap();
        fs::create_dir(member.path("home")).unwrap();
        fs::write(member.path("home/node.toml"), "must not be read").unwrap();
        Machine { ports: [member.client.port(), member.peer_port(), free_port()], member }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.member.path(name)
    }

    /// Substitutes this machine's ports, and its directory for `ROOT`.
    fn localize(&self, text: &str) -> String {
        let ports = ["{2379}", "{2380}", "{2381}"].into_iter().zip(self.ports);
        let text = ports.fold(text.to_owned(), |text, it| text.replace(it.0, &it.1.to_string()));
        text.replace("ROOT", self.path("").to_str().unwrap().trim_end_matches('/'))
    }

    /// Builds a command from a line such as `VARIABLE=value etcd --flag`.
    fn command(&self, line: &str) -> Command {
        let line = self.localize(line);
        let words: Vec<_> = line.split_whitespace().collect();
        let program = words.iter().position(|word| *word == "etcd").unwrap();
        let mut command = Command::new(self.path("etcd"));
        clear_env(&mut command);
        command.env_clear().envs(words[..program].iter().map(|it| it.split_once('=').unwrap()));
        command.env("HOME", self.path("home")).env("TMPDIR", self.path("home"));
        command.args(&words[program + 1..]).current_dir(self.path("home")).stdin(Stdio::null());
        command
    }

    fn start(&mut self, line: &str) {
        self.member.spawn(&mut self.command(line));
    }

    fn log(&self) -> String {
        self.member.log()
    }

    async fn until_ready(&mut self) {
        until("the log line of a ready node", async || {
            assert!(self.member.is_running());
            self.log().contains("ready to serve client requests").then_some(())
        })
        .await;
    }

    async fn until_ok(&self, port: u16, path: &str) -> String {
        let get = || web::get((Ipv4Addr::LOCALHOST, port).into(), path);
        until(path, async || get().filter(|response| response.code == 200)).await.body
    }

    /// Stops the node, and checks that it wrote nothing to its working directory.
    async fn stop(&mut self, signal: Signal) {
        let status = self.member.stop(signal).await;
        // A node that is too busy to acknowledge the signal in time exits with code 0.
        let is_late = status.success() && self.log().contains("before startup had completed");
        assert!(status.signal() == Some(signal.as_raw()) || is_late, "{status}");
        assert_eq!(fs::read_dir(self.path("home")).unwrap().count(), 1);
    }

    /// Sends a request to the JSON gateway, and returns the response if it succeeds.
    fn try_call(&self, tls: Option<&Arc<ClientConfig>>, path: &str, body: &Value) -> Option<Value> {
        fn exchange(mut stream: impl Read + Write, request: &str) -> Option<web::Response> {
            stream.write_all(request.as_bytes()).ok()?;
            let mut text = String::new();
            stream.read_to_string(&mut text).ok()?;
            web::parse(&text)
        }
        let body = body.to_string();
        let request = format!(
            "POST /v3/{path} HTTP/1.1\r\nhost: etcd\r\nconnection: close\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        );
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.ports[0])).ok()?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let response = match tls {
            Some(tls) => {
                let name = Ipv4Addr::LOCALHOST.into();
                let connection = ClientConnection::new(Arc::clone(tls), name).unwrap();
                exchange(StreamOwned::new(connection, stream), &request)
            }
            None => exchange(stream, &request),
        };
        serde_json::from_str(&response.filter(|response| response.code == 200)?.body).ok()
    }

    async fn call(&self, tls: Option<&Arc<ClientConfig>>, path: &str, body: Value) -> Value {
        until(path, async || self.try_call(tls, path, &body)).await
    }

    /// Checks that the store has one key from each earlier start, and adds another.
    async fn count_start(&self, tls: Option<&Arc<ClientConfig>>, earlier: u8) {
        let all = self.call(tls, "kv/range", json!({"key": "AA==", "range_end": "AA=="})).await;
        assert_eq!(all["kvs"].as_array().map_or(0, Vec::len), usize::from(earlier), "{all}");
        self.call(tls, "kv/put", json!({"key": BASE64.encode([b'a' + earlier])})).await;
    }

    /// The node's listening TCP ports and its UDP ports.
    fn open_ports(&self) -> BTreeSet<u16> {
        let process = PathBuf::from(format!("/proc/{}", self.member.pid()));
        let files = fs::read_dir(process.join("fd")).unwrap().flatten();
        let files: Vec<_> = files.filter_map(|file| fs::read_link(file.path()).ok()).collect();
        let mut ports = BTreeSet::new();
        for table in ["tcp", "tcp6", "udp", "udp6"] {
            let rows = fs::read_to_string(process.join("net").join(table)).unwrap_or_default();
            for row in rows.lines().skip(1) {
                let columns: Vec<_> = row.split_whitespace().collect();
                let is_own = files.contains(&format!("socket:[{}]", columns[9]).into());
                if is_own && (table.starts_with("udp") || columns[3] == "0A") {
                    let port = columns[1].rsplit_once(':').unwrap().1;
                    ports.insert(u16::from_str_radix(port, 16).unwrap());
                }
            }
        }
        ports
    }

    /// The kernel's tables can omit a socket while others are opened, so this retries.
    async fn until_only_ports(&self, count: usize) {
        let given: BTreeSet<_> = self.ports[..count].iter().copied().collect();
        until("only the given ports", async || (self.open_ports() == given).then_some(())).await;
    }
}

const HOST_NAME: &str = "ip-10-0-1-23.eu-west-1.compute.internal";

/// Writes certificates like those of `kubeadm init phase certs`: RSA keys in PKCS #1, and no URIs.
fn write_kubeadm_certificates(dir: &Path) {
    use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    let new_key = || KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
    let params = |common_name: &str, hosts: &[&str]| {
        let hosts: Vec<_> = hosts.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params
    };
    let mut ca = params("etcd-ca", &["etcd-ca"]);
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.key_usages.push(KeyUsagePurpose::KeyCertSign);
    let ca = CertifiedIssuer::self_signed(ca, new_key()).unwrap();
    fs::create_dir(dir).unwrap();
    fs::write(dir.join("ca.crt"), ca.pem()).unwrap();
    let hosts = [HOST_NAME, "localhost", "127.0.0.1", "127.0.0.2", "::1"];
    for (file, mut params, usages) in [
        ("server", params(HOST_NAME, &hosts), vec![ServerAuth, ClientAuth]),
        ("peer", params(HOST_NAME, &hosts), vec![ServerAuth, ClientAuth]),
        ("client", params("kube-apiserver-etcd-client", &[]), vec![ClientAuth]),
    ] {
        params.extended_key_usages = usages;
        let key = new_key();
        let certificate = params.signed_by(&key, &ca).unwrap();
        fs::write(dir.join(format!("{file}.crt")), certificate.pem()).unwrap();
        // The PKCS #8 form of a 2048-bit key is a 26-byte header and the PKCS #1 form.
        let key = BASE64.encode(&key.serialize_der()[26..]);
        let label = "RSA PRIVATE KEY";
        let pem = format!("-----BEGIN {label}-----\n{key}\n-----END {label}-----\n");
        fs::write(dir.join(format!("{file}.key")), pem).unwrap();
    }
}

/// The TLS configurations of a client with its certificate, and of a client without one.
fn tls_clients(dir: &Path) -> [Arc<ClientConfig>; 2] {
    let certificate = |file: &str| CertificateDer::from_pem_file(dir.join(file)).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate("ca.crt")).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider);
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let builder = builder.with_root_certificates(roots);
    let key = PrivateKeyDer::from_pem_file(dir.join("client.key")).unwrap();
    let certified = builder.clone().with_client_auth_cert(vec![certificate("client.crt")], key);
    [certified.unwrap(), builder.with_no_client_auth()].map(Arc::new)
}

/// Starts a node twice with a line that uses mutual TLS and a metrics listener.
async fn check_control_plane(machine: &mut Machine, line: &str) {
    write_kubeadm_certificates(&machine.path("pki"));
    let [client, anonymous] = tls_clients(&machine.path("pki"));
    for earlier in 0..2 {
        machine.start(line);
        machine.until_ready().await;
        for path in ["/livez", "/readyz", "/health?serializable=true"] {
            machine.until_ok(machine.ports[2], path).await;
        }
        let metrics = machine.until_ok(machine.ports[2], "/metrics").await;
        assert!(metrics.contains("\netcd_server_has_leader 1"), "{metrics}");
        machine.count_start(Some(&client), earlier).await;
        for tls in [Some(&anonymous), None] {
            assert_eq!(machine.try_call(tls, "kv/range", &json!({"key": "YQ=="})), None);
        }
        let list = machine.call(Some(&client), "cluster/member/list", json!({})).await;
        assert_eq!(list["members"][0]["name"], HOST_NAME);
        let peer_url = machine.localize("https://127.0.0.2:{2380}");
        assert_eq!(list["members"][0]["peerURLs"], json!([peer_url]));
        machine.until_only_ports(3).await;
        machine.stop(Signal::TERM).await;
    }
    assert_eq!(fs::read_dir(machine.path("pki")).unwrap().count(), 7);
}

#[tokio::test]
async fn kubeadm_starts_it() {
    let line = "etcd --advertise-client-urls=https://127.0.0.2:{2379}
        --cert-file=ROOT/pki/server.crt --client-cert-auth=true --data-dir=ROOT/data
        --feature-gates=InitialCorruptCheck=true
        --initial-advertise-peer-urls=https://127.0.0.2:{2380}
        --initial-cluster=NAME=https://127.0.0.2:{2380} --key-file=ROOT/pki/server.key
        --listen-client-urls=https://127.0.0.1:{2379},https://127.0.0.2:{2379}
        --listen-metrics-urls=http://127.0.0.1:{2381} --listen-peer-urls=https://127.0.0.2:{2380}
        --name=NAME --peer-cert-file=ROOT/pki/peer.crt --peer-client-cert-auth=true
        --peer-key-file=ROOT/pki/peer.key --peer-trusted-ca-file=ROOT/pki/ca.crt
        --snapshot-count=10000 --trusted-ca-file=ROOT/pki/ca.crt
        --watch-progress-notify-interval=5s";
    let mut machine = Machine::new();
    check_control_plane(&mut machine, &line.replace("NAME", HOST_NAME)).await;
    assert_eq!(machine.log().matches(r#""msg":"--snapshot-count has no effect"#).count(), 1);
}

#[tokio::test]
async fn rke2_starts_it_with_a_configuration_file() {
    let file = "advertise-client-urls: https://127.0.0.2:{2379}
client-transport-security:
  cert-file: ROOT/pki/server.crt
  client-cert-auth: true
  key-file: ROOT/pki/server.key
  trusted-ca-file: ROOT/pki/ca.crt
data-dir: ROOT/data
election-timeout: 5000
experimental-initial-corrupt-check: true
experimental-watch-progress-notify-interval: 5000000000
heartbeat-interval: 500
initial-advertise-peer-urls: https://127.0.0.2:{2380}
initial-cluster: NAME=https://127.0.0.2:{2380}
initial-cluster-state: new
listen-client-urls: https://127.0.0.1:{2379},https://127.0.0.2:{2379}
listen-metrics-urls: http://127.0.0.1:{2381}
listen-peer-urls: https://127.0.0.1:{2380},https://127.0.0.2:{2380}
log-outputs:
- stderr
logger: zap
name: NAME
peer-transport-security:
  cert-file: ROOT/pki/peer.crt
  client-cert-auth: true
  key-file: ROOT/pki/peer.key
  trusted-ca-file: ROOT/pki/ca.crt
snapshot-count: 10000
";
    let mut machine = Machine::new();
    fs::write(machine.path("config"), machine.localize(&file.replace("NAME", HOST_NAME))).unwrap();
    check_control_plane(&mut machine, "etcd --config-file=ROOT/config").await;
}

#[tokio::test]
async fn the_compose_file_of_milvus_starts_it() {
    let line = "ETCD_AUTO_COMPACTION_MODE=revision ETCD_AUTO_COMPACTION_RETENTION=1000
        ETCD_QUOTA_BACKEND_BYTES=4294967296 ETCD_SNAPSHOT_COUNT=50000
        ETCD_LISTEN_PEER_URLS=http://localhost:{2380}
        etcd -advertise-client-urls=http://127.0.0.1:{2379}
        -listen-client-urls http://127.0.0.1:{2379} --data-dir ROOT/data";
    let mut machine = Machine::new();
    for (earlier, signal) in [(0, Signal::KILL), (1, Signal::INT)] {
        machine.start(line);
        machine.until_ready().await;
        machine.count_start(None, earlier).await;
        machine.until_only_ports(2).await;
        machine.stop(signal).await;
    }
}

#[tokio::test]
async fn the_service_of_debian_starts_it() {
    let line = "NOTIFY_SOCKET=ROOT/notify ETCD_NAME=DB1.example ETCD_DATA_DIR=ROOT/lib/default
        ETCD_LISTEN_PEER_URLS=http://localhost:{2380}
        ETCD_LISTEN_CLIENT_URLS=http://localhost:{2379}
        ETCD_INITIAL_ADVERTISE_PEER_URLS=http://localhost:{2380}
        ETCD_INITIAL_CLUSTER=DB1.example=http://localhost:{2380} ETCD_INITIAL_CLUSTER_STATE=new
        ETCD_INITIAL_CLUSTER_TOKEN=etcd-cluster ETCD_ADVERTISE_CLIENT_URLS=http://localhost:{2379}
        ETCD_ENABLE_V2=true ETCD_PROXY=off ETCD_WAL_DIR= etcd";
    let mut machine = Machine::new();
    let systemd = UnixDatagram::bind(machine.path("notify")).unwrap();
    systemd.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    for earlier in 0..2 {
        machine.start(line);
        let mut message = [0; 4096];
        loop {
            let length = match systemd.recv(&mut message) {
                // With a read timeout, even another test's SIGCHLD can interrupt the call.
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                received => received.unwrap(),
            };
            if String::from_utf8_lossy(&message[..length]).contains("READY=1") {
                break;
            }
        }
        machine.count_start(None, earlier).await;
        machine.stop(Signal::TERM).await;
    }
}

#[tokio::test]
async fn envtest_starts_four_at_once() {
    let mut machines = [(); 4].map(|()| Machine::new());
    let output = |line| run_until_exit(&mut machines[0].command(line));
    let help = String::from_utf8(output("etcd --help").stdout).unwrap();
    assert!(help.lines().any(|line| line.trim_start().starts_with("--unsafe-no-fsync")), "{help}");
    for earlier in 0..2 {
        // Older versions of envtest let the system choose the peer port.
        for (machine, peer_port) in machines.iter_mut().zip(["{2380}", "{2380}", "0", "0"]) {
            fs::create_dir_all(machine.path("data")).unwrap();
            machine.start(&format!(
                "etcd --advertise-client-urls=http://127.0.0.1:{{2379}} --data-dir=ROOT/data
                 --listen-client-urls=http://127.0.0.1:{{2379}}
                 --listen-peer-urls=http://localhost:{peer_port} --unsafe-no-fsync=true"
            ));
        }
        for machine in &machines {
            machine.until_ok(machine.ports[0], "/health").await;
            machine.count_start(None, earlier).await;
        }
        for machine in &mut machines {
            machine.stop(Signal::TERM).await;
        }
    }
}

#[tokio::test]
async fn testcontainers_starts_three_members() {
    let mut machines = [(); 3].map(|()| Machine::new());
    let members = (1..).zip(&machines).map(|(number, machine)| {
        machine.localize(&format!("etcd-{number}=http://127.0.0.1:{{2380}}"))
    });
    let members = members.collect::<Vec<_>>().join(",");
    for earlier in 0..2 {
        for (number, machine) in (1..).zip(&mut machines) {
            machine.start(&format!(
                "etcd --name=etcd-{number} --initial-advertise-peer-urls=http://127.0.0.1:{{2380}}
                 --advertise-client-urls=http://0.0.0.0:{{2379}} --data-dir=ROOT/data.etcd
                 --listen-peer-urls=http://127.0.0.1:{{2380}}
                 --listen-client-urls=http://127.0.0.1:{{2379}} --initial-cluster-state=new
                 --initial-cluster={members} --initial-cluster-token=mys3cr3ttok3n"
            ));
        }
        for (offset, machine) in (0..).zip(&mut machines) {
            machine.until_ready().await;
            machine.count_start(None, 3 * earlier + offset).await;
        }
        for machine in &mut machines {
            machine.stop(Signal::TERM).await;
        }
    }
}

#[test]
fn the_version_and_the_exit_codes_are_as_scripts_expect() {
    let machine = Machine::new();
    let version = run_until_exit(&mut machine.command("etcd --version")).stdout;
    let version = String::from_utf8(version).unwrap();
    let lines: Vec<_> = version.lines().filter(|line| line.contains("Version")).collect();
    assert!(matches!(lines[..], [line] if line.starts_with("etcd Version: 3.")), "{version}");
    assert!(version.contains("Quicraft"), "{version}");
    let subcommand = Command::new(binary()).args(["etcd", "-version"]).output().unwrap();
    assert_eq!(subcommand.stdout, version.as_bytes());

    let ports = "ETCD_LISTEN_PEER_URLS=http://127.0.0.1:{2380}
        ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:{2379} ETCD_ADVERTISE_CLIENT_URLS=http://a:1";
    for (flags, code) in [("--unknown", 2), ("--discovery-srv a", 1), ("--client-cert-auth", 1)] {
        let output = run_until_exit(&mut machine.command(&format!("{ports} etcd {flags}")));
        assert_eq!(output.status.code(), Some(code), "{flags}: {output:?}");
    }
    assert_eq!(fs::read_dir(machine.path("home")).unwrap().count(), 1);
}

#[test]
fn no_command_starts_empty_on_the_data_of_etcd() {
    let machine = Machine::new();
    let dir = machine.path("data");
    let files = ["member/snap/db", "member/wal/0000000000000000-0000000000000000.wal"];
    for file in files.map(|file| dir.join(file)) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "not readable by any takeover").unwrap();
    }
    let ports = "--client-listen 127.0.0.1:{2379} --peer-listen 127.0.0.1:{2380}";
    let starts = ["", "--new --host 127.0.0.1", "--init", "--init-or-join", "--rejoin", "--check"];
    let starts = starts.into_iter().chain(["--join 127.0.0.1:{2381}"]);
    let places = ["", "--data ROOT/data", "--data member"];
    let nodes = starts.flat_map(|start| places.map(|data| format!("node {start} {data} {ports}")));
    let others = [".", "member"].into_iter().flat_map(|data| {
        let etcd = "etcd --listen-peer-urls http://127.0.0.1:{2380} --advertise-client-urls \
            http://a:1 --listen-client-urls http://127.0.0.1:{2379} --data-dir";
        let cluster = "cluster -n 1 --base-port {2379} --certs ROOT/certs --data";
        [format!("{etcd} {data}"), format!("{cluster} {data}")]
    });
    for line in nodes.chain(others) {
        let mut command = Command::new(binary());
        clear_env(&mut command);
        command.args(machine.localize(&line).split_whitespace()).current_dir(&dir);
        let output = run_until_exit(&mut command);
        assert!(output.status.code().is_some_and(|code| code != 0), "{line}: {output:?}");
        let error = String::from_utf8(output.stderr).unwrap();
        let is_takeover = line.starts_with("etcd");
        assert!(is_takeover || error.contains("`quicraft etcd --data-dir /"), "{line}: {error}");
        let count = |path: &str| fs::read_dir(dir.join(path)).unwrap().count();
        assert_eq!([count(""), count("member")], [1, 2], "{line}");
    }
}
