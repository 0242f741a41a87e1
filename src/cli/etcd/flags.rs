//! The treatment of every flag of etcd 3.7, and of the older flags that launchers still pass.
//!
//! `quicraft etcd --help` prints the table, and the manual refers to that output.
//!
//! # Invariants
//!
//! - A flag that restricts access is honored or rejected, unless the restriction always applies.
//! - A flag is honored if and only if `options` or `settings` reads it.

use std::fmt::Write as _;

/// What `quicraft etcd` does with a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Treatment {
    Honored,
    /// Accepted, with a note in the log.
    NoEffect,
    /// Rejected if the member has no data. Otherwise it has no effect, as in etcd.
    NeedsData,
    /// Rejected, unless its value is empty or the given one, which selects what Quicraft does.
    Rejected(&'static str),
}

/// Flags with the same treatment.
#[derive(Debug)]
pub(super) struct Row {
    /// Comma-separated flags, each with the placeholder of its value unless it is a boolean. Values
    /// of `N` must be integers, and values of `DURATION` durations.
    usages: &'static str,
    pub(super) treatment: Treatment,
    /// How the flags are honored, or why they are not.
    pub(super) note: &'static str,
}

/// One of etcd's flags.
#[derive(Clone, Copy, Debug)]
pub(super) struct Flag {
    /// The name without dashes.
    pub(super) name: &'static str,
    /// The placeholder of the value; empty for a boolean.
    pub(super) placeholder: &'static str,
    pub(super) row: &'static Row,
}

impl Flag {
    pub(super) fn all() -> impl Iterator<Item = Flag> {
        TABLE.iter().flat_map(Row::flags)
    }

    /// Looks up a flag. Many flags had the prefix `experimental-` before etcd 3.7.
    pub(super) fn find(name: &str) -> Option<Flag> {
        let named = |name: &str| Flag::all().find(|flag| flag.name == name);
        named(name).or_else(|| named(name.strip_prefix("experimental-")?))
    }

    /// Like [`Flag::find`], but includes the settings that exist only in the configuration file.
    pub(super) fn find_setting(name: &str) -> Option<Flag> {
        Flag::find(name).or_else(|| FILE_ONLY.flags().find(|flag| flag.name == name))
    }

    pub(super) fn is_boolean(self) -> bool {
        self.placeholder.is_empty()
    }
}

impl Row {
    pub(super) fn flags(&'static self) -> impl Iterator<Item = Flag> {
        self.usages.split(", ").map(move |usage| {
            let (name, placeholder) = usage.split_once(' ').unwrap_or((usage, ""));
            Flag { name, placeholder, row: self }
        })
    }
}

/// The output of `--help`. Each flag starts a line, which is how envtest detects it.
pub(super) fn help() -> String {
    let mut help = INTRODUCTION.to_owned();
    for row in TABLE {
        help.push('\n');
        for Flag { name, placeholder, .. } in row.flags() {
            let _ = writeln!(help, "  --{}", format!("{name} {placeholder}").trim_end());
        }
        let _ = match row.treatment {
            Treatment::Honored => writeln!(help, "    {}.", row.note),
            Treatment::NoEffect => writeln!(help, "    No effect. {}.", row.note),
            Treatment::NeedsData => {
                writeln!(help, "    Rejected on the first start. {}.", row.note)
            }
            Treatment::Rejected(but) => writeln!(help, "    Rejected unless {but}. {}.", row.note),
        };
    }
    help
}

const INTRODUCTION: &str = "\
Run a Quicraft node with etcd's flags

Usage: quicraft etcd [FLAGS]

The binary does the same when it is invoked as `etcd`. Each flag is also an environment variable,
such as ETCD_DATA_DIR for --data-dir. The same command line bootstraps and restarts a member.

With --check, the command only checks the flags and the certificate files, and exits. Run it with a
new binary before an upgrade, while the member is still running.
";

const fn honored(usages: &'static str, note: &'static str) -> Row {
    Row { usages, treatment: Treatment::Honored, note }
}

