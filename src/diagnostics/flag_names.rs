//! Rewrites messages for an operator who has used etcd's flags, and does not know the settings.

/// Replaces each word that is the name of a setting with the corresponding flag of etcd.
pub fn with_flag_names(message: &str) -> String {
    let translate = |word: &str| {
        let name = word.trim_end_matches([',', '.', ':', ';']);
        match FLAGS.iter().find(|(setting, _)| *setting == name) {
            Some((_, flag)) => word.replace(name, flag),
            None => word.to_owned(),
        }
    };
    let mut message = message.replace("history_age or history_revisions", "history_age");
    if message.contains("(auto, from available memory") {
        // This is not the quota, which also counts the values in files.
        message = message.replace("store_max", "the limit on keys and cached values");
    }
    message.split(' ').map(translate).collect::<Vec<_>>().join(" ")
}

const FLAGS: [(&str, &str); 15] = [
    ("election_timeout", "--election-timeout"),
    ("etcd_advertise", "--advertise-client-urls"),
    ("etcd_allowed_hosts", "--client-cert-allowed-hostname"),
    ("etcd_ciphers", "--cipher-suites"),
    ("etcd_listen", "--listen-client-urls"),
    ("etcd_metrics_listen", "--listen-metrics-urls"),
    ("etcd_progress", "--watch-progress-notify-interval"),
    ("etcd_token_ttl", "--auth-token-ttl"),
    ("history_age", "--auto-compaction-retention"),
    ("history_revisions", "--auto-compaction-retention"),
    ("peer_listen", "--listen-peer-urls"),
    ("slow_request", "--warning-unary-request-duration"),
    ("store_max", "--quota-backend-bytes"),
    ("txn_max", "--max-txn-ops"),
    ("value_max", "--max-request-bytes"),
];
