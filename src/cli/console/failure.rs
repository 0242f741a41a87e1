//! Command failures. Each one prints a single line on standard error and maps to one of the
//! [`EXIT_CODES`], which scripts can rely on.

use std::fmt::Display;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use super::stderr;
use crate::client::directory::client_file;
use crate::client::{Cause, DetailedError, DialError, Error};
use crate::proto::address::host_of;
use crate::proto::client::Denial;
use crate::proto::mode::Mode;
use crate::text::counted;
use crate::{backup, config, node, pki, server, wal};

/// All exit codes and their meanings, as listed in `docs/exit-codes.md` and the man page.
pub const EXIT_CODES: [(u8, &str); 15] = [
    (0, "success, or a node or cluster was shut down on request"),
    (
        1,
        "a key or lease was not found; `apply --dry-run` found differences; `log verify` found \
         corruption; or a node, or every node of a local cluster, exited with an error",
    ),
    (2, "invalid command line, file, certificate, port, value or output; nothing was changed"),
    (3, "no node responded in time, or there is no quorum; nothing was changed"),
    (
        4,
        "the cluster rejected the request, or the data is in use or corrupt; nothing was changed. \
         Also: `status --check` found a member down or a disk full, or `health` found a node that \
         is not ready",
    ),
    (5, "a write timed out after it was sent: it may or may not have been applied"),
    (6, "the change succeeded, but the output could not be written"),
    (7, "partial success; the message says what was done"),
    (
        8,
        "a condition was not met, or the lock is held by another client; nothing was changed, \
         except by the `else` branch of a transaction",
    ),
    (9, "the lock or leadership was lost, and the command running under it was stopped"),
    (74, "`node`: the disk failed"),
    (75, "`node`: a memory-mapped file was truncated while in use"),
    (
        76,
        "`node`: must not be restarted with this data directory, because its data has diverged \
         from the cluster's, or the member was removed or replaced",
    ),
    (77, "`node`: the data directory or the cluster requires a newer version of Quicraft"),
    (130, "interrupted by Ctrl-C or another signal"),
];

/// One of the [`EXIT_CODES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Exit(u8);

impl Exit {
    pub(crate) const SUCCESS: Exit = Exit(0);
    pub(crate) const FAILED: Exit = Exit(1);
    pub(crate) const USAGE: Exit = Exit(2);
    pub(crate) const UNAVAILABLE: Exit = Exit(3);
    pub(crate) const REFUSED: Exit = Exit(4);
    pub(crate) const UNKNOWN_OUTCOME: Exit = Exit(5);
    pub(crate) const OUTPUT_LOST: Exit = Exit(6);
    pub(crate) const PARTIAL: Exit = Exit(7);
    pub(crate) const CONDITION_FAILED: Exit = Exit(8);
    pub(crate) const LOCK_LOST: Exit = Exit(9);
    pub(crate) const DISK_FAILED: Exit = Exit(74);
    pub(crate) const DATA_REJECTED: Exit = Exit(76);
    pub(crate) const NEEDS_UPGRADE: Exit = Exit(77);
    pub(crate) const INTERRUPTED: Exit = Exit(130);
}

impl From<u8> for Exit {
    fn from(code: u8) -> Exit {
        Exit(code)
    }
}

