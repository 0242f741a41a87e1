//! Translates etcd's flags into node settings, except for the cluster's, which `cluster` adds.

use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use super::extras::Extras;
use super::options::{Options, has_dual_stack};
use super::values::{self, Values};
use crate::cli::console::environment::check_names;
use crate::cli::console::{Failure, Result};
use crate::config::{Config, KEYS, root_password_warning, show_size};
use crate::datadir::EtcdDir;
use crate::proto::limits::{TXN_OPERATIONS_CEILING, VALUE_BYTES_CEILING};
use crate::proto::mode::Mode;
use crate::server::EtcdUrl;

/// Node settings in the form that [`Config::load`] takes.
#[derive(Debug, Default)]
pub(super) struct Translation {
    pub(super) keys: Vec<(&'static str, String)>,
    pub(super) extras: Extras,
    pub(super) warnings: Vec<String>,
}

pub(super) fn translate(
    values: &Values,
    options: &Options,
    environment: &[(OsString, OsString)],
) -> Result<Translation> {
    let known = KEYS.iter().map(|key| key.variable()).chain(CLIENT_VARIABLES.map(str::to_owned));
    let known = known.chain([BINARY_VARIABLE, STAGE_VARIABLE].map(str::to_owned));
    let help = "quicraft manual drop-in.md";
    let known = known.chain([crate::startup::takeover::etcd_check::VERSION_VARIABLE.to_owned()]);
    let warnings =
        check_names(&known.collect(), help, environment.iter().cloned()).map_err(Failure::usage)?;
    let mut translation = Translation { warnings, ..Translation::default() };
    for (name, value) in environment {
        let Some(key) = KEYS.iter().find(|key| *name == *key.variable()) else { continue };
        if NATIVE_KEYS.contains(&key.name) {
            translation.set(key.name, value.to_string_lossy());
        } else if !CLIENT_VARIABLES.contains(&key.variable().as_str()) {
            translation.warnings.push(format!(
                "ignoring environment variable {}: it does not apply with etcd's flags",
                key.variable()
            ));
        }
    }
    // Load the variables as such, so that an error refers to them.
    let variable = |name: &str| {
        let is_native =
            KEYS.iter().any(|it| NATIVE_KEYS.contains(&it.name) && it.variable() == name);
        environment.iter().find(|it| is_native && it.0 == name).map(|(_, value)| value.clone())
    };
    let native = Config::load(None, variable, &[], None)?.settings;
    let is_set = |name: &str| environment.iter().any(|it| it.0 == name && !it.1.is_empty());
    translation.warnings.extend(root_password_warning(is_set));
    translation.extras = Extras::new(values, &mut translation.warnings)?;
    translation.extras.value_cache_bytes = native.value_cache_bytes;
    translation.store_quota(values, native.store_bytes_max);
    translation.set("data", EtcdDir::new(&options.data_dir).node_dir().display());
    translation.set("certs", options.data_dir.join("certs").display());
    translation.listeners(options);
    translation.client_tls(values, options)?;
    translation.timeouts(values)?;
    translation.history(values)?;
    translation.limits(values);
    translation.set_some("log_level", values.choice("log-level", &LOG_LEVELS)?);
    let format = values.choice("log-format", &[("json", "json"), ("console", "text")])?;
    translation.set("log_format", format.unwrap_or("json"));
    Ok(translation)
}

impl Translation {
    fn set(&mut self, key: &'static str, value: impl ToString) {
        self.keys.push((key, value.to_string()));
    }

    fn set_some(&mut self, key: &'static str, value: Option<impl ToString>) {
        self.keys.extend(value.map(|value| (key, value.to_string())));
    }

    fn set_list(&mut self, key: &'static str, items: &[impl ToString]) {
        let items: Vec<_> = items.iter().map(ToString::to_string).collect();
        self.set_some(key, Some(items.join(",")).filter(|list| !list.is_empty()));
    }

    /// Sets a file name in a form that cannot be mistaken for the keyword `off`.
    fn set_file(&mut self, key: &'static str, file: Option<&Path>) {
        self.set_some(key, file.map(|file| Path::new(".").join(file).display().to_string()));
    }

    /// Sets a number, followed by `unit`, to the nearest value within `range`.
    fn set_within(
        &mut self,
        key: &'static str,
        wanted: i128,
        range: RangeInclusive<i128>,
        unit: &str,
    ) {
        let value = wanted.clamp(*range.start(), *range.end());
        if value != wanted {
            let flag = Mode::EtcdFlags.setting(key);
            self.warnings.push(format!("{flag} is {value}{unit}, the nearest to {wanted}{unit}"));
        }
        self.set(key, format!("{value}{unit}"));
    }

