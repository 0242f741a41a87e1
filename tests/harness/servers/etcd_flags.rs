//! Runs a [`Cluster`] as kubeadm runs etcd: with etcd's flags, and mutual TLS from an external CA.
//! Commands get only the variables of `etcdctl`.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use quicraft::client::EtcdCredentials;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

use crate::Cluster;
use crate::bootstrap::parse_settings;

const VARIABLES_FILE: &str = "etcdctl.env";

/// The variables of the commands that run in a cluster's directory. Other clusters have none.
pub fn variables(dir: &Path) -> Vec<(String, String)> {
    let text = fs::read_to_string(dir.join(VARIABLES_FILE)).unwrap_or_default();
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

impl Cluster {
    /// Creates the certificates, and the [`variables`] that refer to them.
    pub(crate) fn create_external_ca(&self) {
        let mut ca = params("etcd-ca");
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        fs::create_dir(self.pki("")).unwrap();
        fs::write(self.pki("ca.crt"), ca.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(self.pki("ca.key"), key.serialize_pem()).unwrap();
        for name in ["server", "peer", "client"] {
            self.issue_external(name);
        }
        let urls: Vec<_> = (0..self.len()).map(|i| self.client_url(i)).collect();
        let variables = [
            ("ENDPOINTS", urls.join(",")),
            ("CACERT", self.pki("ca.crt")),
            ("CERT", self.pki("client.crt")),
            ("KEY", self.pki("client.key")),
        ];
        let lines = variables.map(|(name, value)| format!("ETCDCTL_{name}={value}\n"));
        fs::write(self.path(VARIABLES_FILE), lines.concat()).unwrap();
    }

    pub(crate) fn issue_external(&self, name: &str) {
        let read = |file| fs::read_to_string(self.pki(file)).unwrap();
        let ca_key = KeyPair::from_pem(&read("ca.key")).unwrap();
        let ca = Issuer::from_ca_cert_pem(&read("ca.crt"), ca_key).unwrap();
        let key = KeyPair::generate().unwrap();
        let [cert_file, key_file] = self.external_files(name);
        fs::write(cert_file, params(name).signed_by(&key, &ca).unwrap().pem()).unwrap();
        fs::write(key_file, key.serialize_pem()).unwrap();
    }

    pub(crate) fn etcd_credentials(&self, name: &str) -> EtcdCredentials {
        let [cert, key] = self.external_files(name);
        EtcdCredentials::default().ca(self.pki("ca.crt")).certificate(cert, key)
    }

    /// TLS settings that present the certificate `name`, and accept any server.
    pub(crate) fn external_tls(&self, name: &str, protocol: &[u8]) -> Arc<rustls::ClientConfig> {
        let [cert, key] = self.external_files(name);
        let own = (Path::new(&cert), Path::new(&key));
        let mut tls = quicraft::tls::etcd_client(None, Some(own), true).unwrap();
        tls.alpn_protocols = vec![protocol.to_vec()];
        Arc::new(tls)
    }

    /// The arguments of `env` that start node `i` with the equivalents of the TOML `settings`, in a
    /// cluster with this number of initial members.
    pub fn etcd_arguments(&self, i: usize, members: usize, settings: &str) -> Vec<String> {
        let mut words = self.member_arguments(&format!("n{}", i + 1), self.ports[i]);
        words.push(format!("--initial-advertise-peer-urls={}", self.peer_url(i)));
        words.push(self.initial_cluster_flag(members));
        add_settings(&mut words, settings);
        words
    }

    pub(crate) fn initial_cluster_flag(&self, members: usize) -> String {
        let initial: Vec<_> =
            (0..members).map(|i| format!("n{}={}", i + 1, self.peer_url(i))).collect();
        format!("--initial-cluster={}", initial.join(","))
    }

    /// The arguments of `env` that give a member its name, listeners and certificates.
    pub(crate) fn member_arguments(&self, name: &str, (client, peer): (u16, u16)) -> Vec<String> {
        let mut words = vec![
            self.binary.display().to_string(),
            "etcd".to_owned(),
            format!("--name={name}"),
            format!("--listen-client-urls=https://127.0.0.1:{client}"),
            format!("--advertise-client-urls=https://127.0.0.1:{client}"),
            format!("--listen-peer-urls=https://127.0.0.1:{peer}"),
        ];
        for (prefix, name) in [("", "server"), ("peer-", "peer")] {
            words.extend([
                format!("--{prefix}cert-file={}.crt", self.pki(name)),
                format!("--{prefix}key-file={}.key", self.pki(name)),
                format!("--{prefix}trusted-ca-file={}", self.pki("ca.crt")),
                format!("--{prefix}client-cert-auth=true"),
            ]);
        }
        words
    }

    /// The URL at which its peers reach node `i`.
    pub fn peer_url(&self, i: usize) -> String {
        format!("https://{}", self.advertised_peer(i))
    }

    fn client_url(&self, i: usize) -> String {
        format!("https://{}", self.endpoint(i))
    }

    fn external_files(&self, name: &str) -> [String; 2] {
        ["crt", "key"].map(|extension| self.pki(&format!("{name}.{extension}")))
    }

    fn pki(&self, file: &str) -> String {
        self.path("pki").join(file).display().to_string()
    }
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(["127.0.0.1", "localhost"].map(String::from)).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// Adds the equivalents of the TOML `settings` to the arguments of `env`, where they override
/// earlier settings. Panics if a setting has no equivalent, because the node would ignore it.
pub(crate) fn add_settings(words: &mut Vec<String>, settings: &str) {
    for (key, value) in parse_settings(settings) {
        let millis = || humantime::parse_duration(&value).unwrap().as_millis();
        let flag = match &*key {
            "data" => format!("--data-dir={value}"),
            "election_timeout" => format!("--election-timeout={}", millis()),
            "etcd_listen" => format!("--listen-client-http-urls=http://{value}"),
            "etcd_tls" if value == "off" => continue,
            "heartbeat" => format!("--heartbeat-interval={}", millis()),
            "history_revisions" => {
                words.push("--auto-compaction-mode=revision".to_owned());
                format!("--auto-compaction-retention={value}")
            }
            "http_listen" => format!("--listen-metrics-urls=http://{value}"),
            "log_format" => format!("--log-format={}", value.replace("text", "console")),
            "log_level" => format!("--log-level={}", value.replace("trace", "debug")),
            "slow_request" if value == "0s" => "--warning-unary-request-duration=1h".to_owned(),
            "slow_request" => format!("--warning-unary-request-duration={value}"),
            "store_max" => format!("--quota-backend-bytes={}", bytes(&value)),
            "txn_max" => format!("--max-txn-ops={value}"),
            "value_max" => format!("--max-request-bytes={}", bytes(&value)),
            "api_threads" | "backup_target" | "compression" | "etcd_role" | "lease_reads"
            | "log_io" | "memory_max" | "root_password_file" | "segment" | "snapshot_after"
            | "snapshot_copies" | "transfer_rate" | "value_cache" => {
                let variables = words.iter().take_while(|it| it.starts_with("QUICRAFT_")).count();
                words.insert(variables, format!("QUICRAFT_{}={value}", key.to_uppercase()));
                continue;
            }
            _ => panic!("{key} has no equivalent with etcd's flags"),
        };
        words.push(flag);
    }
}

fn bytes(size: &str) -> u64 {
    let parse = |(unit, shift)| Some(size.strip_suffix(unit)?.parse::<u64>().ok()? << shift);
    [("", 0), ("KiB", 10), ("MiB", 20), ("GiB", 30)].into_iter().find_map(parse).unwrap()
}