/// The result of a command or of one of its steps.
pub(crate) type Result<T = (), E = Failure> = std::result::Result<T, E>;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// A requested key does not exist. No further message is printed.
    #[error("not found")]
    NotFound,
    /// A dry run has found differences, and has printed them.
    #[error("there are differences")]
    Differs,
    /// A transaction's conditions were not met. The output already shows this.
    #[error("the conditions were not met")]
    ConditionFailed,
    /// The cluster was unreachable, rejected the request, or left its outcome unknown.
    #[error("{}", client_text(.0, &[]))]
    Client(#[from] Error),
    /// The client could not connect to any endpoint.
    #[error("{}", client_text(&.0.error, &.0.dials))]
    Connect(#[from] DetailedError),
    /// A scan failed before its last row.
    #[error("{}", rows_text(*.rows, .error, Mode::Native))]
    Rows {
        /// Number of rows printed before the failure.
        rows: u64,
        /// The error that stopped the scan.
        error: Error,
    },
    /// The reader closed the pipe of a command that only reads, which then exits with code 0.
    #[error("standard output is closed")]
    OutputClosed,
    /// Writing to standard output or the terminal failed for a reason other than a broken pipe.
    #[error("cannot write the output: {0}")]
    Output(io::Error),
    /// The change was applied, but printing its result failed.
    #[error("the change succeeded, but the output could not be written: {0}")]
    OutputAfterChange(io::Error),
    /// A failure at a specific line of a script or input file.
    #[error("{location}: {cause}; {rest}")]
    At {
        /// Where the failure occurred, such as `line 7`.
        location: String,
        /// The underlying failure, which determines the exit code.
        cause: Box<Failure>,
        /// End of the message: whether the input's other lines were run or imported.
        rest: String,
    },
    /// Only some of several changes were applied. The text says which, and why the rest failed.
    #[error("{0}")]
    Partial(String),
    /// Like `Partial`, if the rest failed because the cluster is out of space.
    #[error("{0}")]
    PartialNoSpace(String),
    /// Any other failure, with its exit code.
    #[error("{text}")]
    Other { code: Exit, text: String },
}

impl Failure {
    /// Creates a failure with one of the [`EXIT_CODES`].
    pub(crate) fn new(code: impl Into<Exit>, text: impl Display) -> Failure {
        Failure::Other { code: code.into(), text: text.to_string() }
    }

    /// A failure without a more specific exit code.
    pub(crate) fn failed(text: impl Display) -> Failure {
        Failure::new(Exit::FAILED, text)
    }

    /// Exit code 2: the command line, or a file that it refers to, is invalid.
    pub(crate) fn usage(text: impl Display) -> Failure {
        Failure::new(Exit::USAGE, text)
    }

    /// Exit code 3: no node is reachable, or there is no quorum.
    pub(crate) fn unavailable(text: impl Display) -> Failure {
        Failure::new(Exit::UNAVAILABLE, text)
    }

    /// Exit code 4: the cluster rejected the request, or existing data prevents it.
    pub(crate) fn refused(text: impl Display) -> Failure {
        Failure::new(Exit::REFUSED, text)
    }

    /// Returns a mapper from an I/O error to "cannot ACTION PATH: …" with exit code 2.
    pub(crate) fn io(action: &str, path: &Path) -> impl Fn(io::Error) -> Failure {
        move |error| Failure::usage(format!("cannot {action} {}: {error}", path.display()))
    }

    /// Builds the failure of a batch that hit `error` after applying `count` changes, which `done`
    /// describes. Unless `count` is 0, it is reported as a partial success.
    pub(crate) fn after(count: u64, done: impl Display, error: Error) -> Failure {
        match count {
            0 => error.into(),
            _ if error == Error::NoSpace => Failure::PartialNoSpace(format!("{done}: {error}")),
            _ => Failure::Partial(format!("{done}: {error}")),
        }
    }

    /// Exit code 130: the command was interrupted by a signal.
    pub(crate) fn interrupted() -> Failure {
        Failure::new(Exit::INTERRUPTED, "interrupted")
    }

    /// A data directory could not be initialized. The node is not running yet, so the cause is
    /// either invalid input (exit code 2) or existing data (exit code 4).
    pub(crate) fn init_failed(error: &server::Error) -> Failure {
        let is_usage =
            server_code(error) == Exit::USAGE || matches!(error, server::Error::Credentials(_));
        Failure::new(if is_usage { Exit::USAGE } else { Exit::REFUSED }, error)
    }

    /// Marks an output error as having occurred after a change was applied (exit code 6). Other
    /// failures are returned unchanged.
    pub(crate) fn after_change(self) -> Failure {
        match self {
            Failure::Output(error) => Failure::OutputAfterChange(error),
            other => other,
        }
    }

    /// Chooses between the failure of a command and the result of printing its outcome. The
    /// failure determines the exit code, because an output error would imply success.
    pub(crate) fn despite(self, printed: Result) -> Failure {
        if let Err(failure) = printed {
            stderr::error(&failure);
        }
        self
    }

    /// Adds `problem`, a diagnosis of the cluster's health, to the failure's message. For a
    /// timeout, the diagnosis replaces the error from the last node that was tried.
    pub(crate) fn with_diagnosis(self, problem: &str) -> Failure {
        let explained = |error| match error {
            Error::Timeout { may_have_happened, .. } => {
                Error::Timeout { may_have_happened, last: Some(problem.to_owned()) }
            }
            other => other,
        };
        match self {
            Failure::Client(error @ Error::NoSpace) => {
                Failure::refused(format!("{error}: {problem}"))
            }
            Failure::Client(error) => Failure::Client(explained(error)),
            Failure::Rows { rows, error } => Failure::Rows { rows, error: explained(error) },
            Failure::At { location, cause, rest } => {
                Failure::At { location, cause: Box::new(cause.with_diagnosis(problem)), rest }
            }
            Failure::Partial(text) | Failure::PartialNoSpace(text) => {
                Failure::Partial(format!("{text}; {problem}"))
            }
            other => other,
        }
    }

    /// Adapts the advice to a cluster that was started with etcd's flags.
    pub(crate) fn for_etcd_flags(self) -> Failure {
        match self {
            Failure::Client(error) if matches!(error.denial(), Some(Denial::Role(_))) => {
                Failure::refused(format!("{error}: the node's QUICRAFT_ETCD_ROLE sets this role"))
            }
            Failure::Client(Error::Invalid { reason }) => {
                let rename = |text: String, key| text.replace(key, Mode::EtcdFlags.setting(key));
                Error::Invalid { reason: ["txn_max", "value_max"].into_iter().fold(reason, rename) }
                    .into()
            }
            Failure::At { location, cause, rest } => {
                Failure::At { location, cause: Box::new(cause.for_etcd_flags()), rest }
            }
            Failure::Rows { rows, error } => {
                Failure::new(client_code(&error), rows_text(rows, &error, Mode::EtcdFlags))
            }
            other => other,
        }
    }

    /// Whether the cluster rejected a write for lack of space.
    pub(crate) fn is_out_of_space(&self) -> bool {
        match self {
            Failure::Client(error) => *error == Error::NoSpace,
            Failure::At { cause, .. } => cause.is_out_of_space(),
            Failure::PartialNoSpace(_) => true,
            _ => false,
        }
    }

    /// Whether the cluster denied a request because of the client's prefixes or its etcd user.
    pub(crate) fn is_outside_ranges(&self) -> bool {
        match self {
            Failure::Client(error) | Failure::Rows { error, .. } => {
                matches!(error.denial(), Some(Denial::Confined | Denial::User))
            }
            Failure::At { cause, .. } => cause.is_outside_ranges(),
            _ => false,
        }
    }

    /// The process exit code for this failure.
    pub(crate) fn code(&self) -> u8 {
        self.exit().0
    }

    pub(crate) fn exit(&self) -> Exit {
        match self {
            Failure::OutputClosed => Exit::SUCCESS,
            Failure::NotFound | Failure::Differs => Exit::FAILED,
            Failure::Output(_) => Exit::USAGE,
            Failure::Client(error) | Failure::Rows { error, .. } => client_code(error),
            Failure::Connect(detailed) => client_code(&detailed.error),
            Failure::At { cause, .. } => cause.exit(),
            Failure::OutputAfterChange(_) => Exit::OUTPUT_LOST,
            Failure::Partial(_) | Failure::PartialNoSpace(_) => Exit::PARTIAL,
            Failure::ConditionFailed => Exit::CONDITION_FAILED,
            Failure::Other { code, .. } => *code,
        }
    }

    /// Whether the failure only sets the exit code and prints no message.
    fn is_silent(&self) -> bool {
        matches!(
            self,
            Failure::NotFound | Failure::Differs | Failure::ConditionFailed | Failure::OutputClosed
        )
    }

    /// Prints the message on standard error and returns the exit code.
    pub(crate) fn report(&self) -> ExitCode {
        if !self.is_silent() {
            stderr::error(self);
        }
        ExitCode::from(self.code())
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::OutputClosed,
            _ => Failure::Output(error),
        }
    }
}

