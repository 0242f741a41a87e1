//! The texts of audit records, and the JSON form that logs and `quicraft audit` share.

use serde_json::{Value as Json, json};

use crate::backup::format_time;
use crate::proto::audit::{Actor, AuditRecord, TEXT_BYTES_MAX};
use crate::proto::range::{End, KeyRange, prefix_end};
use crate::text;

/// The JSON form of a record. Fields that do not apply are `null`.
pub fn record_json(record: &AuditRecord) -> Json {
    let Actor { client, user, port, address } = &record.actor;
    let unless_empty = |text: &String| (!text.is_empty()).then(|| text.clone());
    json!({
        "time": format_time(record.time_ms),
        "client": client, "user": user, "address": address, "port": port, "node": record.node,
        "action": record.action, "target": unless_empty(&record.target),
        "result": record.result, "error": unless_empty(&record.error),
        "suppressed": record.suppressed,
    })
}

/// Makes untrusted text fit for a record.
pub(super) fn clean(untrusted: &str) -> String {
    // Truncating first could separate a password from the `@` that identifies it.
    let mut safe = text::sanitize_fragment(&without_credentials(untrusted));
    if safe.len() > TEXT_BYTES_MAX {
        safe.truncate(safe.floor_char_boundary(TEXT_BYTES_MAX - '…'.len_utf8()));
        safe.push('…');
    }
    safe
}

/// Removes `USER:PASSWORD@` from each URL in a text.
fn without_credentials(text: &str) -> String {
    let mut parts = text.split("://");
    let first = parts.next();
    let rest = parts.map(|part| part.rsplit_once('@').map_or(part, |(_, host)| host));
    first.into_iter().chain(rest).collect::<Vec<_>>().join("://")
}

/// Describes a key range.
pub fn describe_range(range: &KeyRange<'_>) -> String {
    let from = String::from_utf8_lossy(range.from);
    match range.to {
        End::One => format!("key {from}"),
        End::Open if matches!(range.from, [] | [0]) => "all keys".to_owned(),
        End::Open => format!("keys from {from}"),
        End::Before(end) if prefix_end(range.from).as_deref() == Some(end) => {
            format!("prefix {from}")
        }
        End::Before(end) => format!("keys from {from} to {}", String::from_utf8_lossy(end)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn credentials_in_urls_are_removed() {
        let long = format!("https://ann:{}@h:1", "s".repeat(1000));
        assert_eq!(clean(&long), "https://h:1");
        assert_eq!(clean("http://a:s/@e@h:1,http://b:s@i:2"), "http://h:1,http://i:2");
        assert_eq!(clean("ann@example.org"), "ann@example.org");
    }

    proptest! {
        #[test]
        fn any_text_becomes_short_and_printable(part in any::<String>(), times in 1_usize..100) {
            let safe = clean(&part.repeat(times));
            prop_assert!(safe.len() <= TEXT_BYTES_MAX && safe.chars().all(text::is_plain));
        }
    }
}
