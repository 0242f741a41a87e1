//! The settings of a node, from `node.toml`, the environment and the command line.
//!
//! **In and out:** the text of the file, `QUICRAFT_*` variables and flags go in, all of them as
//! text under the same keys. A [`Config`] comes out, or the first [`enum@Error`], which says what
//! to change. [`Settings`] are made of a `Config`.
//!
//! **Always:** a flag overrides a variable, a variable the file, and the file the default. Every
//! error names the place (file and line, variable or flag), the key and the allowed values. A
//! `Config` that comes out passed every rule in `check`. Relative paths are relative to the current
//! directory, not to the file.
//!
//! **Left out:** missing certificates, taken ports and damaged data directories, which are found
//! when they are used.
//!
//! **More:** `keys` is the table of keys, `forms` has the forms of values and their ranges,
//! `machine` the defaults from memory. `node.toml` at the top of the repository is the commented
//! sample.

mod check;
mod conf;
mod file;
mod forms;
mod keys;
mod machine;
mod print;
mod units;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use thiserror::Error;
use tracing::level_filters::LevelFilter;

use self::machine::Machine;
use crate::proto::limits::{TXN_OPERATIONS_MAX_DEFAULT, VALUE_BYTES_MAX_DEFAULT};
use crate::server::{EtcdPort, EtcdTls, HttpPort, LogIo, Member, Settings};
use crate::{diagnostics, disk};

pub use forms::{
    Bounds, Form, LEASE_TIME, REVISION, SKIPPED_REVISIONS, VALUE_SIZE, WAIT, WAIT_OR_NONE, count,
    size,
};
pub use keys::{KEYS, Key};
pub use units::{parse_size, parse_time, show_size};

/// The configuration of `quicraft node`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The settings of the node itself.
    pub settings: Settings,
    /// The form of log lines.
    pub log_format: diagnostics::Form,
    /// The least important level of messages that are shown.
    pub log_level: LevelFilter,
    /// Settings that are allowed but unwise, one line each.
    pub warnings: Vec<String>,
    /// Defaults that depend on the machine, one line each.
    pub notes: Vec<String>,
    /// The configured value; `None` for the machine's default.
    store_max: Option<u64>,
    segment: Option<u64>,
    api_threads: Option<usize>,
    /// The place that each key came from; the others have their defaults.
    origins: BTreeMap<&'static str, Origin>,
    /// The place of each member, in the order of `settings.members`.
    member_origins: Vec<Origin>,
}