impl From<config::Error> for Failure {
    fn from(error: config::Error) -> Failure {
        Failure::usage(error)
    }
}

impl From<client_file::Error> for Failure {
    fn from(error: client_file::Error) -> Failure {
        Failure::usage(error)
    }
}

impl From<backup::Error> for Failure {
    fn from(error: backup::Error) -> Failure {
        if error.is_usage() { Failure::usage(error) } else { Failure::refused(error) }
    }
}

impl From<pki::Error> for Failure {
    fn from(error: pki::Error) -> Failure {
        Failure::usage(error)
    }
}

/// Converts the error that stopped a node.
impl From<server::Error> for Failure {
    fn from(error: server::Error) -> Failure {
        Failure::new(server_code(&error), error)
    }
}

/// Formats a clap error as a single line.
pub(crate) fn one_line(error: &clap::Error) -> String {
    // Keep only the first paragraph of clap's message: the error and any list that belongs to it.
    let text = error.to_string();
    let lines = text.lines().take_while(|line| !line.is_empty()).map(str::trim);
    lines.collect::<Vec<_>>().join(" ").trim_start_matches("error: ").to_owned()
}

/// Maps the error that stopped a node to its exit code.
fn server_code(error: &server::Error) -> Exit {
    use node::Error as Data;
    use server::Error as Server;
    match error {
        _ if error.is_port_in_use() => Exit::USAGE,
        _ if error.needs_newer() => Exit::NEEDS_UPGRADE,
        // A transient failure to load certificates: exit with 1 so that the node is restarted.
        Server::Credentials(error) if error.is_transient() => Exit::FAILED,
        Server::Credentials(_)
        | Server::EtcdFiles(_)
        | Server::PeerFiles(_)
        | Server::RootPassword { .. }
        | Server::WrongCertificate { .. }
        | Server::DroppedCa { .. }
        | Server::NotAMember(_)
        | Server::ReadOnly(_)
        | Server::Data(
            Data::Older(_)
            | Data::TooManySkipped { .. }
            | Data::Log(wal::Error::Foreign { .. } | wal::Error::Version { .. }),
        ) => Exit::USAGE,
        Server::Data(Data::NotEmpty(_) | Data::Log(wal::Error::Locked { .. })) => Exit::REFUSED,
        Server::Log(wal::Error::Disk(error)) | Server::Data(Data::Log(wal::Error::Disk(error)))
            if !error.is_out_of_descriptors() =>
        {
            Exit::DISK_FAILED
        }
        Server::Diverged { .. }
        | Server::Contradicted { .. }
        | Server::Superseded { .. }
        | Server::LostEntries { .. }
        | Server::Outgrown { .. }
        | Server::Data(Data::Outdated(_))
        | Server::Removed { .. } => Exit::DATA_REJECTED,
        _ => Exit::FAILED,
    }
}

