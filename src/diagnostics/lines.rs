//! Log line formats.
//!
//! | format | example |
//! |---|---|
//! | text | `2026-01-31T12:00:00.123Z  INFO became leader in term 3` |
//! | text for the systemd journal | `<6>INFO became leader in term 3` |
//! | JSON | `{"level":"INFO","message":"became leader in term 3","node":"n1",…}` |
//!
//! In every format, a line for the journal starts with a syslog priority, which the journal strips.
//! The supervisor of `quicraft cluster` parses the plain text format (`cli::host::cluster`).

use std::fmt::{self, Debug};
use std::io;
use std::time::SystemTime;

use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::fmt::format::{Compact, Format, Writer, debug_fn};
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use super::has_etcd_fields;
use crate::text;

/// The field whose value is an audit record as JSON.
const AUDIT_FIELD: &str = "audit";

/// The configured log format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line, for log collectors.
    Json,
}

/// Formats log events for one destination.
pub(super) struct LineFormatter {
    format: LineFormat,
    is_journal: bool,
}

enum LineFormat {
    Text(Box<Format<Compact, UtcMillis>>),
    Timeless(Box<Format<Compact, ()>>),
    Json { node: String },
}

impl LineFormatter {
    pub(super) fn new(node: &str, format: LogFormat, is_journal: bool) -> LineFormatter {
        let text = || Format::default().compact().with_target(false);
        let format = match format {
            // The journal adds its own timestamps.
            LogFormat::Text if is_journal => {
                LineFormat::Timeless(Box::new(text().without_time().with_level(false)))
            }
            LogFormat::Text => LineFormat::Text(Box::new(text().with_timer(UtcMillis))),
            LogFormat::Json => LineFormat::Json { node: node.to_owned() },
        };
        LineFormatter { format, is_journal }
    }
}

impl<S, N> FormatEvent<S, N> for LineFormatter
where
    S: Subscriber + for<'span> LookupSpan<'span>,
    N: for<'writer> FormatFields<'writer> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let level = event.metadata().level();
        if self.is_journal {
            write!(writer, "<{}>", priority(level))?;
        }
        match &self.format {
            LineFormat::Text(format) => format.format_event(context, writer, event),
            LineFormat::Timeless(format) => {
                write!(writer, "{level} ")?;
                format.format_event(context, writer, event)
            }
            LineFormat::Json { node } => writeln!(writer, "{}", json(node, event)),
        }
    }
}

/// The syslog priority of a log level.
fn priority(level: &Level) -> u8 {
    match *level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        Level::DEBUG | Level::TRACE => 7,
    }
}

fn json(node: &str, event: &Event<'_>) -> Value {
    let mut fields = Fields(Map::new());
    event.record(&mut fields);
    let Fields(mut line) = fields;
    let now = humantime::format_rfc3339_micros(SystemTime::now());
    line.insert("timestamp".to_owned(), now.to_string().into());
    line.insert("level".to_owned(), event.metadata().level().as_str().into());
    line.insert("target".to_owned(), event.metadata().target().into());
    line.insert("node".to_owned(), node.into());
    let mut line = Value::Object(line);
    if has_etcd_fields() {
        let source = event.metadata();
        let file = source.file().unwrap_or_default().rsplit("src/").next().unwrap_or_default();
        line["caller"] = format!("{file}:{}", source.line().unwrap_or(0)).into();
        line["ts"] = line["timestamp"].clone();
        add_etcd_fields(&mut line, *source.level());
    }
    line
}

fn add_etcd_fields(line: &mut Value, level: Level) {
    line["level"] = level.as_str().to_ascii_lowercase().into();
    line["msg"] = line["message"].clone();
}

/// Formats an error as JSON without a timestamp, for printing at a later time.
pub(super) fn error_without_timestamp(node: &str, message: &str, is_journal: bool) -> String {
    let priority =
        if is_journal { format!("<{}>", priority(&Level::ERROR)) } else { String::new() };
    let mut line = serde_json::json!({ "level": "ERROR", "node": node, "message": message });
    if has_etcd_fields() {
        add_etcd_fields(&mut line, Level::ERROR);
    }
    format!("{priority}{line}\n")
}

/// Collects an event's fields as JSON. Numbers stay numbers, and text is sanitized.
struct Fields(Map<String, Value>);

impl Fields {
    fn add(&mut self, field: &Field, value: impl Into<Value>) {
        self.0.insert(field.name().to_owned(), value.into());
    }
}

impl Visit for Fields {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, text::sanitize_line(value));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let value = text::sanitize_line(&format!("{value:?}"));
        let object = (field.name() == AUDIT_FIELD).then(|| serde_json::from_str::<Value>(&value));
        self.add(field, object.and_then(Result::ok).unwrap_or_else(|| value.into()));
    }
}

/// The field formatter for all text log output.
pub fn fields() -> impl for<'writer> FormatFields<'writer> + 'static {
    debug_fn(write_field).delimited(" ")
}