const fn no_effect(usages: &'static str, note: &'static str) -> Row {
    Row { usages, treatment: Treatment::NoEffect, note }
}

const fn rejected(usages: &'static str, except: &'static str, note: &'static str) -> Row {
    Row { usages, treatment: Treatment::Rejected(except), note }
}

static FILE_ONLY: Row =
    honored("client-cert-allowed-cn NAMES", "`allowed-cn` in `client-transport-security`");

pub(super) static TABLE: &[Row] = &[
    honored("version", "Prints the etcd API version and the Quicraft version"),
    honored("config-file FILE", "A YAML file that replaces all flags and `ETCD_*` variables"),
    honored("name NAME, data-dir DIR", "The defaults are `default` and `NAME.etcd`"),
    honored("wal-dir DIR", "A separate directory for the WAL"),
    honored(
        "listen-client-urls URLS, advertise-client-urls URLS",
        "The default is `http://localhost:2379`. `unix://` and `unixs://` are Unix sockets",
    ),
    honored("listen-client-http-urls URLS", "More client listeners. Each serves gRPC and HTTP"),
    honored("enable-grpc-gateway, strict-reconfig-check", "The default is `true`"),
    honored("cors ORIGINS", "Without this flag, requests from web pages are rejected"),
    honored("host-whitelist HOSTS", "Applies to HTTP requests without TLS. The default is `*`"),
    honored(
        "grpc-keepalive-interval DURATION, grpc-keepalive-timeout DURATION",
        "The defaults are `2h` and `20s`",
    ),
    honored("listen-metrics-urls URLS", "Listeners for metrics and health probes"),
    honored(
        "listen-peer-urls URLS, initial-advertise-peer-urls URLS",
        "The default is `http://localhost:2380`",
    ),
    honored(
        "initial-cluster MEMBERS, initial-cluster-state STATE, initial-cluster-token TOKEN",
        "Used on the first start",
    ),
    honored("force-new-cluster", "Keeps the data and removes all other members"),
    honored(
        "cert-file FILE, key-file FILE, auto-tls, trusted-ca-file FILE, client-cert-auth, \
         client-crl-file FILE, client-cert-allowed-hostname HOSTS",
        "TLS for `https://` client and metrics URLs",
    ),
    honored(
        "peer-cert-file FILE, peer-key-file FILE, peer-auto-tls, peer-trusted-ca-file FILE, \
         peer-client-cert-auth, peer-client-cert-file FILE, peer-client-key-file FILE, \
         peer-crl-file FILE, peer-cert-allowed-cn NAMES, peer-cert-allowed-hostname HOSTS, \
         peer-skip-client-san-verification",
        "TLS for `https://` peer URLs",
    ),
    honored(
        "tls-min-version VERSION, tls-max-version VERSION, cipher-suites NAMES",
        "Apply to clients. Peers always use TLS 1.3",
    ),
    honored(
        "heartbeat-interval N, election-timeout N",
        "In milliseconds. The defaults are 100 and 1000",
    ),
    honored(
        "quota-backend-bytes N",
        "Limits the store before compression. The default is 2 GiB, the minimum 32 KiB. The \
         keys must also fit in memory",
    ),
    honored(
        "auto-compaction-mode MODE, auto-compaction-retention AMOUNT",
        "By default, history is kept until a client compacts it",
    ),
    honored("max-request-bytes N", "Limits a value. The default is 1.5 MiB, the maximum 64 MiB"),
    honored("max-txn-ops N", "The default is 128, the maximum 32768"),
    honored(
        "auth-token TYPE",
        "`simple` or `jwt,OPTIONS`, with any `sign-method`. RSA keys need 2048 bits",
    ),
    honored("auth-token-ttl N", "In seconds. The default is 300"),
    honored("bcrypt-cost N", "Applies to new passwords. The default is 10"),
    honored("watch-progress-notify-interval DURATION", "The default is `10m`"),
    honored("warning-unary-request-duration DURATION", "The threshold of the slow-request log"),
    honored("log-level LEVEL, log-format FORMAT", "The defaults are `info` and `json`"),
    honored(
        "log-outputs TARGETS, enable-log-rotation, log-rotation-config-json JSON",
        "`systemd/journal` is standard error. Rotated files are not compressed",
    ),
    no_effect("unsafe-no-fsync", "Writes are always durable"),
    no_effect(
        "snapshot-count N, snapshot-catchup-entries N, max-snapshots N, max-wals N",
        "Snapshots are triggered by the size of the WAL",
    ),
    no_effect(
        "backend-batch-interval DURATION, backend-batch-limit N, backend-bbolt-freelist-type TYPE, \
         bootstrap-defrag-threshold-megabytes N, compaction-batch-limit N, \
         compaction-sleep-interval DURATION, memory-mlock, warning-apply-duration DURATION",
        "There is no bbolt backend",
    ),
    no_effect(
        "corrupt-check-time DURATION, compact-hash-check-time DURATION, \
         experimental-initial-corrupt-check, experimental-compact-hash-check-enabled",
        "Checksums and state hashes are always verified",
    ),
    no_effect(
        "pre-vote, initial-election-tick-advance, max-learners N",
        "The rules for elections and membership changes are fixed",
    ),
    no_effect(
        "grpc-keepalive-min-time DURATION, max-concurrent-streams N, raft-read-timeout DURATION, \
         raft-write-timeout DURATION, socket-reuse-address, socket-reuse-port",
        "Connection limits, timeouts and socket options are built in",
    ),
    no_effect(
        "client-cert-file FILE, client-key-file FILE",
        "A node does not connect to its own client port",
    ),
    no_effect("self-signed-cert-validity N", "The lifetime of generated certificates is fixed"),
    no_effect(
        "logger NAME, log-output TARGET, log-package-levels LEVELS, debug",
        "Replaced by `--log-outputs` and `--log-level`",
    ),
    no_effect(
        "metrics LEVEL, enable-pprof, enable-distributed-tracing, \
         distributed-tracing-address ADDRESS, distributed-tracing-service-name NAME, \
         distributed-tracing-instance-id ID, distributed-tracing-sampling-rate N",
        "All metrics are always exported, and there is no profiler or tracing",
    ),
    no_effect(
        "feature-gates GATES, downgrade-check-time DURATION, experimental-enable-lease-checkpoint, \
         experimental-enable-lease-checkpoint-persist, experimental-set-member-localaddr, \
         experimental-stop-grpc-service-on-defrag, experimental-txn-mode-write-with-shared-buffer, \
         experimental-wait-cluster-ready-timeout DURATION",
        "Controls internals of etcd",
    ),
    no_effect(
        "enable-v2, experimental-enable-v2v3 PREFIX, v2-deprecation STAGE, proxy-failure-wait N, \
         proxy-refresh-interval N, proxy-dial-timeout N, proxy-write-timeout N, \
         proxy-read-timeout N",
        "The v2 API is not served",
    ),
    no_effect(
        "discovery-fallback MODE, discovery-proxy URL, discovery-srv-name NAME, \
         discovery-dial-timeout DURATION, discovery-request-timeout DURATION, \
         discovery-keepalive-time DURATION, discovery-keepalive-timeout DURATION, \
         discovery-insecure-transport, discovery-insecure-skip-tls-verify, discovery-cert FILE, \
         discovery-key FILE, discovery-cacert FILE, discovery-user USER, \
         discovery-password PASSWORD",
        "Applies only to discovery",
    ),
    no_effect(
        "cluster-active-size, cluster-remove-delay, cluster-sync-interval, config, force, \
         max-result-buffer, max-retry-attempts, peer-heartbeat-interval, peer-election-timeout, \
         retry-interval, snapshot, v, vv, test.coverprofile, test.outputdir",
        "Also ignored by etcd",
    ),
    Row {
        usages: "discovery URL, discovery-endpoints ADDRESSES, discovery-token TOKEN, \
                 discovery-srv DOMAIN",
        treatment: Treatment::NeedsData,
        note: "Discovery is not supported: list the members in `--initial-cluster`",
    },
    rejected("proxy MODE", "off", "There is no v2 proxy: connect clients to the members"),
];