fn client_code(error: &Error) -> Exit {
    match error {
        Error::Unknown | Error::Timeout { may_have_happened: true, .. } => Exit::UNKNOWN_OUTCOME,
        Error::ResultsLost { .. } => Exit::OUTPUT_LOST,
        Error::ConditionFailed { .. } => Exit::CONDITION_FAILED,
        Error::Lost => Exit::LOCK_LOST,
        Error::LeaseUnknown => Exit::FAILED,
        Error::KeyInvalid { .. }
        | Error::Credentials(_)
        | Error::Endpoint { .. }
        | Error::OtherCluster { .. }
        | Error::NoSuchNode { .. } => Exit::USAGE,
        Error::Rejected { .. }
        | Error::OtherVersions { .. }
        | Error::WrongNode { .. }
        | Error::TooLarge { .. }
        | Error::NoSpace
        | Error::Denied { .. }
        | Error::Invalid { .. }
        | Error::Compacted { .. }
        | Error::WatchBroken { .. }
        | Error::FutureRevision { .. }
        | Error::BeforeHistory { .. }
        | Error::KeyMissing
        | Error::LeaseExists
        | Error::TooManyLeases
        | Error::LevelTooLow { .. }
        | Error::Protocol { .. } => Exit::REFUSED,
        Error::Unreachable { .. }
        | Error::Timeout { may_have_happened: false, .. }
        | Error::Local(_)
        | Error::ScanBroken { .. }
        | Error::ClusterReplaced { .. }
        | Error::Closed => Exit::UNAVAILABLE,
    }
}

