//! Loads a node's settings from `node.toml`, environment variables and command-line flags.
//!
//! All three sources supply text values under the same keys. The result is a [`Config`], which
//! contains the [`Settings`], or the first [`enum@Error`]. Missing certificates, ports in use and
//! corrupt data directories are detected only later, when they are used.
//!
//! `keys` is the table of keys, `forms` defines value formats and ranges, and `machine` derives
//! defaults from system resources. The repository's `node.toml` is the commented sample.
//!
//! # Invariants
//!
//! - Flags override environment variables, which override the file, which overrides the defaults.
//! - Every error gives the source (file and line, variable or flag), the key and the allowed
//!   values.
//! - A returned `Config` has passed every rule in `check`.
//! - Relative paths are relative to the current directory, not to the file.

mod addresses;
mod args;
mod check;
mod conf;
mod file;
mod forms;
mod keys;
mod machine;
mod paths;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use thiserror::Error;
use tracing::level_filters::LevelFilter;

use self::machine::Machine;
use crate::pki::Role;
use crate::proto::limits::{TXN_OPERATIONS_MAX_DEFAULT, VALUE_BYTES_MAX_DEFAULT};
use crate::proto::mode::Mode;
use crate::server::{
    EtcdMemberSettings, EtcdPort, EtcdTls, HttpPort, LogIo, Member, MemoryBudget, Settings,
    ThreadLayout,
};
use crate::text_input::{self, SETTINGS_BYTES_MAX};
use crate::tls::{ExternalFiles, TlsPolicy};
use crate::{diagnostics, disk};

pub use args::ConfigArgs;
pub(crate) use check::{ROOT_PASSWORD_VARIABLE, root_password_warning};
pub(crate) use file::members_toml;
pub use forms::{
    BACKUP_INTERVAL, Bounds, LEASE_TTL, REVISION, SKIPPED_REVISIONS, TIMEOUT, TIMEOUT_OR_ZERO,
    TOP_INTERVAL, VALUE_SIZE, ValueFormat, count, size,
};
pub use forms::{parse_size, show_size};
pub use keys::{KEYS, Key, MEMORY_BYTES_MIN};
pub(crate) use paths::unexpanded_prefix;

/// The configuration of `quicraft node`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The settings passed to the server.
    pub settings: Settings,
    /// The log line format.
    pub log_format: diagnostics::LogFormat,
    /// The minimum level of logged messages.
    pub log_level: LevelFilter,
    /// How the node logs if it was started with etcd's flags.
    pub etcd_logging: Option<diagnostics::EtcdLogging>,
    /// One-line warnings about settings that are valid but not recommended.
    pub warnings: Vec<String>,
    /// One-line notes about defaults that were derived from this machine.
    pub notes: Vec<String>,
    /// The configured `memory_max`; `None` for `auto`.
    memory_max: Option<u64>,
    /// The configured `store_max`; `None` for `auto`.
    store_max: Option<u64>,
    value_cache: Option<u64>,
    segment: Option<u64>,
    api_threads: Option<usize>,
    /// The source of each key that was set explicitly.
    origins: BTreeMap<&'static str, Origin>,
    /// The source of each member, in the order of `settings.members`.
    member_origins: Vec<Origin>,
}

