//! Metrics for gRPC calls: started calls, status codes and latency. All API threads write to them.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use super::{Counter, Histogram};

/// The call metrics of one gRPC API.
#[derive(Debug, Default)]
pub struct Calls {
    /// The metrics of each method.
    pub methods: Vec<MethodMetrics>,
    /// Bytes received from clients, excluding TLS overhead.
    pub received: Counter,
    /// Bytes sent to clients.
    pub sent: Counter,
    /// Events sent to watches.
    pub events: Counter,
    /// Keep-alives that renewed a lease.
    pub renewals: Counter,
    /// Times that a call has waited for a quorum.
    pub quorum_waits: Counter,
    /// Call counts by client version.
    pub versions: CallsByVersion,
    /// The number of open connections.
    pub connections: AtomicUsize,
}

impl Calls {
    /// The first method with this name.
    pub fn method(&self, name: &str) -> Option<&MethodMetrics> {
        self.methods.iter().find(|method| method.name == name)
    }

    /// The number of calls of these methods that completed with one of these status codes.
    pub fn completed(&self, methods: &[&str], codes: &[&str]) -> u64 {
        let all =
            methods.iter().filter_map(|name| self.method(name)).flat_map(MethodMetrics::codes);
        all.filter(|(code, _)| codes.contains(code)).map(|(_, count)| count).sum()
    }

    /// Whether any connection is open.
    pub fn has_connections(&self) -> bool {
        self.connections.load(Ordering::Acquire) > 0
    }
}

/// Counts unary and streaming calls by the version that the client reports.
#[derive(Debug, Default)]
pub struct CallsByVersion {
    named: [(OnceLock<String>, [Counter; 2]); VERSIONS_MAX],
    others: [Counter; 2],
}

impl CallsByVersion {
    /// Counts a call by client version. Clients can report any version, so only a few are tracked.
    pub fn count(&self, version: Option<&str>, is_stream: bool) {
        let found = version.filter(|version| is_version(version)).and_then(|version| {
            self.named.iter().find(|(known, _)| known.get_or_init(|| version.to_owned()) == version)
        });
        let counts = found.map_or(&self.others, |(_, counts)| counts);
        counts[usize::from(is_stream)].add_shared(1);
    }

    /// The nonzero counts, as call type, version and number of calls.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, &str, u64)> {
        let named = self.named.iter();
        let named = named.filter_map(|(name, counts)| Some((name.get()?.as_str(), counts)));
        let all = named.chain([("unknown", &self.others)]);
        let each = all.flat_map(|(version, [unary, stream])| {
            [("unary", version, unary.get()), ("stream", version, stream.get())]
        });
        each.filter(|&(.., count)| count > 0)
    }
}

/// Whether the text looks like a version, such as `3.6`.
fn is_version(text: &str) -> bool {
    let is_part = |b: u8| b.is_ascii_alphanumeric() || b == b'.' || b == b'-';
    text.len() <= VERSION_BYTES_MAX
        && text.starts_with(|first: char| first.is_ascii_digit())
        && text.bytes().all(is_part)
}

/// The call metrics of one gRPC method.
#[derive(Debug)]
pub struct MethodMetrics {
    /// The fully qualified service name, such as `etcdserverpb.KV`.
    pub service: &'static str,
    /// The method name, such as `Put`.
    pub name: &'static str,
    /// The call type: `unary`, `server_stream` or `bidi_stream`.
    pub call_type: &'static str,
    /// Number of calls started.
    pub started: Counter,
    /// Number of calls completed, indexed by gRPC status code.
    completed: [Counter; CODES.len()],
    /// Latency of successful calls. For a stream, this is its whole lifetime.
    pub succeeded: Histogram,
    /// Latency of all other calls.
    pub failed: Histogram,
    /// Messages received on streams.
    pub stream_received: Arc<Counter>,
    /// Messages sent on streams.
    pub stream_sent: Arc<Counter>,
}

impl MethodMetrics {
    pub fn new(
        service: &'static str,
        name: &'static str,
        call_type: &'static str,
    ) -> MethodMetrics {
        let (started, completed, succeeded, failed, stream_received, stream_sent) =
            Default::default();
        MethodMetrics {
            service,
            name,
            call_type,
            started,
            completed,
            succeeded,
            failed,
            stream_received,
            stream_sent,
        }
    }

    /// The number of request messages. A unary call has one.
    pub fn messages_received(&self) -> u64 {
        if self.call_type == "unary" { self.started.get() } else { self.stream_received.get() }
    }

    /// The number of response messages. A unary call has one if it succeeds.
    pub fn messages_sent(&self) -> u64 {
        if self.call_type == "unary" { self.completed[0].get() } else { self.stream_sent.get() }
    }

    /// Records a completed call with its status code and latency.
    pub fn completed(&self, code: i32, took_ns: u64) {
        let latency = if code == 0 { &self.succeeded } else { &self.failed };
        let code = usize::try_from(code).ok().and_then(|code| self.completed.get(code));
        code.unwrap_or(&self.completed[UNKNOWN]).add_shared(1);
        latency.observe_shared(took_ns);
    }

    /// The number of completed calls per status code name. `OK` and `Unavailable` are included even
    /// when zero, because dashboard queries use both.
    pub fn codes(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counted = self.completed.iter().zip(CODES).map(|(count, code)| (code, count.get()));
        counted.filter(|&(code, count)| count > 0 || ALWAYS.contains(&code))
    }
}

/// The gRPC status code names in numeric order, spelled as in the gRPC libraries.
pub const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
const UNKNOWN: usize = 2;
const ALWAYS: [&str; 2] = ["OK", "Unavailable"];
/// Maximum number of client versions tracked. A cluster normally sees only a few.
const VERSIONS_MAX: usize = 16;
const VERSION_BYTES_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_counted_by_their_code() {
        let method = MethodMetrics::new("etcdserverpb.KV", "Put", "unary");
        let unused: Vec<_> = method.codes().collect();
        assert_eq!(unused, [("OK", 0), ("Unavailable", 0)]);
        for code in [0, 0, 14, 99, -1] {
            method.completed(code, 1000);
        }
        let codes: Vec<_> = method.codes().collect();
        assert_eq!(codes, [("OK", 2), ("Unknown", 2), ("Unavailable", 1)]);
        assert_eq!((method.succeeded.total(), method.failed.total()), (2000, 3000));
        assert_eq!(method.messages_sent(), 2);
    }

    #[test]
    fn the_number_of_tracked_versions_is_bounded() {
        let versions = CallsByVersion::default();
        for version in [Some("3.5"), Some("3.6"), Some("3.5"), None, Some("\"\n"), Some("")] {
            versions.count(version, false);
        }
        versions.count(Some("3.6"), true);
        let counts: Vec<_> = versions.counts().collect();
        let expected = [
            ("unary", "3.5", 2),
            ("unary", "3.6", 1),
            ("stream", "3.6", 1),
            ("unary", "unknown", 3),
        ];
        assert_eq!(counts, expected);
        (0..100).for_each(|made_up| versions.count(Some(&format!("0.{made_up}")), false));
        assert_eq!(versions.counts().count(), VERSIONS_MAX + 2);
        assert_eq!(versions.counts().map(|(.., count)| count).sum::<u64>(), 107);
    }
}