/// Returns the user-facing message for a client error.
fn client_text(error: &Error, dials: &[DialError]) -> String {
    match error {
        Error::Unreachable { tried } if !tried.is_empty() => unreachable_text(error, tried, dials),
        Error::Denied { role } => match Denial::decode(role) {
            Denial::Revoked => {
                format!(
                    "{error}: ask an administrator to run `quicraft token client NAME` or, with \
                     ca.key, `quicraft cert renew NAME --new-key`"
                )
            }
            Denial::Confined => format!(
                "{error}: stay within its prefixes, or ask an administrator to run `quicraft \
                 client grant NAME --prefix PREFIX`"
            ),
            Denial::Role(_) => format!("{error}: {}", role_advice(role)),
            Denial::User => format!(
                "{error}: ask an administrator to run `quicraft client grant NAME --prefix \
                 PREFIX`. Backups and statistics need the root role instead: `etcdctl user add \
                 NAME --no-password`, and `etcdctl user grant-role NAME root`. NAME is the name in \
                 your certificate, unless you select another user with --user"
            ),
            Denial::Anonymous | Denial::Unauthenticated => error.to_string(),
        },
        Error::OtherCluster { address, .. } if address.contains("://") => format!(
            "{error}: remove the wrong cluster's URLs from --endpoints or ETCDCTL_ENDPOINTS"
        ),
        Error::OtherCluster { .. } => format!(
            "{error}: remove the wrong cluster's addresses from --endpoints or client.toml; to \
             move a node to the other cluster, run `quicraft node --join HOST:PORT --rejoin` on it"
        ),
        Error::BeforeHistory { oldest, ago } => {
            // Round up to a whole second, so that the printed time is valid as an argument.
            let oldest_time = SystemTime::now() - *ago + Duration::from_millis(999);
            format!(
                "that time is before the start of the history: the oldest available time is {} \
                 ({} ago), at revision {oldest}; {FROM_BACKUP}",
                humantime::format_rfc3339_seconds(oldest_time),
                humantime::format_duration(Duration::from_secs(ago.as_secs())),
            )
        }
        // No attempt has failed.
        Error::Timeout { last: None, .. } => format!("{error}; {SLOW_LINK}"),
        Error::Compacted { .. } => format!("{error}; {FROM_BACKUP}"),
        Error::WatchBroken { reason } => format!(
            "the watch cannot continue: {reason}; run it again with --present to start from the \
             current values"
        ),
        Error::TooManyLeases => format!(
            "{error}: run `quicraft lease revoke --unused 1h` to revoke leases that have no keys \
             and have had no keep-alive for an hour"
        ),
        Error::NoSpace => format!("{error}: its store or a disk is full (see `quicraft status`)"),
        other => other.to_string(),
    }
}

/// Adds a hint that fits the port, unless a node has responded with its reason.
fn unreachable_text(error: &Error, tried: &[(String, String)], dials: &[DialError]) -> String {
    if dials.iter().any(|dial| matches!(dial.cause, Cause::Http(_) | Cause::Full)) {
        return error.to_string();
    }
    let is_loopback = |(address, _): &(String, String)| {
        let host = host_of(address);
        host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    };
    let hint = if tried.iter().any(|(address, _)| address.contains("://")) {
        "is the cluster running, and are these URLs correct? (--endpoints, ETCDCTL_ENDPOINTS)"
    } else if tried.iter().all(is_loopback) {
        "is the cluster running? If it runs on other machines, set --endpoints or edit client.toml"
    } else {
        "is the cluster running, and are these addresses correct? (--endpoints, client.toml)"
    };
    if !dials.is_empty() && dials.iter().all(|dial| dial.cause == Cause::NothingListening) {
        let all: Vec<_> = tried.iter().map(|(address, _)| address.as_str()).collect();
        format!("Nothing is listening at {}: {hint}", all.join(", "))
    } else if dials.iter().any(|it| it.cause == Cause::TimedOut) && !tried.iter().all(is_loopback) {
        format!("{error}: {hint}; {SLOW_LINK}")
    } else {
        format!("{error}: {hint}")
    }
}

const SLOW_LINK: &str = "on a slow link, raise --timeout";
const FROM_BACKUP: &str =
    "to read older values from a backup, see `quicraft manual restore.md#restore-individual-keys`";

/// Returns the user-facing message for a scan that failed after returning `rows` rows.
fn rows_text(rows: u64, error: &Error, mode: Mode) -> String {
    let printed = counted(rows, "row");
    let retention = match mode {
        Mode::Native => "history_age or history_revisions",
        Mode::EtcdFlags => mode.setting("history_age"),
    };
    match error {
        _ if rows == 0 => client_text(error, &[]),
        Error::Compacted { oldest } => format!(
            "scan failed after {printed}: its revision has been compacted (oldest available: \
             {oldest}); to keep more history, raise {retention}"
        ),
        other => format!("scan failed after {printed}: {}", client_text(other, &[])),
    }
}

