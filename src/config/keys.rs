//! The table of scalar configuration keys. It drives file parsing, environment variables, flags and
//! error messages. A key's section in `docs/settings.md` is the long help of its flag.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use tracing::level_filters::LevelFilter;

use super::forms::{
    Bounds, Choice, CustomFormat, List, Optional, ValueFormat, blocks, count, size, time,
};
use super::{Config, Error, Origin};
use crate::backup::Location;
use crate::diagnostics::LogFormat;
use crate::pki::Role;
use crate::proto::address::{check_address, is_host_name, is_name};
use crate::proto::limits::{TXN_OPERATIONS_CEILING, VALUE_BYTES_CEILING};
use crate::raft::INDEX_MAX;
use crate::server::{EtcdTls, EtcdUrl, LogIo};
use crate::tls::TlsVersion;

/// A configuration key.
pub struct Key {
    /// The key's name in the file, from which the flag and variable names are derived.
    pub name: &'static str,
    /// The value placeholder shown in `--help`.
    pub value_name: &'static str,
    /// The one-line help text.
    pub help: &'static str,
    pub(super) field: &'static dyn Field,
}

impl Key {
    /// The environment variable: `QUICRAFT_PEER_LISTEN` for `peer_listen`.
    pub fn variable(&self) -> String {
        format!("QUICRAFT_{}", self.name.to_ascii_uppercase())
    }

    /// The flag name without leading dashes: `peer-listen` for `peer_listen`.
    pub fn flag(&self) -> String {
        self.name.replace('_', "-")
    }

    /// The heading of the key's group in the manual, and the text that describes the key.
    ///
    /// # Panics
    /// If the manual lacks the key, which a test rules out.
    pub fn documentation(&self) -> (&'static str, &'static str) {
        let (group, text) = SECTIONS.get(self.name).expect("docs/settings.md documents every key");
        (group, text)
    }

    /// Looks up a key by its name, which may be spelled like its flag or in upper case.
    pub(super) fn find(name: &str) -> Option<&'static Key> {
        let name = normalize(name);
        KEYS.iter().find(|key| key.name == name)
    }

    /// Like [`Key::find`], but returns an error that suggests the intended key.
    pub(super) fn named(name: &str, origin: &Origin) -> Result<&'static Key, Error> {
        Key::find(name).ok_or_else(|| {
            let advice = match intended_key(&normalize(name)) {
                Some("members") => "IDs and advertised addresses belong in [[members]]".to_owned(),
                Some(key) => format!("did you mean `{key}`?"),
                None => "see `quicraft manual settings.md`".to_owned(),
            };
            Error::UnknownKey { origin: origin.clone(), key: name.to_owned(), advice }
        })
    }
}

fn normalize(name: &str) -> String {
    name.to_ascii_lowercase().replace('-', "_")
}

/// The key that `name` misspells, or that has this name in other programs.
fn intended_key(name: &str) -> Option<&'static str> {
    const SIMILARITY_MIN: f64 = 0.85;
    const SYNONYMS: [(&str, &str); 9] = [
        ("members", "members nodes peers initial_cluster id node_id host peer client advertise"),
        ("name", "node_name"),
        ("log_level", "log logging"),
        ("data", "dir data_dir"),
        ("certs", "cert_dir"),
        ("peer_listen", "listen_peer_urls"),
        ("client_listen", "listen bind port"),
        ("etcd_listen", "listen_client_urls"),
        ("store_max", "quota_backend_bytes"),
    ];
    let reversed = name.rsplit('_').collect::<Vec<_>>().join("_");
    let synonyms = SYNONYMS.iter().flat_map(|(key, all)| all.split(' ').map(|word| (*key, word)));
    let candidates = KEYS.iter().map(|key| (key.name, key.name)).chain(synonyms);
    let similarity = |word| if word == reversed { 1.0 } else { strsim::jaro_winkler(word, name) };
    let scored = candidates.map(|(key, word)| (key, similarity(word)));
    let (key, score) = scored.max_by(|a, b| a.1.total_cmp(&b.1))?;
    (score >= SIMILARITY_MIN).then_some(key)
}

/// A configuration field that can be set from text.
pub(super) trait Field: Sync {
    /// Parses and sets the value. Returns `None` if the text is invalid.
    fn set(&self, config: &mut Config, text: &str) -> Option<()>;
    fn show(&self, config: &Config) -> String;
    fn allowed(&self) -> String;
}