impl Config {
    /// Reads the file at `path`, if given, then applies environment variables (looked up with
    /// `variable`) and `flags` (key and value). `members_from` is a file in `node0ip=…` /
    /// `node0port=…` format that replaces the member list.
    ///
    /// # Errors
    /// The first error; see [`enum@Error`].
    pub fn load(
        path: Option<&Path>,
        variable: impl Fn(&str) -> Option<OsString>,
        flags: &[(&'static str, String)],
        members_from: Option<&Path>,
    ) -> Result<Self, Error> {
        let mut config = Self::blank();
        if let Some(path) = path {
            file::read(&mut config, path, &read(path)?)?;
            config.settings.file = Some(path.to_owned());
        }
        for key in &KEYS {
            let name = key.variable();
            if let Some(value) = variable(&name) {
                let value = value.into_string().map_err(|_| Error::NotText(name.clone()))?;
                config.set(key, &value, Origin::Variable(name))?;
            }
        }
        config.set_flags(flags)?;
        if let Some(path) = members_from {
            config.replace_members(path)?;
        }
        let mut config = config.finish(Machine::detect())?;
        let is_set = |name: &str| variable(name).is_some_and(|value| !value.is_empty());
        config.warnings.extend(root_password_warning(is_set));
        Ok(config)
    }

    /// Reads the members, with their sources, from a `node0ip=…` / `node0port=…` file.
    ///
    /// # Errors
    /// The first error in the file.
    pub fn members_from(path: &Path) -> Result<Vec<(Member, Origin)>, Error> {
        let mut config = Self::blank();
        config.replace_members(path)?;
        check::check_list(&config)?;
        Ok(config.settings.members.into_iter().zip(config.member_origins).collect())
    }

    /// Parses the text of a file, ignoring variables and flags. `path` is used only in messages.
    ///
    /// # Errors
    /// See [`Config::load`].
    pub fn parse(path: &Path, text: &str) -> Result<Self, Error> {
        let mut config = Self::blank();
        file::read(&mut config, path, text)?;
        config.finish(Machine::detect())
    }

    /// Checks the syntax of a file and its values, which variables and flags may still complete.
    pub(crate) fn check_file(path: &Path) -> Result<(), Error> {
        file::read(&mut Self::blank(), path, &read(path)?)
    }

    /// The defaults, without members or the derived values that [`Config::finish`] adds.
    fn blank() -> Self {
        let listen = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Self {
            settings: Settings {
                file: None,
                name: "n1".to_owned(),
                data: PathBuf::from("data/n1"),
                certs: PathBuf::from("certs"),
                certificate_life: None,
                peer_listen: listen(7101),
                client_listen: Some(listen(7001)),
                etcd: Self::blank_etcd_port(),
                http: HttpPort::default(),
                members: Vec::new(),
                etcd_member: None,
                heartbeat: Duration::from_millis(50),
                election_timeout: Duration::from_millis(300),
                value_bytes_max: VALUE_BYTES_MAX_DEFAULT,
                txn_operations_max: TXN_OPERATIONS_MAX_DEFAULT,
                segment_bytes: 0,
                snapshot_log_bytes: Settings::SNAPSHOT_LOG_BYTES,
                snapshot_copies: None,
                history_revisions: Some(1_000_000),
                history_age: Some(Duration::from_hours(7 * 24)),
                history_interval: Duration::ZERO,
                transfer_rate: 256 << 20,
                backup_target: None,
                memory: MemoryBudget::AMPLE,
                threads: ThreadLayout::MINIMAL,
                store_bytes_max: 0,
                value_cache_bytes: 0,
                quota_bytes: None,
                compresses: true,
                snapshot_store_bytes_max: 0,
                store_address_bytes: 0,
                store_shard_bytes: 0,
                store_split_bytes_max: 0,
                log_io: LogIo::default(),
                lease_reads: false,
                slow_request: Duration::from_millis(100),
            },
            log_format: diagnostics::LogFormat::Text,
            log_level: LevelFilter::INFO,
            etcd_logging: None,
            warnings: Vec::new(),
            notes: Vec::new(),
            memory_max: None,
            store_max: None,
            value_cache: None,
            api_threads: None,
            segment: None,
            origins: BTreeMap::new(),
            member_origins: Vec::new(),
        }
    }

    fn blank_etcd_port() -> EtcdPort {
        EtcdPort {
            listen: Vec::new(),
            advertise: Vec::new(),
            metrics_listen: Vec::new(),
            tls: EtcdTls::Mutual,
            external: ExternalFiles::default(),
            role: Role::Admin,
            has_certificate_users: true,
            policy: TlsPolicy::default(),
            is_insecure: false,
            token_ttl: Duration::from_secs(300),
            root_password_file: None,
            bcrypt_cost: 10,
            jwt: None,
            has_gateway: true,
            has_kv_route: true,
            cors_origins: Vec::new(),
            host_whitelist: Vec::new(),
            keep_alive: Default::default(),
            has_v2_flag: false,
            has_strict_reconfig: false,
            progress: Duration::from_secs(600),
        }
    }

    /// Loads settings that were translated from etcd's flags, to which its messages refer. The
    /// caller fills in `settings.etcd_member`.
    pub(crate) fn for_etcd_flags(keys: &[(&'static str, String)]) -> Result<Self, Error> {
        let mut config = Self::blank();
        config.settings.etcd_member = Some(EtcdMemberSettings::default());
        // A proxy in front of etcd may restrict its paths, and knows nothing of this one.
        config.settings.etcd.has_kv_route = false;
        config.set_flags(keys)?;
        config.finish(Machine::detect())
    }

    fn set_flags(&mut self, flags: &[(&'static str, String)]) -> Result<(), Error> {
        flags.iter().try_for_each(|(name, value)| {
            let origin = Origin::Flag(format!("--{}", name.replace('_', "-")));
            self.set(Key::named(name, &origin)?, value, origin)
        })
    }

    /// Parses and sets the value of one key.
    fn set(&mut self, key: &'static Key, value: &str, origin: Origin) -> Result<(), Error> {
        if key.field.set(self, value).is_none() {
            let allowed = key.field.allowed();
            let key = key.name.to_owned();
            // An invalid URL may contain credentials.
            let value = if key == "backup_target" { "…" } else { value }.to_owned();
            return Err(Error::BadValue { origin, key, value, allowed });
        }
        self.origins.insert(key.name, origin);
        Ok(())
    }

    fn replace_members(&mut self, path: &Path) -> Result<(), Error> {
        // Decode lossily, because comments in the file may not be UTF-8.
        let text = String::from_utf8_lossy(&read_bytes(path)?).into_owned();
        let members = conf::parse(path, &text)?.into_iter();
        let origin = |line| Origin::File { path: path.to_owned(), line };
        (self.settings.members, self.member_origins) =
            members.map(|(member, line)| (member, origin(line))).unzip();
        Ok(())
    }

    /// Fills in values derived from other settings and from the machine, and validates the result.
    fn finish(mut self, machine: Machine) -> Result<Self, Error> {
        if self.settings.members.is_empty() {
            // Without a member list, the node forms a single-node cluster.
            let client = self.settings.client_listen.unwrap_or(self.settings.peer_listen);
            self.settings.members = vec![Member {
                id: 1,
                name: self.settings.name.clone(),
                peer_address: self.settings.peer_listen.to_string(),
                client_address: client.to_string(),
            }];
            self.member_origins = vec![Origin::Default];
        }
        let machine = machine.limited_to(self.memory_max).with_api_threads(self.api_threads);
        let settings = &mut self.settings;
        settings.memory = machine.budget(settings.value_bytes_max);
        settings.threads = machine.threads;
        let disk = disk::disk_bytes(&settings.data);
        settings.segment_bytes = self.segment.unwrap_or_else(|| machine.segment_bytes(disk));
        settings.store_bytes_max = self.store_max.unwrap_or_else(|| machine.store_bytes());
        settings.value_cache_bytes =
            self.value_cache.unwrap_or_else(|| machine.value_cache_bytes(self.store_max));
        settings.store_address_bytes = machine.arena_bytes(settings.store_bytes_max);
        settings.store_shard_bytes = machine.shard_bytes(settings.store_bytes_max);
        settings.store_split_bytes_max =
            settings.memory.compacting_store_bytes(settings.store_bytes_max);
        // With `auto`, accept larger snapshots: a peer with more memory may have a larger store.
        settings.snapshot_store_bytes_max = if settings.evicts_values() {
            settings.store_address_bytes
        } else {
            self.store_max.unwrap_or(settings.store_bytes_max.max(SNAPSHOT_STORE_BYTES))
        };
        if let (None, Some(memory)) = (self.store_max, machine.memory) {
            let limit = match settings.mode() {
                Mode::Native => "store_max",
                // This is not the quota, which also counts the values in files.
                Mode::EtcdFlags => "the limit on keys and cached values",
            };
            self.notes.push(format!(
                "{limit} is {} (auto, from available memory: {memory})",
                show_size(settings.store_bytes_max)
            ));
        }
        check::check(&self, machine)?;
        self.warnings = check::warnings(&self.settings, machine);
        if self.settings.mode() == Mode::Native {
            self.check_unexpanded_paths()?;
            self.warnings.extend(self.address_warnings());
        }
        Ok(self)
    }

    fn origin(&self, key: &str) -> Origin {
        self.origins.get(key).cloned().unwrap_or(Origin::Default)
    }
}

/// With `store_max = "auto"`, a node always accepts a snapshot of a store up to this size.
const SNAPSHOT_STORE_BYTES: u64 = 8 << 30;

/// The source of a configuration value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A line in a file, numbered from 1.
    File { path: PathBuf, line: usize },
    /// An environment variable.
    Variable(String),
    /// A command-line flag.
    Flag(String),
    /// The built-in default.
    Default,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, line } => write!(f, "{}:{line}", path.display()),
            Self::Variable(name) => write!(f, "variable {name}"),
            Self::Flag(name) => write!(f, "flag {name}"),
            Self::Default => write!(f, "default"),
        }
    }
}

/// A configuration error. Each message is one line and says what to change.
#[derive(Debug, Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    /// The file is malformed.
    #[error("{origin}: {reason}")]
    Syntax { origin: Origin, reason: String },
    /// The key is unknown.
    #[error("{origin}: unknown key `{key}`; {advice}")]
    UnknownKey { origin: Origin, key: String, advice: String },
    /// A required key is missing.
    #[error("{origin}: `{key}` is missing; expected {allowed}")]
    Missing { origin: Origin, key: String, allowed: String },
    /// The value is malformed or out of range.
    #[error("{origin}: {key} = {value:?} is invalid; expected {allowed}")]
    BadValue { origin: Origin, key: String, value: String, allowed: String },
    /// An environment variable is not valid UTF-8.
    #[error("variable {0}: the value is not valid UTF-8")]
    NotText(String),
    /// The value is well-formed, but violates a validation rule.
    #[error("{origin}: {rule}")]
    Rule { origin: Origin, rule: String },
}

fn read(path: &Path) -> Result<String, Error> {
    let text = text_input::into_string(read_bytes(path)?);
    text.map_err(|source| Error::Read { path: path.to_owned(), source })
}

fn read_bytes(path: &Path) -> Result<Vec<u8>, Error> {
    let text =
        std::fs::File::open(path).and_then(|file| text_input::read_all(file, SETTINGS_BYTES_MAX));
    text.map_err(|source| Error::Read { path: path.to_owned(), source })?.ok_or_else(|| {
        let reason =
            format!("file too large: a configuration is limited to {SETTINGS_BYTES_MAX} bytes");
        Error::Syntax { origin: Origin::File { path: path.to_owned(), line: 1 }, reason }
    })
}

#[cfg(test)]
mod tests;