    fn listeners(&mut self, options: &Options) {
        self.set("client_listen", "off");
        // In etcd, 0.0.0.0 also accepts IPv6.
        let is_ipv6 = has_dual_stack()
            || options.advertise_client_urls.iter().any(|url| url.address.starts_with('['));
        let bound = |urls: &[EtcdUrl]| -> Vec<EtcdUrl> {
            let dual =
                |url: &EtcdUrl| match url.address.strip_prefix("0.0.0.0:").filter(|_| is_ipv6) {
                    Some(port) => EtcdUrl { is_tls: url.is_tls, address: format!("[::]:{port}") },
                    None => url.clone(),
                };
            urls.iter().map(dual).collect()
        };
        self.set_list("etcd_listen", &bound(&options.listen_client_urls));
        self.set_list("etcd_advertise", &options.advertise_client_urls);
        self.set_list("etcd_metrics_listen", &bound(&options.listen_metrics_urls));
        // An http:// URL is an explicit request for plaintext.
        self.set("etcd_insecure", true);
        self.set("http_hosts", "*");
    }

    fn client_tls(&mut self, values: &Values, options: &Options) -> Result {
        let tls = &options.client_tls;
        let min = values.choice("tls-min-version", &TLS_VERSIONS)?;
        let max = values.choice("tls-max-version", &TLS_VERSIONS)?;
        if max.is_some() && min > max {
            return Err(values.error("tls-max-version", "it is lower than --tls-min-version"));
        }
        let is_tls = |url: &EtcdUrl| url.is_https();
        if !options.listen_client_urls.iter().chain(&options.listen_metrics_urls).any(is_tls) {
            self.set("etcd_tls", "off");
            return Ok(());
        }
        // etcd requires a client certificate whenever it has a CA, even without --client-cert-auth.
        self.set("etcd_tls", if tls.trusted_ca_file.is_some() { "mutual" } else { "server" });
        self.set("etcd_cert_users", tls.client_cert_auth);
        self.set_file("etcd_cert", tls.cert_file.as_deref());
        self.set_file("etcd_key", tls.key_file.as_deref());
        self.set_file("etcd_ca", tls.trusted_ca_file.as_deref());
        self.set_file("etcd_crl", tls.crl_file.as_deref());
        self.set_list("etcd_allowed_names", &tls.allowed_names);
        self.set_list("etcd_allowed_hosts", &tls.allowed_hosts);
        self.set_some("etcd_tls_min", min);
        self.set_some("etcd_tls_max", max);
        self.set_list("etcd_ciphers", &values.list("cipher-suites"));
        Ok(())
    }

    fn timeouts(&mut self, values: &Values) -> Result {
        let heartbeat = values.integer("heartbeat-interval").unwrap_or(100);
        let election = values.integer("election-timeout").unwrap_or(1000);
        if heartbeat < 1 {
            return Err(values.error("heartbeat-interval", "it must be at least 1"));
        }
        if !(5 * heartbeat..=ELECTION_TIMEOUT_MS_MAX).contains(&election) {
            let why = format!(
                "{election} is invalid; expected at least 5 times --heartbeat-interval \
                 ({heartbeat}), and at most {ELECTION_TIMEOUT_MS_MAX}"
            );
            return Err(values.error("election-timeout", why));
        }
        self.set("heartbeat", format!("{heartbeat}ms"));
        self.set("election_timeout", format!("{election}ms"));
        // In each of these flags, 0 selects the default.
        let millis = |name| values.duration(name).filter(|time| !time.is_zero()).map(as_millis);
        let progress = millis("watch-progress-notify-interval").unwrap_or(600_000);
        self.set_within("etcd_progress", progress, 100..=86_400_000, "ms");
        let slow = millis("warning-unary-request-duration").unwrap_or(300);
        self.set_within("slow_request", slow, 1..=3_600_000, "ms");
        let ttl = values.integer("auth-token-ttl").filter(|ttl| *ttl != 0).unwrap_or(300);
        self.set_within("etcd_token_ttl", ttl, 1..=YEAR_S, "s");
        Ok(())
    }