/// An accessor for a configuration field, paired with the format of its value.
struct FieldAccessor<F: ValueFormat>(fn(&mut Config) -> &mut F::Value, F);

impl<F: ValueFormat> Field for FieldAccessor<F> {
    fn set(&self, config: &mut Config, text: &str) -> Option<()> {
        *(self.0)(config) = self.1.read(text)?;
        Some(())
    }

    fn show(&self, config: &Config) -> String {
        self.1.show((self.0)(&mut config.clone()))
    }

    fn allowed(&self) -> String {
        self.1.allowed()
    }
}

/// The page of the manual that documents every key.
pub(super) const REFERENCE: &str = include_str!("../../docs/settings.md");

/// The group and the description of each key in [`REFERENCE`].
static SECTIONS: LazyLock<BTreeMap<&str, (&str, String)>> = LazyLock::new(|| {
    let mut sections = BTreeMap::new();
    let mut group = "";
    let mut paragraphs = REFERENCE.split("\n\n");
    while let Some(paragraph) = paragraphs.next() {
        if let Some(heading) = paragraph.strip_prefix("## ") {
            group = heading;
        } else if let Some(name) = paragraph.strip_prefix("### ") {
            let text = paragraphs.by_ref().take_while(|it| !it.starts_with("Default: "));
            let text = Vec::from_iter(text.map(|it| it.replace('\n', " ")));
            sections.insert(name.trim_matches('`'), (group, text.join("\n\n")));
        }
    }
    sections
});

/// Builds the table of keys. Each row has the name, the value placeholder, the field with its
/// format, and the help text.
macro_rules! keys {
    ($($name:literal $value_name:literal => $($field:ident).+: $form:expr, $help:literal;)+) => {
        [$(Key {
            name: $name,
            value_name: $value_name,
            help: $help,
            field: &FieldAccessor(|config| &mut config.$($field).+, $form),
        }),+]
    };
}