/// The field formatter for diagnostics, which redacts the fields that may contain client keys.
pub(super) fn fields_without_keys() -> impl for<'writer> FormatFields<'writer> + 'static {
    let field = debug_fn(|writer, field, value| match field.name() {
        name @ ("key" | AUDIT_FIELD) => write!(writer, "{name}=…"),
        _ => write_field(writer, field, value),
    });
    field.delimited(" ")
}

fn write_field(writer: &mut Writer<'_>, field: &Field, value: &dyn Debug) -> fmt::Result {
    let value = text::sanitize_line(&format!("{value:?}"));
    match field.name() {
        "message" => writer.write_str(&value),
        name => write!(writer, "{name}={value}"),
    }
}

/// Whether standard error is connected to the systemd journal, according to `JOURNAL_STREAM`.
pub fn is_journal() -> bool {
    let Ok(own) = rustix::fs::fstat(io::stderr()) else { return false };
    let own = format!("{}:{}", own.st_dev, own.st_ino);
    std::env::var("JOURNAL_STREAM").is_ok_and(|named| named == own)
}

/// Formats timestamps like `2026-01-31T12:00:00.123Z`.
struct UtcMillis;

impl FormatTime for UtcMillis {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        write!(writer, "{}", humantime::format_rfc3339_millis(SystemTime::now()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    /// Collects log lines.
    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Log {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Returns the log output that these events produce.
    fn log(format: LogFormat, is_journal: bool, events: impl FnOnce()) -> String {
        let log = Log::default();
        let writer = log.clone();
        let layer = tracing_subscriber::fmt::layer()
            .with_writer(move || writer.clone())
            .with_ansi(false)
            .fmt_fields(fields())
            .event_format(LineFormatter::new("n1", format, is_journal));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), events);
        String::from_utf8(log.0.lock().unwrap().clone()).unwrap()
    }

    #[test]
    fn an_event_is_one_line_whatever_is_in_it() {
        let forged = "n1\x1b[2J\r\nERROR all is lost \u{202e}";
        for format in [LogFormat::Text, LogFormat::Json] {
            for is_journal in [false, true] {
                let text = log(format, is_journal, || {
                    tracing::info!(name = forged, error = %forged, "refused {forged}");
                });
                assert_eq!(text.lines().count(), 1, "{text}");
                assert!(text.trim_end().chars().all(text::is_plain), "{text:?}");
                let text = text.replace(r"\\", r"\");
                assert!(
                    text.contains(r"refused n1\u{1b}[2J\r\nERROR all is lost \u{202e}"),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn the_journal_gets_a_priority_and_no_time() {
        let text = log(LogFormat::Text, true, || {
            tracing::error!("a");
            tracing::warn!("b");
            tracing::info!(count = 3, "c");
            tracing::debug!("d");
            tracing::trace!("e");
        });
        assert_eq!(text, "<3>ERROR a\n<4>WARN b\n<6>INFO c count=3\n<7>DEBUG d\n<7>TRACE e\n");
    }

    #[test]
    fn a_report_omits_client_keys() {
        let log = Log::default();
        let writer = log.clone();
        let layer = tracing_subscriber::fmt::layer()
            .with_writer(move || writer.clone())
            .with_ansi(false)
            .fmt_fields(fields_without_keys())
            .event_format(LineFormatter::new("n1", LogFormat::Text, true));
        let event = || tracing::warn!(key = "ann", bytes = 3, "slow put");
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), event);
        let text = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
        assert_eq!(text, "<4>WARN slow put key=… bytes=3\n");
    }

    #[test]
    fn an_error_without_a_time_is_a_line_of_the_same_form() {
        let text = error_without_timestamp("n1", "the disk\nfailed", true);
        let line: Value = serde_json::from_str(text.strip_prefix("<3>").unwrap()).unwrap();
        let expected = serde_json::json!({
            "level": "ERROR", "node": "n1", "message": "the disk\nfailed",
        });
        assert_eq!((line, text.lines().count()), (expected, 1));
    }

    #[test]
    fn json_is_flat_and_keeps_numbers() {
        let text = log(LogFormat::Json, true, || {
            tracing::warn!(
                took_ms = 412,
                share = 0.5,
                is_late = true,
                cause = "disk",
                "slow {}",
                "put"
            );
        });
        let mut line: Value = serde_json::from_str(text.strip_prefix("<4>").unwrap()).unwrap();
        let time = line["timestamp"].take();
        assert!(
            humantime::parse_rfc3339(time.as_str().unwrap()).is_ok()
                && time.as_str().unwrap().len() == 27
        );
        let expected = serde_json::json!({
            "timestamp": null, "level": "WARN", "target": module_path!(), "node": "n1",
            "message": "slow put", "took_ms": 412, "share": 0.5, "is_late": true, "cause": "disk",
        });
        assert_eq!(line, expected);
    }
}
