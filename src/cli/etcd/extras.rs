//! The flags of etcd that no key in `node.toml` can express.

use std::time::Duration;

use super::values::{self, Values};
use crate::cli::console::Result;
use crate::config::Config;
use crate::diagnostics::{EtcdLogging, LogOutput, Rotation};
use crate::proto::size::PlainBytes;
use crate::server::{GrpcKeepAlive, JwtSettings};

/// Changes to the configuration that has been loaded from the translated keys.
#[derive(Debug, Default)]
pub(super) struct Extras {
    jwt: Option<JwtSettings>,
    bcrypt_cost: Option<u32>,
    has_gateway: bool,
    cors_origins: Vec<String>,
    host_whitelist: Vec<String>,
    keep_alive: GrpcKeepAlive,
    has_v2_flag: bool,
    has_strict_reconfig: bool,
    logging: EtcdLogging,
    /// The limit on plain bytes. Unlike `store_max`, it may exceed the memory or be very small.
    pub(super) quota: Option<u64>,
    /// The size of the value cache, which does not depend on the quota.
    pub(super) value_cache_bytes: u64,
}

impl Extras {
    pub(super) fn new(values: &Values, warnings: &mut Vec<String>) -> Result<Extras> {
        let token = values.text("auth-token").unwrap_or("simple");
        let GrpcKeepAlive { interval, timeout } = GrpcKeepAlive::default();
        Ok(Extras {
            jwt: jwt(token, warnings).map_err(|why| values.error("auth-token", why))?,
            bcrypt_cost: bcrypt_cost(values, warnings),
            has_gateway: values.is_not_false("enable-grpc-gateway"),
            cors_origins: values.list("cors"),
            host_whitelist: values.list("host-whitelist"),
            keep_alive: GrpcKeepAlive {
                interval: values.duration("grpc-keepalive-interval").unwrap_or(interval),
                timeout: values.duration("grpc-keepalive-timeout").unwrap_or(timeout),
            },
            has_v2_flag: values.is_enabled("enable-v2"),
            has_strict_reconfig: values.is_not_false("strict-reconfig-check"),
            logging: logging(values)?,
            quota: None,
            value_cache_bytes: 0,
        })
    }

    pub(super) fn apply(self, config: &mut Config) {
        let settings = &mut config.settings;
        settings.etcd.jwt = self.jwt;
        settings.etcd.bcrypt_cost = self.bcrypt_cost.unwrap_or(settings.etcd.bcrypt_cost);
        settings.etcd.has_gateway = self.has_gateway;
        settings.etcd.cors_origins = self.cors_origins;
        settings.etcd.host_whitelist = self.host_whitelist;
        settings.etcd.keep_alive = self.keep_alive;
        settings.etcd.has_v2_flag = self.has_v2_flag;
        settings.etcd.has_strict_reconfig = self.has_strict_reconfig;
        settings.quota_bytes = self.quota.map(PlainBytes);
        settings.value_cache_bytes = self.value_cache_bytes;
        settings.store_bytes_max = settings.store_bytes_max.min(self.quota.unwrap_or(u64::MAX));
        config.etcd_logging = Some(self.logging);
    }
}

/// As in etcd, an invalid cost selects the default.
fn bcrypt_cost(values: &Values, warnings: &mut Vec<String>) -> Option<u32> {
    let given = values.integer("bcrypt-cost")?;
    let cost = u32::try_from(given).ok().filter(|cost| (4..=31).contains(cost));
    if cost.is_none() {
        warnings.push(format!("--bcrypt-cost {given} is not between 4 and 31; using the default"));
    }
    cost
}

/// Parses `simple` or `jwt,NAME=VALUE,…`.
fn jwt(text: &str, warnings: &mut Vec<String>) -> Result<Option<JwtSettings>, String> {
    let mut options = text.split(',');
    match options.next() {
        Some("simple") => return Ok(None),
        Some("jwt") => {}
        _ => return Err(format!("{text:?} is invalid; expected simple or jwt")),
    }
    let mut jwt = JwtSettings { ttl: JWT_TTL, ..JwtSettings::default() };
    for option in options {
        match option.split_once('=').ok_or_else(|| format!("{option:?} is not NAME=VALUE"))? {
            (_, "") => {}
            ("sign-method", method) => method.clone_into(&mut jwt.method),
            ("pub-key", file) => jwt.public_key = Some(file.into()),
            ("priv-key", file) => jwt.private_key = Some(file.into()),
            ("ttl", ttl) => jwt.ttl = values::duration(ttl).ok_or("ttl is not a duration")?,
            (name, _) => warnings.push(format!("ignoring the option {name:?} of --auth-token")),
        }
    }
    Ok(Some(jwt))
}

fn logging(values: &Values) -> Result<EtcdLogging> {
    const ROTATION: &str = "log-rotation-config-json";
    // etcd ignores the case of the keys.
    let json = values.text(ROTATION).unwrap_or("{}").to_ascii_lowercase();
    let parse = || serde_json::from_str::<Rotation>(&json).map_err(|it| values.error(ROTATION, it));
    let rotation = values.is_true("enable-log-rotation").then(parse).transpose()?;
    let output = |target: &String| match target.as_str() {
        "default" | "stderr" | "/dev/stderr" | "systemd/journal" => LogOutput::Stderr,
        "stdout" | "/dev/stdout" => LogOutput::Stdout,
        path => LogOutput::File(path.trim_start_matches("file://").into(), rotation),
    };
    let mut outputs: Vec<_> = values.list("log-outputs").iter().map(output).collect();
    outputs.dedup();
    Ok(EtcdLogging { outputs })
}

/// etcd's default lifetime of a JWT.
const JWT_TTL: Duration = Duration::from_secs(300);