/// All scalar keys, in the order of `--print-config`.
pub static KEYS: [Key; 52] = keys! {
    "name" "NAME" => settings.name: NAME,
        "Name of this node in the member list";
    "data" "DIR" => settings.data: DIRECTORY,
        "Data directory for the WAL and snapshots";
    "certs" "DIR" => settings.certs: DIRECTORY,
        "Certificate directory";
    "certificate_life" "DURATION" => settings.certificate_life: CERTIFICATE_LIFETIME,
        "Lifetime of the certificates that nodes issue";
    "peer_listen" "IP:PORT" => settings.peer_listen: LISTEN,
        "Listen address for peer traffic";
    "client_listen" "IP:PORT" => settings.client_listen: Optional("off", LISTEN),
        "Listen address for native clients, or off";
    "api_threads" "N" => api_threads: Optional("auto", count(1, 256)),
        "Number of threads that serve clients";
    "etcd_listen" "ADDRESSES" => settings.etcd.listen: List("off", ETCD_LISTEN),
        "Comma-separated listen addresses or URLs for the etcd API, or off";
    "etcd_advertise" "ADDRESSES" => settings.etcd.advertise: List("auto", ETCD_ADVERTISE),
        "Comma-separated addresses or URLs advertised to etcd clients";
    "etcd_metrics_listen" "URLS" => settings.etcd.metrics_listen: List("off", METRICS_LISTEN),
        "Comma-separated listen URLs for etcd's metrics and health probes, or off";
    "etcd_tls" "MODE" => settings.etcd.tls: ETCD_TLS,
        "TLS mode of the etcd port: mutual, server or off";
    "etcd_cert" "FILE" => settings.etcd.external.cert: OPTIONAL_FILE,
        "Certificate that the etcd port presents instead of the node's, or off";
    "etcd_key" "FILE" => settings.etcd.external.key: OPTIONAL_FILE,
        "Private key of etcd_cert, or off";
    "etcd_ca" "FILE" => settings.etcd.external.ca: OPTIONAL_FILE,
        "CAs that the etcd port trusts instead of the cluster's, or off";
    "etcd_role" "ROLE" => settings.etcd.role: ROLE,
        "Role of clients with a certificate from etcd_ca: admin, readwrite or readonly";
    "etcd_cert_users" "BOOL" => settings.etcd.has_certificate_users: BOOLEAN,
        "Use the name in a client certificate as the etcd user: true or false";
    "etcd_crl" "FILE" => settings.etcd.external.crl: OPTIONAL_FILE,
        "Certificate revocation list for etcd clients, or off";
    "etcd_allowed_names" "NAMES" => settings.etcd.external.allowed_names: List("", COMMON_NAME),
        "Comma-separated common names, one of which an etcd client certificate must have";
    "etcd_allowed_hosts" "HOSTS" => settings.etcd.external.allowed_hosts: List("", HOST),
        "Comma-separated hosts, for one of which an etcd client certificate must be valid";
    "etcd_tls_min" "VERSION" => settings.etcd.policy.min: TLS_VERSION,
        "Minimum TLS version of the etcd port: 1.2 or 1.3";
    "etcd_tls_max" "VERSION" => settings.etcd.policy.max: TLS_VERSION,
        "Maximum TLS version of the etcd port: 1.2 or 1.3";
    "etcd_ciphers" "NAMES" => settings.etcd.policy.ciphers: List("", CIPHER_SUITE),
        "Comma-separated TLS 1.2 cipher suites that the etcd port accepts";
    "etcd_insecure" "BOOL" => settings.etcd.is_insecure: BOOLEAN,
        "Allow the etcd API without TLS on a non-loopback address: true or false";
    "etcd_kv_route" "BOOL" => settings.etcd.has_kv_route: BOOLEAN,
        "Serve keys over plain HTTP at /kv on the etcd port: true or false";
    "root_password_file" "FILE" => settings.etcd.root_password_file: OPTIONAL_FILE,
        "File with the root password of a new cluster, which enables authentication, or off";
    "etcd_token_ttl" "DURATION" => settings.etcd.token_ttl: TOKEN_TTL,
        "Idle time after which an etcd auth token expires";
    "etcd_progress" "DURATION" => settings.etcd.progress: PROGRESS,
        "Interval between progress notifications on an idle etcd watch";
    "http_listen" "IP:PORT" => settings.http.listen: OPTIONAL_LISTEN,
        "Listen address for health probes, metrics and the status page, or off";
    "http_tls" "BOOL" => settings.http.is_tls: BOOLEAN,
        "Serve TLS on the HTTP port: true or false";
    "http_hosts" "NAMES" => settings.http.hosts: HOSTS,
        "Comma-separated host names accepted on the HTTP port";
    "metrics_token" "FILE" => settings.http.metrics_token: OPTIONAL_FILE,
        "File with the token required to read metrics, or off";
    "heartbeat" "DURATION" => settings.heartbeat: HEARTBEAT,
        "Interval between leader heartbeats";
    "election_timeout" "DURATION" => settings.election_timeout: ELECTION_TIMEOUT,
        "Minimum time without a leader before an election starts";
    "value_max" "SIZE" => settings.value_bytes_max: size(1, VALUE_BYTES_CEILING),
        "Maximum size of a value";
    "txn_max" "N" => settings.txn_operations_max: count(1, TXN_OPERATIONS_CEILING),
        "Maximum operations per transaction branch";
    "segment" "SIZE" => segment: SEGMENT,
        "Size of a WAL segment";
    "snapshot_after" "SIZE" => settings.snapshot_log_bytes: size(64 << 10, STORE_BYTES_CEILING),
        "WAL growth that triggers a snapshot and log truncation";
    "snapshot_copies" "N" => settings.snapshot_copies: Optional("auto", count(1, 2)),
        "Copies of the snapshot files: 1, 2 or auto";
    "history_revisions" "N" => settings.history_revisions: HISTORY_REVISIONS,
        "Number of past revisions to retain, or unlimited";
    "history_age" "DURATION" => settings.history_age: Optional("unlimited", HISTORY_AGE),
        "Maximum age of retained revisions, or unlimited";
    "history_interval" "DURATION" => settings.history_interval: HISTORY_AGE,
        "Interval between automatic history compactions";
    "transfer_rate" "SIZE" => settings.transfer_rate: size(0, 1 << 40),
        "Rate limit for sending snapshots, in bytes per second";
    "backup_target" "TARGET" => settings.backup_target: Optional("off", BACKUP_TARGET),
        "Directory or S3 URL to which backups are enabled at startup";
    "memory_max" "SIZE" => memory_max: Optional("auto", size(MEMORY_BYTES_MIN, 1 << 50)),
        "Memory budget of the process, from which all other memory limits are derived";
    "store_max" "SIZE" => store_max: Optional("auto", size(1 << 20, STORE_BYTES_CEILING)),
        "Store size above which writes that add data are rejected";
    "value_cache" "SIZE" => value_cache: Optional("auto", size(0, STORE_BYTES_CEILING)),
        "Memory for large values; older values are read from files";
    "compression" "METHOD" => settings.compresses: COMPRESSION,
        "Compression of new values: zstd or off";
    "log_io" "MODE" => settings.log_io: LOG_IO,
        "I/O method for the WAL: write or map";
    "lease_reads" "BOOL" => settings.lease_reads: BOOLEAN,
        "Serve reads under a leader lease, without a quorum round trip: true or false";
    "slow_request" "DURATION" => settings.slow_request: SLOW_REQUEST,
        "Threshold for the slow-request log; 0s disables it";
    "log_format" "FORMAT" => log_format: LOG_FORMAT,
        "Log format: text or json";
    "log_level" "LEVEL" => log_level: LOG_LEVEL,
        "Minimum log level: error, warn, info, debug, trace or off";
};

