//! Error messages for client library errors, with a hint on what to do next.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use crate::client::Error;

/// Returns the user-facing message for a client error.
pub(crate) fn client_text(error: &Error) -> String {
    match error {
        Error::Unreachable { tried } if !tried.is_empty() => {
            let is_loopback = |(address, _): &(String, String)| {
                let host = address.rsplit_once(':').map_or(&**address, |(host, _)| host);
                let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
                host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
            };
            let hint = if tried.iter().all(is_loopback) {
                "is the cluster running? If it runs on other machines, set --endpoints or edit \
                 client.toml"
            } else {
                "is the cluster running, and are these addresses correct? (--endpoints, \
                 client.toml)"
            };
            let none_listening = tried.iter().all(|(_, cause)| cause == "nothing is listening");
            match none_listening {
                true => {
                    let all: Vec<_> = tried.iter().map(|(address, _)| address.as_str()).collect();
                    format!("Nothing is listening at {}: {hint}", all.join(", "))
                }
                false => format!("{error}: {hint}"),
            }
        }
        Error::Denied { role } => {
            let more = if role == "readonly" { "readwrite" } else { "admin" };
            format!(
                "{error}: create a client with more permissions with `quicraft cert client NAME \
                 --role {more}`, and select it with --name NAME"
            )
        }
        Error::OtherCluster { .. } => format!(
            "{error}: remove the wrong cluster's addresses from --endpoints or client.toml; to \
             move a node to the other cluster, run `quicraft node --join HOST:PORT --rejoin` on it"
        ),
        Error::BeforeHistory { oldest, ago } => {
            // Round up to a whole second, so that the printed time is valid as an argument.
            let oldest_time = SystemTime::now() - *ago + Duration::from_millis(999);
            format!(
                "that time is before the start of the history: the oldest available time is {} \
                 ({} ago), at revision {oldest}",
                humantime::format_rfc3339_seconds(oldest_time),
                humantime::format_duration(Duration::from_secs(ago.as_secs())),
            )
        }
        Error::TooManyLeases => format!(
            "{error}: run `quicraft lease revoke --unused 1h` to revoke leases that have no keys \
             and have had no keep-alive for an hour"
        ),
        Error::NoSpace => {
            format!("{error}: free disk space or delete keys (see `quicraft status`)")
        }
        other => other.to_string(),
    }
}

/// Returns the user-facing message for a scan that failed after returning `rows` rows.
pub(crate) fn rows_text(rows: u64, error: &Error) -> String {
    match error {
        _ if rows == 0 => client_text(error),
        Error::Compacted { oldest } => format!(
            "scan failed after {rows} rows: its revision has been compacted (oldest available: \
             {oldest}); to keep more history, raise history_age or history_revisions in node.toml"
        ),
        other => format!("scan failed after {rows} rows: {}", client_text(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreachable_cluster_gets_a_hint() {
        for (address, advice) in [
            (
                "127.0.0.1:7001",
                "? If it runs on other machines, set --endpoints or edit client.toml",
            ),
            ("[::1]:7001", "? If it runs on other machines, set --endpoints or edit client.toml"),
            ("10.0.0.1:7001", ", and are these addresses correct? (--endpoints, client.toml)"),
        ] {
            let tried = vec![(address.to_owned(), "nothing is listening".to_owned())];
            assert_eq!(
                client_text(&Error::Unreachable { tried }),
                format!("Nothing is listening at {address}: is the cluster running{advice}")
            );
        }
    }
}