impl Config {
    /// Reads the file at `path`, if there is one. Then applies `variable` (a look-up of environment
    /// variables) and `flags` (key and value) over it. `members_from` names a file in the form
    /// `node0ip=…` / `node0port=…` that replaces the member list.
    ///
    /// # Errors
    /// The first error; see [`enum@Error`].
    pub fn gather(
        path: Option<&Path>,
        variable: impl Fn(&str) -> Option<OsString>,
        flags: &[(&'static str, String)],
        members_from: Option<&Path>,
    ) -> Result<Self, Error> {
        let mut config = Self::blank();
        if let Some(path) = path {
            file::read(&mut config, path, &read(path)?)?;
        }
        for key in &KEYS {
            let name = key.variable();
            if let Some(value) = variable(&name) {
                let value = value.into_string().map_err(|_| Error::NotText(name.clone()))?;
                config.set(key, &value, Origin::Variable(name))?;
            }
        }
        for (name, value) in flags {
            let origin = Origin::Flag(format!("--{}", name.replace('_', "-")));
            config.set(Key::named(name, &origin)?, value, origin)?;
        }
        if let Some(path) = members_from {
            config.replace_members(path)?;
        }
        config.finish(Machine::look())
    }

    /// The members of a file in the form `node0ip=…` / `node0port=…`, each with its place.
    ///
    /// # Errors
    /// The first error in the file.
    pub fn members_from(path: &Path) -> Result<Vec<(Member, Origin)>, Error> {
        let mut config = Self::blank();
        config.replace_members(path)?;
        check::check_list(&config)?;
        Ok(config.settings.members.into_iter().zip(config.member_origins).collect())
    }

    /// The configuration from the text of a file alone; `path` is for messages.
    ///
    /// # Errors
    /// As [`Config::gather`].
    pub fn parse(path: &Path, text: &str) -> Result<Self, Error> {
        let mut config = Self::blank();
        file::read(&mut config, path, text)?;
        config.finish(Machine::look())
    }

    /// All defaults, without members and without the values that [`Config::finish`] adds.
    fn blank() -> Self {
        let listen = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Self {
            settings: Settings {
                name: "n1".to_owned(),
                data: PathBuf::from("data/n1"),
                certs: PathBuf::from("certs"),
                certificate_life: MONTH * 3,
                peer_listen: listen(7101),
                client_listen: listen(7001),
                etcd: EtcdPort {
                    listen: None,
                    advertise: None,
                    tls: EtcdTls::Mutual,
                    is_insecure: false,
                    token_ttl: Duration::from_secs(300),
                    progress: Duration::from_secs(600),
                    threads: 0,
                },
                http: HttpPort::default(),
                members: Vec::new(),
                heartbeat: Duration::from_millis(50),
                election_timeout: Duration::from_millis(300),
                value_bytes_max: VALUE_BYTES_MAX_DEFAULT,
                txn_operations_max: TXN_OPERATIONS_MAX_DEFAULT,
                segment_bytes: 0,
                snapshot_log_bytes: 256 << 20,
                history_revisions: 1_000_000,
                history_age: Duration::from_secs(3600),
                transfer_rate: 256 << 20,
                store_bytes_max: 0,
                snapshot_store_bytes_max: 0,
                store_address_bytes: 0,
                store_part_bytes: 0,
                store_division_bytes_max: 0,
                log_io: LogIo::Write,
                lease_reads: false,
                slow_request: Duration::from_millis(100),
            },
            log_format: diagnostics::Form::Text,
            log_level: LevelFilter::INFO,
            warnings: Vec::new(),
            notes: Vec::new(),
            store_max: None,
            api_threads: None,
            segment: None,
            origins: BTreeMap::new(),
            member_origins: Vec::new(),
        }
    }

    /// Sets one key from its text.
    fn set(&mut self, key: &'static Key, value: &str, origin: Origin) -> Result<(), Error> {
        if key.field.set(self, value).is_none() {
            let (key, allowed) = (key.name.to_owned(), key.field.allowed());
            return Err(Error::BadValue { origin, key, value: value.to_owned(), allowed });
        }
        self.origins.insert(key.name, origin);
        Ok(())
    }

    fn replace_members(&mut self, path: &Path) -> Result<(), Error> {
        // Comments may be in any encoding.
        let text = String::from_utf8_lossy(&read_bytes(path)?).into_owned();
        let members = conf::parse(path, &text)?.into_iter();
        let place = |line| Origin::File { path: path.to_owned(), line };
        (self.settings.members, self.member_origins) =
            members.map(|(member, line)| (member, place(line))).unzip();
        Ok(())
    }

    /// Adds values that depend on others and on the machine, and checks every rule.
    fn finish(mut self, machine: Machine) -> Result<Self, Error> {
        if self.settings.members.is_empty() {
            // A node without other members is a cluster of its own.
            self.settings.members = vec![Member {
                id: 1,
                name: self.settings.name.clone(),
                peer_address: self.settings.peer_listen.to_string(),
                client_address: self.settings.client_listen.to_string(),
            }];
            self.member_origins = vec![Origin::Default];
        }
        let settings = &mut self.settings;
        settings.etcd.threads = self.api_threads.unwrap_or_else(|| machine.api_threads());
        let disk = disk::disk_bytes(&settings.data);
        settings.segment_bytes = self.segment.unwrap_or_else(|| machine.segment_bytes(disk));
        settings.store_bytes_max = self.store_max.unwrap_or_else(|| machine.store_bytes());
        settings.store_address_bytes = machine.arena_bytes(settings.store_bytes_max);
        settings.store_part_bytes = machine.part_bytes(settings.store_bytes_max);
        settings.store_division_bytes_max = machine.division_bytes(settings.store_bytes_max);
        // Another node may have more memory, and therefore a greater store.
        settings.snapshot_store_bytes_max =
            self.store_max.unwrap_or(settings.store_bytes_max.max(SNAPSHOT_STORE_BYTES));
        if let (None, Some(memory)) = (self.store_max, machine.memory) {
            self.notes.push(format!(
                "store_max is {}, which follows from the memory that there is: {memory}",
                show_size(settings.store_bytes_max)
            ));
        }
        check::check(&self, machine)?;
        self.warnings = check::warnings(&self.settings, machine);
        Ok(self)
    }

    fn origin(&self, key: &str) -> Origin {
        self.origins.get(key).cloned().unwrap_or(Origin::Default)
    }
}

/// The least size of a leader's store that is accepted, unless `store_max` sets another one.
const SNAPSHOT_STORE_BYTES: u64 = 8 << 30;

/// The place where a value was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// In a file, whose lines count from 1.
    File { path: PathBuf, line: usize },
    /// In this environment variable.
    Variable(String),
    /// In this flag.
    Flag(String),
    /// Nowhere: it is the default.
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

/// Why there is no configuration. Each message is one line and says what to change.
#[derive(Debug, Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    /// The file has another form than expected.
    #[error("{origin}: {reason}")]
    Syntax { origin: Origin, reason: String },
    /// There is no such key.
    #[error("{origin}: unknown key `{key}`; allowed are {allowed}")]
    UnknownKey { origin: Origin, key: String, allowed: String },
    /// A key is missing.
    #[error("{origin}: `{key}` is missing; give {allowed}")]
    Missing { origin: Origin, key: String, allowed: String },
    /// The value cannot be understood.
    #[error("{origin}: {key} = {value:?} is not allowed; give {allowed}")]
    BadValue { origin: Origin, key: String, value: String, allowed: String },
    /// The value of a variable is no text.
    #[error("variable {0}: its value is no UTF-8; give text")]
    NotText(String),
    /// The value is valid but breaks a rule.
    #[error("{origin}: {rule}")]
    Rule { origin: Origin, rule: String },
}

/// Longest file that is read as a configuration. A longer one is certainly another file.
const FILE_BYTES_MAX: u64 = 1 << 20;

fn read(path: &Path) -> Result<String, Error> {
    let utf8 = String::from_utf8(read_bytes(path)?);
    utf8.map_err(|error| Error::Read {
        path: path.to_owned(),
        source: std::io::Error::new(std::io::ErrorKind::InvalidData, error),
    })
}

fn read_bytes(path: &Path) -> Result<Vec<u8>, Error> {
    let failed = |source| Error::Read { path: path.to_owned(), source };
    let mut bytes = Vec::new();
    // The length of a device is meaningless.
    let file = std::fs::File::open(path).map_err(failed)?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        let reason = format!("too long: a configuration has at most {FILE_BYTES_MAX} bytes");
        let origin = Origin::File { path: path.to_owned(), line: 1 };
        return Err(Error::Syntax { origin, reason });
    }
    Ok(bytes)
}

/// As the configuration counts it: a twelfth of 365.25 days.
const MONTH: Duration = Duration::from_secs(2_630_016);

#[cfg(test)]
mod tests;