pub(super) const NAME: CustomFormat<String> = CustomFormat {
    allowed: "1 to 32 characters of a-z, 0-9 and -, not starting or ending with -, such as \"n1\"",
    read: |text| is_name(text).then(|| text.to_owned()),
    show: String::clone,
};
const COMPRESSION: Choice<bool> = Choice(&[("zstd", true), ("off", false)]);
const DIRECTORY: CustomFormat<PathBuf> = CustomFormat {
    allowed: "a directory path",
    read: |text| (!text.is_empty()).then(|| text.into()),
    show: |path| path.to_string_lossy().into_owned(),
};
const OPTIONAL_FILE: Optional<CustomFormat<PathBuf>> =
    Optional("off", CustomFormat { allowed: "a file path", ..DIRECTORY });
const BACKUP_TARGET: CustomFormat<String> = CustomFormat {
    allowed: "an absolute path that all nodes share, or s3://BUCKET/PREFIX without credentials",
    read: |text| {
        let is_absolute = text.starts_with('/') || text.contains("://");
        Location::parse(text).ok().filter(|_| is_absolute).map(|location| location.to_string())
    },
    show: String::clone,
};
const LISTEN: CustomFormat<SocketAddr> = CustomFormat {
    allowed: "an IP address and a port from 1 to 65535, such as \"0.0.0.0:7001\"",
    read: |text| text.parse().ok().filter(|address: &SocketAddr| address.port() != 0),
    show: SocketAddr::to_string,
};
const OPTIONAL_LISTEN: Optional<CustomFormat<SocketAddr>> = Optional(
    "off",
    CustomFormat {
        allowed: "an IP address and a port from 1 to 65535, such as \"0.0.0.0:2379\"",
        ..LISTEN
    },
);
const ETCD_LISTEN: CustomFormat<EtcdUrl> = CustomFormat {
    allowed: "HOST:PORT addresses, each with an optional http:// or https://, such as \
         \"0.0.0.0:2379\"",
    read: |text| match text.parse::<SocketAddr>() {
        Ok(address) => EtcdUrl::parse(&address.to_string()),
        Err(_) => EtcdUrl::parse(text),
    },
    show: EtcdUrl::to_string,
};
/// A wildcard address is advertised only as a URL, which is how etcd's flags specify it.
const ETCD_ADVERTISE: CustomFormat<EtcdUrl> = CustomFormat {
    allowed: "URLs or reachable HOST:PORT addresses, such as \"n1.example:2379\"",
    read: |text| EtcdUrl::parse(text).filter(|url| url.is_tls.is_some() || !url.is_wildcard()),
    ..ETCD_LISTEN
};
const METRICS_LISTEN: CustomFormat<EtcdUrl> = CustomFormat {
    allowed: "http:// or https:// URLs with a port, such as \"http://127.0.0.1:2381\"",
    read: |text| EtcdUrl::parse(text).filter(|url| url.is_tls.is_some()),
    ..ETCD_LISTEN
};
const COMMON_NAME: CustomFormat<String> = CustomFormat {
    allowed: "common names, such as \"kube-apiserver-etcd-client\"",
    read: |text| (!text.is_empty()).then(|| text.to_owned()),
    show: String::clone,
};
const HOST: CustomFormat<String> = CustomFormat {
    allowed: "host names and IP addresses, such as \"app.example\"",
    read: |text| (is_host_name(text) || text.parse::<IpAddr>().is_ok()).then(|| text.to_owned()),
    ..COMMON_NAME
};
const CIPHER_SUITE: CustomFormat<String> = CustomFormat {
    allowed: "IANA cipher suite names, such as \"TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256\"",
    read: |text| text.starts_with("TLS_").then(|| text.to_owned()),
    ..COMMON_NAME
};
const TLS_VERSION: Choice<TlsVersion> =
    Choice(&[("1.2", TlsVersion::V1_2), ("1.3", TlsVersion::V1_3)]);
