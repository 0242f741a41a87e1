//! Whether a cluster was started with Quicraft's settings or with etcd's flags.

use super::address::url_address;
use super::client::MemberInfo;
use crate::raft::MemberKey;

/// How the members of a cluster are configured. All members have the same mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// `quicraft node`, with Quicraft's CA.
    Native,
    /// `quicraft etcd`.
    EtcdFlags,
}

impl Mode {
    /// The mode of the cluster that has these members: only etcd's flags give them peer URLs.
    pub fn of<'a>(members: impl IntoIterator<Item = &'a MemberInfo>) -> Mode {
        let has_urls = members.into_iter().any(|it| url_address(&it.peer_address).is_some());
        if has_urls { Mode::EtcdFlags } else { Mode::Native }
    }

    /// The name under which the operator knows a setting of `node.toml`, for use in a message.
    pub fn setting(self, key: &str) -> &str {
        match key {
            _ if self == Mode::Native => key,
            "election_timeout" => "--election-timeout",
            "etcd_advertise" => "--advertise-client-urls",
            "etcd_allowed_hosts" => "--client-cert-allowed-hostname",
            "etcd_ciphers" => "--cipher-suites",
            "etcd_listen" => "--listen-client-urls",
            "etcd_metrics_listen" => "--listen-metrics-urls",
            "etcd_progress" => "--watch-progress-notify-interval",
            "etcd_token_ttl" => "--auth-token-ttl",
            "history_age" | "history_revisions" => "--auto-compaction-retention",
            "peer_listen" => "--listen-peer-urls",
            "root_password_file" => "QUICRAFT_ROOT_PASSWORD_FILE",
            "slow_request" => "--warning-unary-request-duration",
            "store_max" => "--quota-backend-bytes",
            "txn_max" => "--max-txn-ops",
            "value_max" => "--max-request-bytes",
            _ => key,
        }
    }

    /// What the operator can raise if the store is full.
    pub fn store_limits(self) -> &'static str {
        match self {
            Mode::Native => "store_max",
            Mode::EtcdFlags => "--quota-backend-bytes or the memory limit",
        }
    }
}

impl From<MemberKey> for Mode {
    fn from(key: MemberKey) -> Mode {
        match key {
            MemberKey::Name => Mode::Native,
            MemberKey::PeerUrls => Mode::EtcdFlags,
        }
    }
}
