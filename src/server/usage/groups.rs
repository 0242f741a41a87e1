//! Maps a key to the row that it is counted in. The name of a row is a prefix of its keys.
//!
//! The first rule that applies to the key, after the requested prefix, decides where a name ends:
//!
//! 1. After the `/` of the requested depth, or else the last one: `pods/`.
//! 2. After the first of `:._-#|`, or before the first number: `user:`, or `key` for `key17`.
//! 3. At the end of the key.
//!
//! The first byte after the prefix never ends a name, so `/registry` and `/registry/` have the same
//! rows.

use crate::proto::client::Refusal;
use crate::proto::usage::{Grouping, PREFIX_BYTES_MAX, ROWS_MAX};

/// Checks a client's request against the limits that bound the size of the result.
///
/// # Errors
/// [`Refusal::Invalid`] with the limit that is exceeded.
pub(crate) fn check(grouping: &Grouping) -> Result<(), Refusal> {
    let reason = if grouping.prefix.len() > PREFIX_BYTES_MAX {
        format!("the prefix is limited to {PREFIX_BYTES_MAX} bytes")
    } else if !(1..=ROWS_MAX).contains(&grouping.limit) {
        format!("the number of rows must be 1 to {ROWS_MAX}")
    } else {
        return Ok(());
    };
    Err(Refusal::Invalid { reason })
}

/// The part of `key` that may appear in a name, without the prefix. `None` if the key does not
/// start with the prefix.
pub(super) fn rest<'k>(grouping: &Grouping, key: &'k [u8]) -> Option<&'k [u8]> {
    let rest = key.strip_prefix(&*grouping.prefix)?;
    Some(&rest[..rest.len().min(NAME_BYTES_MAX)])
}

/// The name of the row of a key, given the [`rest`] of the key. It also lacks the prefix.
pub(super) fn name<'k>(grouping: &Grouping, rest: &'k [u8]) -> &'k [u8] {
    let depth = match grouping.depth {
        // All keys of Kubernetes share their first level.
        0 if grouping.prefix.is_empty() && rest.starts_with(b"/") => 2,
        depth => depth.max(1),
    };
    let slashes = (1..rest.len()).filter(|&at| rest[at] == b'/');
    let after_slash = slashes.take(depth.into()).last().map(|at| at + 1);
    let after_word = || {
        (1..rest.len()).find_map(|at| match rest[at] {
            b':' | b'.' | b'_' | b'-' | b'#' | b'|' => Some(at + 1),
            b'0'..=b'9' if !rest[at - 1].is_ascii_digit() => Some(at),
            _ => None,
        })
    };
    &rest[..after_slash.or_else(after_word).unwrap_or(rest.len())]
}

/// The length at which a name is truncated, not counting the prefix.
const NAME_BYTES_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_ends_at_a_slash_or_else_at_another_separator_or_a_number() {
        let long = "x".repeat(4096);
        for (prefix, depth, key, expected) in [
            ("", 0, "billing/invoices/7", Some("billing/")),
            ("", 2, "billing/invoices/7", Some("billing/invoices/")),
            ("", 9, "billing/invoices/7", Some("billing/invoices/")),
            ("", 0, "/registry/pods/default/web", Some("/registry/pods/")),
            ("", 1, "/registry/pods/default/web", Some("/registry/")),
            ("/registry", 0, "/registry/pods/default/web", Some("/pods/")),
            ("/registry/pods/", 0, "/registry/pods/default/web", Some("default/")),
            ("", 0, "app-1/x", Some("app-1/")),
            ("", 0, "user:42:name", Some("user:")),
            ("", 0, "key000123", Some("key")),
            ("key", 0, "key000123", Some("000123")),
            ("", 0, "leader", Some("leader")),
            ("", 0, "", Some("")),
            ("", 0, &long, Some(&long[..NAME_BYTES_MAX])),
            ("a", 0, "b", None),
        ] {
            let grouping = Grouping { prefix: prefix.into(), depth, limit: 1 };
            let found = rest(&grouping, key.as_bytes()).map(|rest| name(&grouping, rest));
            assert_eq!(found, expected.map(str::as_bytes), "{key} below {prefix:?}");
        }
    }
}