    fn history(&mut self, values: &Values) -> Result {
        const RETENTION: &str = "auto-compaction-retention";
        let modes = [("periodic", false), ("revision", true)];
        let is_by_revision = values.choice("auto-compaction-mode", &modes)?.unwrap_or(false);
        let text = values.text(RETENTION).unwrap_or("0");
        let invalid = |expected| values.error(RETENTION, format!("{text:?} is not {expected}"));
        let count = text.parse::<u32>().ok().map(i128::from);
        let (revisions, age_ms) = match (is_by_revision, count) {
            (true, Some(revisions)) => (revisions, 0),
            // etcd takes the nanoseconds of a duration for a number of revisions.
            (true, None) if values::duration(text).is_some() => {
                let why = "a duration needs --auto-compaction-mode=periodic";
                self.warnings.push(format!("ignoring --{RETENTION}: {why}"));
                (0, 0)
            }
            (true, None) => return Err(invalid("a number of revisions")),
            (false, Some(hours)) => (0, hours * 3_600_000),
            (false, None) => {
                let age = values::duration(text);
                (0, as_millis(age.ok_or_else(|| invalid("a duration or a number of hours"))?))
            }
        };
        if revisions == 0 {
            self.set("history_revisions", "unlimited");
        } else {
            self.set("history_revisions", revisions);
            // etcd compacts this often, so clients can rely on at least that much history.
            self.set("history_interval", "5m");
        }
        if age_ms == 0 {
            self.set("history_age", "unlimited");
        } else {
            self.set_within("history_age", age_ms, 1..=10_000 * YEAR_S, "ms");
        }
        Ok(())
    }

    fn limits(&mut self, values: &Values) {
        let request = values.integer("max-request-bytes").filter(|bytes| *bytes != 0);
        let range = 1..=VALUE_BYTES_CEILING as i128;
        self.set_within("value_max", request.unwrap_or(REQUEST_BYTES), range, "B");
        let operations = values.integer("max-txn-ops").filter(|count| *count != 0);
        self.set_within(
            "txn_max",
            operations.unwrap_or(128),
            1..=TXN_OPERATIONS_CEILING as i128,
            "",
        );
    }

    /// Sets `store_max` to the quota, unless `fitting`, which is what fits in memory, is lower.
    fn store_quota(&mut self, values: &Values, fitting: u64) {
        let given = values.integer("quota-backend-bytes").filter(|bytes| *bytes != 0);
        let quota = given.unwrap_or(QUOTA_BYTES);
        self.extras.quota = u64::try_from(quota.max(QUOTA_BYTES_MIN)).ok().filter(|_| quota > 0);
        match quota {
            // A negative quota disables it.
            ..0 => {}
            quota @ ..STORE_BYTES_MIN => {
                if quota < QUOTA_BYTES_MIN {
                    self.warnings.push(format!("raising the quota to {QUOTA_BYTES_MIN} bytes"));
                }
                self.set("store_max", STORE_BYTES_MIN);
            }
            quota if quota < i128::from(fitting) => self.set("store_max", quota),
            _ if self.extras.value_cache_bytes < fitting => {}
            _ => self.warnings.extend(given.map(|quota| {
                let fitting = show_size(fitting);
                format!(
                    "--quota-backend-bytes={quota} does not fit in memory: using {fitting} \
                     after compression"
                )
            })),
        }
    }
}

fn as_millis(time: Duration) -> i128 {
    i128::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(i128::MAX)
}

/// The variables of client commands, which may share a member's environment.
const CLIENT_VARIABLES: [&str; 5] = [
    "QUICRAFT_CERTS",
    "QUICRAFT_CLIENT",
    "QUICRAFT_CONTEXT",
    "QUICRAFT_ENDPOINTS",
    "QUICRAFT_PARENT",
];
/// The etcd binary that runs until the takeover.
pub(super) const BINARY_VARIABLE: &str = "QUICRAFT_ETCD_BINARY";
/// Internal: the stage that a supervisor passes to itself.
pub(super) const STAGE_VARIABLE: &str = "QUICRAFT_SUPERVISOR_STAGE";
/// Settings without a counterpart in etcd, which are read from their `QUICRAFT_*` variables.
const NATIVE_KEYS: [&str; 14] = [
    "api_threads",
    "backup_target",
    "compression",
    "etcd_kv_route",
    "etcd_role",
    "lease_reads",
    "log_io",
    "memory_max",
    "root_password_file",
    "segment",
    "snapshot_after",
    "snapshot_copies",
    "transfer_rate",
    "value_cache",
];
const LOG_LEVELS: [(&str, &str); 7] = [
    ("debug", "debug"),
    ("info", "info"),
    ("warn", "warn"),
    ("error", "error"),
    ("dpanic", "error"),
    ("panic", "error"),
    ("fatal", "error"),
];
const TLS_VERSIONS: [(&str, &str); 2] = [("TLS1.2", "1.2"), ("TLS1.3", "1.3")];
const ELECTION_TIMEOUT_MS_MAX: i128 = 50_000;
const YEAR_S: i128 = 31_557_600;
/// etcd's default for `--max-request-bytes`.
const REQUEST_BYTES: i128 = 3 << 19;
/// etcd's default for `--quota-backend-bytes`.
const QUOTA_BYTES: i128 = 2 << 30;
/// The smallest quota. Unlike in etcd, users and sessions must also fit within it.
const QUOTA_BYTES_MIN: i128 = 32 << 10;
/// The minimum of `store_max`.
const STORE_BYTES_MIN: i128 = 1 << 20;
