//! Runs a [`Cluster`] as kubeadm runs etcd: with etcd's flags, and mutual TLS from an external CA.
//! Commands get only the variables of `etcdctl`.

use std::fs;
use std::path::Path;

use quicraft::client::EtcdCredentials;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use super::Cluster;

const VARIABLES_FILE: &str = "etcdctl.env";

/// The variables of the commands that run in a cluster's directory. Other clusters have none.
pub fn variables(dir: &Path) -> Vec<(String, String)> {
    let text = fs::read_to_string(dir.join(VARIABLES_FILE)).unwrap_or_default();
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

impl Cluster {
    /// Creates the certificates, and the [`variables`] that refer to them.
    pub(super) fn create_external_ca(&self) {
        let params = |name: &str| {
            let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
            params.distinguished_name.push(DnType::CommonName, name);
            params
        };
        let mut ca = params("etcd-ca");
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().unwrap()).unwrap();
        fs::create_dir(self.pki("")).unwrap();
        fs::write(self.pki("ca.crt"), ca.pem()).unwrap();
        for name in ["server", "peer", "client"] {
            let key = KeyPair::generate().unwrap();
            let certificate = params(name).signed_by(&key, &ca).unwrap();
            fs::write(self.pki(&format!("{name}.crt")), certificate.pem()).unwrap();
            fs::write(self.pki(&format!("{name}.key")), key.serialize_pem()).unwrap();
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

    pub(super) fn etcd_credentials(&self) -> EtcdCredentials {
        let credentials = EtcdCredentials::default().ca(self.pki("ca.crt"));
        credentials.certificate(self.pki("client.crt"), self.pki("client.key"))
    }

    /// The arguments of `env` that start node `i` with the equivalents of the TOML `settings`, in a
    /// cluster with this number of initial members.
    pub fn etcd_arguments(&self, i: usize, members: usize, settings: &str) -> Vec<String> {
        let initial: Vec<_> =
            (0..members).map(|i| format!("n{}={}", i + 1, self.peer_url(i))).collect();
        let mut words = vec![
            self.binary.display().to_string(),
            "etcd".to_owned(),
            format!("--name=n{}", i + 1),
            format!("--listen-client-urls={}", self.client_url(i)),
            format!("--advertise-client-urls={}", self.client_url(i)),
            format!("--listen-peer-urls=https://{}", self.peer_endpoint(i)),
            format!("--initial-advertise-peer-urls={}", self.peer_url(i)),
            format!("--initial-cluster={}", initial.join(",")),
        ];
        for (prefix, name) in [("", "server"), ("peer-", "peer")] {
            words.extend([
                format!("--{prefix}cert-file={}.crt", self.pki(name)),
                format!("--{prefix}key-file={}.key", self.pki(name)),
                format!("--{prefix}trusted-ca-file={}", self.pki("ca.crt")),
                format!("--{prefix}client-cert-auth=true"),
            ]);
        }
        for (key, value) in settings.parse::<toml::Table>().unwrap() {
            let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let millis = || humantime::parse_duration(&value).unwrap().as_millis();
            let number = |unit| value.strip_suffix(unit).unwrap().parse::<u64>().unwrap();
            match &*key {
                "data" => words.push(format!("--data-dir={value}")),
                "http_listen" => words.push(format!("--listen-metrics-urls=http://{value}")),
                "election_timeout" => words.push(format!("--election-timeout={}", millis())),
                "heartbeat" => words.push(format!("--heartbeat-interval={}", millis())),
                "store_max" => words.push(format!("--quota-backend-bytes={}", number("MiB") << 20)),
                _ => words.insert(0, format!("QUICRAFT_{}={value}", key.to_uppercase())),
            }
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

    fn pki(&self, file: &str) -> String {
        self.path("pki").join(file).display().to_string()
    }
}
