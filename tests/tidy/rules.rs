//! The source tree's rules as data: allowed imports, restricted APIs, and the line length limit.

/// Files that every module may import from.
pub(crate) const SHARED: &[&str] = &["lock.rs", "task.rs", "text_input.rs"];

/// The top-level modules of `src`, from the lowest layer to the highest, each with the modules that
/// it may import from.
pub(crate) const MODULES: &[(&str, &[&str])] = &[
    ("text.rs", &[]),
    ("metrics", &[]),
    ("raft", &[]),
    ("disk", &[]),
    ("bolt", &[]),
    ("proto", &["raft"]),
    ("health", &["text.rs", "proto"]),
    ("auth", &["proto"]),
    ("pki", &["text.rs", "disk", "proto"]),
    ("wal", &["raft", "disk"]),
    ("diagnostics", &["text.rs", "metrics", "disk", "wal"]),
    ("store", &["raft", "disk", "proto"]),
    ("migration", &["text.rs", "raft", "disk", "bolt", "proto", "wal", "store"]),
    ("tls", &["pki"]),
    ("quic", &["text.rs", "proto", "pki", "tls"]),
    ("enrollment", &["text.rs", "proto", "pki", "tls"]),
    ("node", &["metrics", "raft", "disk", "proto", "auth", "wal", "store"]),
    ("watch", &["proto", "store"]),
    ("client", &["text.rs", "proto", "pki", "tls", "quic"]),
    (
        "server",
        &[
            "text.rs",
            "metrics",
            "raft",
            "disk",
            "diagnostics",
            "health",
            "auth",
            "proto",
            "pki",
            "wal",
            "store",
            "tls",
            "quic",
            "enrollment",
            "node",
            "watch",
        ],
    ),
    (
        "api",
        &[
            "text.rs",
            "metrics",
            "raft",
            "diagnostics",
            "health",
            "auth",
            "proto",
            "pki",
            "store",
            "tls",
            "quic",
            "enrollment",
            "node",
            "watch",
            "server",
            "migration",
        ],
    ),
    ("config", &["raft", "disk", "diagnostics", "proto", "wal", "server"]),
    (
        "cli",
        &[
            "text.rs",
            "raft",
            "disk",
            "diagnostics",
            "health",
            "proto",
            "pki",
            "wal",
            "store",
            "migration",
            "enrollment",
            "node",
            "client",
            "server",
            "api",
            "config",
        ],
    ),
];

/// The submodules of each large module, bottom up. Each may import only from those before it.
pub(crate) const SUBMODULES: &[(&str, &[&str])] = &[
    ("store", &["meta.rs", "error.rs", "keys", "state", "image"]),
    (
        "server",
        &[
            "memory.rs",
            "etcd_url.rs",
            "settings.rs",
            "joined.rs",
            "error.rs",
            "member_file.rs",
            "membership.rs",
            "activity.rs",
            "tokens.rs",
            "setup.rs",
            "certificate_hosts.rs",
            "certificates.rs",
            "limits",
            "monitoring",
            "members",
            "clients",
            "health",
            "peers",
            "lifecycle",
        ],
    ),
    (
        "api",
        &[
            "blocking.rs",
            "port.rs",
            "tls.rs",
            "join.rs",
            "etcd_ids.rs",
            "subscription.rs",
            "metrics",
            "http2",
            "http",
            "quic",
            "etcd",
        ],
    ),
    (
        "api/http",
        &[
            "response.rs",
            "hosts.rs",
            "query.rs",
            "probe.rs",
            "page",
            "site.rs",
            "access.rs",
            "metrics.rs",
            "routes.rs",
            "connection.rs",
        ],
    ),
    (
        "api/etcd",
        &[
            "errors.rs",
            "messages",
            "tokens.rs",
            "keys.rs",
            "passwords.rs",
            "certificates.rs",
            "wire",
            "shared.rs",
            "long_reads.rs",
            "call.rs",
            "large_responses.rs",
            "login.rs",
            "methods",
            "endpoint",
        ],
    ),
    (
        "client",
        &[
            "data",
            "connections",
            "requests",
            "cluster.rs",
            "coordination",
            "options.rs",
            "blocking.rs",
            "former_names.rs",
        ],
    ),
    ("cli", &["console", "keys", "admin", "host", "etcd", "data.rs", "shell.rs"]),
];

/// A Rust path, such as `Instant::now`, that only certain files in `src` may use.
pub(crate) struct Restriction {
    /// The trailing segments of the restricted path.
    pub(crate) path: &'static str,
    /// Why the path is restricted.
    pub(crate) reason: &'static str,
    /// The files and directories that may use the path.
    pub(crate) allowed_in: &'static [&'static str],
}

pub(crate) const RESTRICTIONS: &[Restriction] = &[
    Restriction {
        path: "Instant::now",
        reason: "time is an argument, so that the simulator can drive this code",
        allowed_in: &[
            "api",
            "cli",
            "client",
            "quic",
            "diagnostics/report.rs",
            "diagnostics/warnings.rs",
            "enrollment",
            "server",
            "node/run.rs",
            "node/run",
            "store/image/files.rs",
            "tls/rejection_log.rs",
        ],
    },
    Restriction {
        path: "SystemTime::now",
        reason: "wall clocks differ between nodes",
        allowed_in: &[
            "api/etcd/tokens.rs",
            "cli",
            // Computes how long ago a time given by the caller was.
            "client/requests/leases.rs",
            "diagnostics",
            // Reports to an enrolling machine that its clock is wrong.
            "enrollment",
            "pki",
            "quic/validity.rs",
            "server",
            "tls",
        ],
    },
    Restriction {
        path: "thread::sleep",
        reason: "sleeping blocks a thread that has other work",
        allowed_in: &["cli", "disk/handle.rs", "store/image/files.rs"],
    },
    Restriction {
        path: "HashMap",
        reason: "hash table iteration order is not deterministic",
        allowed_in: &["cli", "client", "quic", "server"],
    },
    Restriction {
        path: "HashSet",
        reason: "hash table iteration order is not deterministic",
        allowed_in: &["cli", "client", "quic", "server"],
    },
    Restriction {
        path: "std::sync::mpsc::channel",
        reason: "queues must be bounded",
        allowed_in: &[],
    },
    Restriction { path: "unbounded_channel", reason: "queues must be bounded", allowed_in: &[] },
    Restriction {
        path: "tokio",
        reason: "this module is synchronous and driven by its caller",
        allowed_in: &[
            "api",
            "cli",
            "client",
            "enrollment",
            "quic",
            "server",
            "main.rs",
            // These files use only channel senders, a `watch` channel, or task spawning.
            "node/response.rs",
            "tls/keyring.rs",
            "task.rs",
        ],
    },
    Restriction {
        path: "std::fs",
        reason: "file access goes through `disk`, which tests replace",
        allowed_in: &["cli", "config", "diagnostics/report.rs", "disk", "pki", "tls/external.rs"],
    },
];

/// Files that may contain `unsafe` code.
pub(crate) const UNSAFE: &[&str] = &[
    "cli/console/command/terminal.rs",
    "cli/console/signals.rs",
    "disk/signals.rs",
    "disk/map.rs",
    "disk/system.rs",
    "store/keys/arena.rs",
    "store/keys/arena/reuse.rs",
    "store/keys/arena_model.rs",
    "store/keys/extents.rs",
    "store/keys/frozen.rs",
    "store/keys/records.rs",
    "store/keys/versions.rs",
];

pub(crate) const COLUMNS_MAX: usize = 100;