const ROLE: Choice<Role> =
    Choice(&[("admin", Role::Admin), ("readwrite", Role::ReadWrite), ("readonly", Role::ReadOnly)]);
const HOSTS: CustomFormat<Vec<String>> = CustomFormat {
    allowed: "comma-separated host names, such as \"db.example,n1.example\", or \"\"",
    read: |text| {
        let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
        let is_host = |name: &&str| *name == "*" || check_address(&format!("{name}:1")).is_ok();
        let names: Vec<&str> = names.collect();
        let all = names.iter().all(is_host);
        all.then(|| names.iter().map(|name| name.to_ascii_lowercase()).collect())
    },
    show: |names| names.join(","),
};
const ETCD_TLS: Choice<EtcdTls> =
    Choice(&[("mutual", EtcdTls::Mutual), ("server", EtcdTls::Server), ("off", EtcdTls::Off)]);
const LOG_IO: Choice<LogIo> = Choice(&[("write", LogIo::Write), ("map", LogIo::Map)]);
const LOG_FORMAT: Choice<LogFormat> =
    Choice(&[("text", LogFormat::Text), ("json", LogFormat::Json)]);
const LOG_LEVEL: Choice<LevelFilter> = Choice(&[
    ("error", LevelFilter::ERROR),
    ("warn", LevelFilter::WARN),
    ("info", LevelFilter::INFO),
    ("debug", LevelFilter::DEBUG),
    ("trace", LevelFilter::TRACE),
    ("off", LevelFilter::OFF),
]);
const BOOLEAN: CustomFormat<bool> = CustomFormat {
    allowed: "true or false",
    read: |text| text.parse().ok(),
    show: bool::to_string,
};
const TOKEN_TTL: Bounds<Duration> = time(Duration::from_secs(1), Duration::from_secs(31_557_600));
const PROGRESS: Bounds<Duration> = time(Duration::from_millis(100), Duration::from_secs(86_400));
const SLOW_REQUEST: Bounds<Duration> = time(Duration::ZERO, Duration::from_secs(3600));
const HEARTBEAT: Bounds<Duration> = time(Duration::from_millis(1), Duration::from_secs(12));
const ELECTION_TIMEOUT: Bounds<Duration> = time(Duration::from_millis(5), Duration::from_secs(60));
/// Range of `certificate_life`. The minimum leaves time to renew and reload a certificate.
const CERTIFICATE_LIFETIME: Optional<Bounds<Duration>> =
    Optional("auto", time(Duration::from_secs(30), Duration::from_secs(315_576_000)));
const HISTORY_REVISIONS: Optional<Bounds<u64>> = Optional("unlimited", count(0, INDEX_MAX));
/// Range of `history_age`: up to 10 years.
const HISTORY_AGE: Bounds<Duration> = time(Duration::ZERO, Duration::from_secs(315_576_000));
/// Minimum WAL segment size. Below it, segment headers and rotation cost more than the entries.
const SEGMENT_BYTES_MIN: u64 = 64 << 10;
const SEGMENT: Optional<Bounds<u64>> =
    Optional("auto", blocks(SEGMENT_BYTES_MIN, crate::wal::SEGMENT_BYTES_MAX));
/// Minimum `memory_max`.
pub const MEMORY_BYTES_MIN: u64 = 64 << 20;
/// Maximum `store_max`, set by the per-process limit on memory mappings (at least 2 MiB each).
pub(super) const STORE_BYTES_CEILING: u64 = 128 << 30;

const _: () = assert!(SEGMENT_BYTES_MIN >= crate::wal::SEGMENT_BYTES_MIN);