/// How to get more permissions than a certificate with this role has.
fn role_advice(role: &str) -> String {
    let (more, note) = match role {
        "node" | "backup" => ("readwrite", "; managing the cluster requires --role admin instead"),
        "readonly" => (
            "readwrite",
            "; backups and the audit log require --role backup instead, and managing the cluster \
             --role admin",
        ),
        "readwrite" => (
            "admin",
            "; to save a single backup or read the audit log, --role backup is sufficient",
        ),
        _ => ("admin", ""),
    };
    format!(
        "create a client with more permissions with `quicraft cert client NAME --role {more}`, and \
         select it with --name NAME{note}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::handshake::VERSIONS;

    #[test]
    fn each_exit_code_is_documented() {
        let book = include_str!("../../../docs/exit-codes.md");
        let rows: Vec<&str> = book.lines().filter(|line| line.starts_with("| ")).skip(1).collect();
        assert_eq!(rows.len(), EXIT_CODES.len());
        for ((code, meaning), row) in EXIT_CODES.iter().zip(rows) {
            let is_row = row == format!("| {code} | {meaning} |")
                || row == format!("| [{code}](exit-codes/{code}.md) | {meaning} |");
            assert!(is_row, "{code}, {meaning:?}: {row}");
        }
    }

    #[test]
    fn errors_map_to_the_documented_exit_codes() {
        let late = |may_have_happened| Error::Timeout { may_have_happened, last: None };
        for (error, code) in [
            (Error::Unknown, 5),
            (late(true), 5),
            (late(false), 3),
            (Error::Unreachable { tried: vec![] }, 3),
            (Error::NoSpace, 4),
            (Error::OtherVersions { address: String::new(), theirs: VERSIONS }, 4),
            (Error::Denied { role: "readonly".into() }, 4),
            (Error::TooLarge { limit: 1 }, 4),
            (Error::KeyInvalid { bytes: 0 }, 2),
            (Error::Credentials(String::new()), 2),
            (Error::ConditionFailed { found: None }, 8),
            (Error::Lost, 9),
        ] {
            assert_eq!(Failure::Client(error.clone()).code(), code, "{error:?}");
        }
        assert_eq!(Failure::NotFound.code(), 1);
        assert_eq!(Failure::usage("x").code(), 2);
        let output = |kind: io::ErrorKind| Failure::from(io::Error::from(kind));
        assert_eq!(output(io::ErrorKind::BrokenPipe).code(), 0);
        assert_eq!(output(io::ErrorKind::StorageFull).code(), 2);
        assert_eq!(output(io::ErrorKind::StorageFull).after_change().code(), 6);
        assert_eq!(Failure::Partial(String::new()).code(), 7);
    }

    #[test]
    fn a_diagnosis_changes_the_message_but_not_the_exit_code() {
        let problem = "no quorum: 2 of 3 voters are down (n1, n2); writes are blocked";
        let late = |may_have_happened| {
            let last = Some("a:1: gone".to_owned());
            Failure::Client(Error::Timeout { may_have_happened, last }).with_diagnosis(problem)
        };
        assert_eq!(late(false).to_string(), format!("timed out: {problem}"));
        assert_eq!((late(false).code(), late(true).code()), (3, 5));
        assert!(
            late(true).to_string().ends_with("blocked; the write may or may not have happened")
        );
        let partial = Failure::Partial("3 keys were removed".to_owned()).with_diagnosis(problem);
        assert_eq!(partial.to_string(), format!("3 keys were removed; {problem}"));
    }

    #[test]
    fn a_denial_suggests_admin_only_after_readwrite() {
        for (role, more) in
            [("node", "readwrite"), ("readonly", "readwrite"), ("readwrite", "admin")]
        {
            let text = client_text(&Error::Denied { role: role.into() }, &[]);
            assert!(text.contains(&format!("NAME --role {more}`")), "{text}");
        }
    }

    #[test]
    fn a_failed_scan_reports_its_row_count() {
        let text = |rows, error| Failure::Rows { rows, error }.to_string();
        let gone = text(7, Error::Compacted { oldest: 9 });
        assert!(gone.starts_with("scan failed after 7 rows: its revision"), "{gone}");
        assert!(gone.contains("oldest available: 9") && gone.contains("history_age"), "{gone}");
        assert_eq!(text(0, Error::Closed), "the client was closed");
        assert_eq!(text(1, Error::Closed), "scan failed after 1 row: the client was closed");
    }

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
            let error = Error::Unreachable { tried: vec![(address.into(), "any text".into())] };
            let text = |cause| client_text(&error, &[DialError::new(address, "any text", cause)]);
            assert_eq!(text(Cause::Http(503)), error.to_string());
            assert_eq!(
                text(Cause::NothingListening),
                format!("Nothing is listening at {address}: is the cluster running{advice}")
            );
        }
    }
}
