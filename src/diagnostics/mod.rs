//! A node's logging and its diagnostics bundle.
//!
//! [`start`] installs the process-wide log subscriber. Lines go to standard error by default, and
//! recent ones are also kept in memory for [`Diagnostics::report`]. [`finish`] flushes the logs
//! before the process exits. Errors of CLI commands are printed elsewhere
//! (`cli/console/stderr.rs`).
//!
//! # Invariants
//!
//! - Each event is one line without control sequences, whatever untrusted text it contains.
//! - A bundle contains no private keys, passwords or client data, and its log lines omit keys.

mod end_reasons;
mod level;
mod lines;
mod outputs;
mod recent;
mod report;
mod stderr_writer;
mod warnings;

use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::sync::{Mutex, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use self::level::Level;
use self::lines::{LineFormatter, fields_without_keys};
use self::outputs::Outputs;
use self::recent::RecentLines;
use self::stderr_writer::StderrWriter;
use self::warnings::{WarningLayer, Warnings};

pub use self::end_reasons::{fatal_line, log_exit, log_panic};
pub use self::lines::{LogFormat, fields, is_journal};
pub use self::outputs::{LogOutput, Rotation};
pub use self::report::BundleFile;
pub use self::warnings::Warning;

/// The log target of audit records.
pub const AUDIT_TARGET: &str = "quicraft::audit";

/// The process-wide logging and diagnostics state.
pub struct Diagnostics {
    level: Level,
    format: LogFormat,
    has_etcd_fields: bool,
    recent: RecentLines,
    warnings: Warnings,
    stderr: StderrWriter,
    about: NodeInfo,
    /// Locked while a diagnostics bundle is collected. Holds any earlier thread stuck in disk I/O.
    reporting: Mutex<Option<JoinHandle<()>>>,
}

impl Diagnostics {
    /// The node's configuration in `node.toml` format. It contains no secrets.
    pub fn config(&self) -> &str {
        &self.about.config
    }
}

/// Describes the node that this process runs.
pub struct NodeInfo {
    pub name: String,
    /// The node's data directory.
    pub data: PathBuf,
    /// The node's configuration as text.
    pub config: String,
}

/// The logging of a node with etcd's flags. Its JSON lines also have etcd's fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EtcdLogging {
    /// Empty for standard error.
    pub outputs: Vec<LogOutput>,
}

/// The logging and diagnostics state. Global, because the tracing subscriber is process-wide.
static GLOBAL: OnceLock<Diagnostics> = OnceLock::new();

/// Starts logging with this format and minimum level. A second call has no effect.
///
/// # Errors
/// If a log file cannot be opened.
pub fn start(
    about: NodeInfo,
    format: LogFormat,
    level: LevelFilter,
    etcd: Option<&EtcdLogging>,
) -> io::Result<()> {
    let stderr_only = [LogOutput::Stderr];
    let outputs =
        etcd.map(|it| &it.outputs[..]).filter(|it| !it.is_empty()).unwrap_or(&stderr_only);
    let (is_stderr, has_etcd_fields) = (outputs == stderr_only, etcd.is_some());
    let (filter, level) = Level::new(level);
    let recent = RecentLines::default();
    let kept = recent.clone();
    let is_colorful =
        is_stderr && io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let stderr = StderrWriter::new(Outputs::open(outputs)?);
    let written = stderr.clone();
    let lines = fmt::layer()
        .with_writer(move || written.clone())
        .with_ansi(is_colorful)
        .fmt_fields(fields())
        // Do not report failed writes to standard error: printing the report would panic.
        .log_internal_errors(false)
        .event_format(LineFormatter::new(&about.name, format, is_stderr && is_journal()));
    let kept = fmt::layer()
        .with_writer(move || kept.clone())
        .with_ansi(false)
        .fmt_fields(fields_without_keys())
        .log_internal_errors(false)
        .event_format(LineFormatter::new(&about.name, LogFormat::Text, false));
    let warnings = Warnings::default();
    let warned = WarningLayer { warnings: warnings.clone(), fields: fields_without_keys() };
    let layers = tracing_subscriber::registry().with(filter).with(lines).with(kept).with(warned);
    if layers.try_init().is_ok() {
        let reporting = Mutex::default();
        // Only the first call reaches this point, so setting the global cannot fail.
        let _ = GLOBAL.set(Diagnostics {
            level,
            format,
            has_etcd_fields,
            recent,
            warnings,
            stderr,
            about,
            reporting,
        });
    }
    Ok(())
}

fn has_etcd_fields() -> bool {
    global().is_some_and(|own| own.has_etcd_fields)
}

/// This process's diagnostics; `None` if it does not run a node.
pub fn global() -> Option<&'static Diagnostics> {
    GLOBAL.get()
}

/// The warnings and errors logged within the `last` period, oldest first. Empty if this process
/// does not run a node.
pub fn warnings(last: Duration) -> Vec<Warning> {
    global().map_or_else(Vec::new, |own| own.warnings.last(last))
}

/// Flushes the logs, waiting at most 1 second. The process must exit afterwards.
pub fn finish() {
    if let Some(own) = global() {
        own.stderr.finish();
    }
}
