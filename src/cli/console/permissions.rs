//! Shows the key ranges to which a client is confined.

use serde_json::{Value as Json, json};

use super::failure::Failure;
use super::output::{json_bytes, terminal_text};
use crate::client::Client;
use crate::proto::certificates::CertificateRequest;
use crate::proto::range::{End, KeyRange, prefix_end};
use crate::proto::users::Permission;

/// Adds the client's own ranges to a denial for being outside them.
pub(crate) async fn explain_denial(failure: Failure, client: &Client) -> Failure {
    if !failure.is_outside_ranges() {
        return failure;
    }
    match client.query_leader::<Option<Vec<Permission>>>(CertificateRequest::OwnRanges).await {
        Ok(Some(ranges)) => Failure::new(
            failure.exit(),
            format!("{failure} (its permissions: {})", describe(Some(&ranges))),
        ),
        Ok(None) | Err(_) => failure,
    }
}

/// Formats a client's ranges for a terminal. `None` means that the client is not confined.
pub(crate) fn describe(ranges: Option<&[Permission]>) -> String {
    let one = |permission: &Permission| {
        let range = permission.keys.range();
        let from = terminal_text(range.from);
        let keys = match range.to {
            _ if is_prefix(&range) => format!("{from}*"),
            End::One => from,
            End::Before(end) => format!("[{from}, {})", terminal_text(end)),
            End::Open => format!("[{from}, end)"),
        };
        format!("{} {keys}", permission.kind())
    };
    match ranges {
        None => "all keys".to_owned(),
        Some([]) => "no keys".to_owned(),
        Some(ranges) => ranges.iter().map(one).collect::<Vec<_>>().join(", "),
    }
}

/// Formats a client's ranges as JSON: `null` if the client is not confined.
pub(crate) fn permissions_json(ranges: Option<&[Permission]>) -> Json {
    let one = |permission: &Permission| {
        let range = permission.keys.range();
        let (access, from) = (permission.kind(), json_bytes(range.from));
        match range.to {
            _ if is_prefix(&range) => json!({"access": access, "prefix": from}),
            End::One => json!({"access": access, "key": from}),
            End::Before(end) => json!({"access": access, "from": from, "to": json_bytes(end)}),
            End::Open => json!({"access": access, "from": from, "to": null}),
        }
    };
    ranges.map_or(Json::Null, |ranges| ranges.iter().map(one).collect())
}

fn is_prefix(range: &KeyRange<'_>) -> bool {
    *range == KeyRange::between(range.from, prefix_end(range.from).as_deref())
}
