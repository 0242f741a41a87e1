//! The metrics by client. They contain no keys, because a scrape needs no permission to read any.

use std::time::Instant;

use super::Families;
use crate::proto::usage::Load;
use crate::server::Service;

pub(super) fn add_loads(families: &mut Families, service: &Service) {
    let loads = service.limits.accounts.loads.scrape(Instant::now());
    let named = loads.rows.iter().map(|(name, load)| {
        (label(&name.client), label(name.user.as_deref().unwrap_or_default()), *load)
    });
    let series: Vec<_> = named.chain([(OTHER.to_owned(), String::new(), loads.other)]).collect();
    let mut add = |name, value: fn(&Load) -> u64| {
        let family = families.add(name);
        for (client, user, load) in &series {
            family.set([client.as_str(), user.as_str()], value(load));
        }
    };
    add("quicraft_client_requests_total", |load| load.requests);
    add("quicraft_client_received_bytes_total", |load| load.received_bytes);
    add("quicraft_client_sent_bytes_total", |load| load.sent_bytes);
    add("quicraft_client_watches", |load| load.watches);
}

/// Percent-encodes an untrusted name, so that it needs no escaping and different names get
/// different labels.
fn label(name: &str) -> String {
    let encode = |byte: u8| {
        let is_plain = byte.is_ascii_alphanumeric() || b"-_.:@/".contains(&byte);
        if is_plain { char::from(byte).to_string() } else { format!("%{byte:02X}") }
    };
    name.bytes().map(encode).collect()
}

/// The label of the clients that have no label of their own. [`label`] never returns it.
const OTHER: &str = "(other)";
