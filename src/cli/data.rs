//! The commands that read and write keys, the same on the command line and in the shell.
//!
//! **In and out:** parsed arguments and a client go in, results come out on standard output. `get`
//! prints only the value, or a row for each of several keys.
//!
//! **Left out:** the form of results (`output`). Most commands have a file of their own.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStringExt;

use clap::{Args, Subcommand};
use serde_json::json;

use super::admin::{health, log_level, member, probe, status, token, ui};
use super::keys::{delete, lease, lines, local, put, scan, txn, undelete, watch};
use super::tools::{Failure, Format, Output, Result, read_value, say, terminal_text};
use crate::client::{Client, Error, Row};
use crate::config::REVISION;
use crate::task::LocalBoxed;

/// One command on data.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum DataCommand {
    /// Set a key to a value; prints the revision
    ///
    /// The revision is printed when a majority of the nodes has the write on disk.
    ///
    /// With a condition that does not hold, nothing is written, and the command ends with 8.
    #[command(alias = "set")]
    Put(put::PutArgs),
    /// Print the value of a key, or of several
    ///
    /// One key: prints the value alone, into a pipe byte for byte. Several keys: prints a line for
    /// each that is there, like `scan`. Each key is read for itself, so writes of others may fall
    /// between.
    ///
    /// Ends with 1 if a key is not there. The missing ones of several keys are named on standard
    /// error. A single one is named only on a terminal, so that scripts can ask quietly.
    Get(GetArgs),
    /// Add to the end of a key's value; prints the revision
    ///
    /// A key that is not there is made.
    Append(AppendArgs),
    /// Remove keys; prints the revision
    ///
    /// Several keys: prints a line for each that was removed, the key, a tab, the revision. Keys
    /// that were not there are named on standard error, and the command ends with 1.
    ///
    /// With --prefix, all keys that begin with PREFIX are removed together. Prints their number and
    /// the revision. It asks before, unless --yes is given.
    #[command(aliases = ["delete", "rm"])]
    Del(delete::DelArgs),
    /// Do several steps together, or none: reads them from a file, or from standard input
    ///
    /// Each line is a condition or a step:
    ///
    ///   if value stock = 5
    ///   and missing order/7
    ///   then
    ///   put stock 4
    ///   put order/7 ann
    ///   else
    ///   get stock
    ///   end
    ///
    /// Conditions: exists KEY, missing KEY, and value, version, revision, created or lease KEY
    /// followed by =, !=, < or > and an operand. Steps: put, append, touch, del, get, scan, and
    /// another `if`. Instead of a KEY, --prefix PREFIX or --from KEY --to KEY names several.
    /// Programs may send JSON instead; docs/commands.md describes it.
    ///
    /// Prints `then` or `else` with the revision, and the results of the steps. Ends with 8 if the
    /// conditions did not hold.
    // The example keeps its lines.
    #[command(verbatim_doc_comment, alias = "transaction")]
    Txn(txn::TxnArgs),
    /// Let keys end together: grant, keep, show, list, revoke
    #[command(subcommand, alias = "leases")]
    Lease(lease::LeaseCommand),
    /// End the history below a revision
    ///
    /// Older revisions can no longer be read, and watches cannot begin there. The revision itself
    /// stays readable. The cluster does the same by itself after a while.
    Compact {
        /// The oldest revision that stays readable
        #[arg(value_name = "REVISION", value_parser = REVISION)]
        revision: u64,
    },
    /// Bring removed keys back, as they were at an older revision
    ///
    /// Only keys that are missing now are written. Says how many there are, and asks unless --yes
    /// is given. A transaction writes a few hundred. They come back without their leases.
    Undelete(undelete::UndeleteArgs),
    /// List keys and values in order
    ///
    /// Prints a line for each key: the key, a tab, the value. Backslash, tab and line ends are
    /// written \\, \t, \n, \r. All rows are of one revision.
    #[command(aliases = ["ls", "list"])]
    Scan(scan::ScanArgs),
    /// Print each change of a key, a prefix or a range, as it happens
    ///
    /// Prints a line for each change: the revision, `put` or `del`, the key, the value, with tabs
    /// between. Goes on by itself when nodes are lost or restarted, and misses nothing. Ctrl-C ends
    /// it.
    ///
    /// With a COMMAND, runs that for each change instead, one after the other. It has the value as
    /// its standard input, and the variables WATCH_KIND, WATCH_KEY, WATCH_REVISION and WATCH_VALUE.
    Watch(watch::WatchArgs),
    /// Show all nodes: roles, indexes, lag, sizes
    Status(status::StatusArgs),
    /// Ask the nodes at --endpoints whether clients may come to them; for scripts and health checks
    ///
    /// Ends with 0 if all are ready, 3 if one does not answer, and 4 if one is not ready: it has no
    /// majority, repairs its log, or stops. `status --check` asks about the cluster as a whole.
    ///
    /// A node's own certificate is enough, so a container can ask the node in it.
    Health {
        /// Ask for the nodes alone: whether a majority answers them does not count
        #[arg(long)]
        local: bool,
    },
    /// Print a link to the status page of a node
    ///
    /// The link has a token. It lets a browser read for an hour what this client may read.
    Ui {
        /// Open the page in a browser, too
        #[arg(long)]
        open: bool,
    },
    /// Change who takes part: add, promote, remove, list
    #[command(subcommand, alias = "members")]
    Member(member::MemberCommand),
    /// Let another machine join, as a node or as a client: prints the command to run there
    ///
    /// The command has a token, which counts once and for an hour. It needs a cluster that was
    /// begun with `quicraft node --new`, and a client with the role admin.
    #[command(subcommand, alias = "tokens")]
    Token(token::TokenCommand),
    /// Hand leadership to a node
    ///
    /// Do it before a planned stop of the leader, so that writes need not wait for an election. It
    /// needs a client with the role admin.
    Transfer {
        /// Its name
        name: String,
    },
    /// Let a node log more, or less, for a while
    ///
    /// Then its configured level holds again. It needs a client with the role admin.
    LogLevel(log_level::LogLevelArgs),
    /// Write keys and values as JSON lines
    Export(lines::ExportArgs),
    /// Read keys and values from JSON lines
    Import(lines::ImportArgs),
}

/// A key and what to append to it.
#[derive(Clone, Debug, Args)]
pub(super) struct AppendArgs {
    /// 1 to 4096 bytes
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// The bytes; @FILE for the content of a file, - for standard input, @@… for text that begins
    /// with @
    #[arg(allow_negative_numbers = true, value_name = "VALUE|@FILE|-")]
    value: OsString,
}

/// Which keys to read, and where.
#[derive(Clone, Debug, Args)]
pub(super) struct GetArgs {
    /// The key, or several
    #[arg(allow_negative_numbers = true, required = true, value_name = "KEY")]
    pub(super) keys: Vec<OsString>,
    /// As one node has it, perhaps old, without asking the others
    #[arg(long)]
    pub(super) local: bool,
    /// As it was at this revision
    #[arg(long, value_name = "REVISION", conflicts_with = "local", value_parser = REVISION)]
    pub(super) rev: Option<u64>,
}

impl DataCommand {
    /// Checks the files that it names, before any request to the cluster.
    ///
    /// # Errors
    /// [`Failure`] for one that cannot be read or written.
    pub(super) fn check(&self) -> Result {
        match self {
            DataCommand::Export(args) => args.check(),
            DataCommand::Import(args) => args.check(),
            DataCommand::Txn(args) => args.check(),
            _ => Ok(()),
        }
    }

    /// Whether it reads what one node has.
    pub(super) fn is_local(&self) -> bool {
        match self {
            DataCommand::Get(args) => args.local,
            DataCommand::Scan(args) => args.local,
            _ => false,
        }
    }

    /// Runs the command.
    ///
    /// # Errors
    /// [`Failure`] with the exit code that fits.
    pub(super) async fn run(self, client: &Client, output: &Output) -> Result {
        use DataCommand::{Export, Get, Health, Member, Scan, Status, Ui, Watch};
        let reads = match &self {
            Get(_)
            | Scan(_)
            | Watch(_)
            | Status(_)
            | Export(_)
            | Member(member::MemberCommand::List) => true,
            Health { .. } | Ui { .. } => return self.do_it(client, output).await,
            DataCommand::Lease(command) => command.reads(),
            _ => false,
        };
        match self.do_it(client, output).await {
            Ok(()) => Ok(()),
            Err(failure) => {
                let failure = health::explain(failure, client, reads).await;
                Err(if reads { failure } else { failure.after_change() })
            }
        }
    }

    fn do_it<'a>(self, client: &'a Client, output: &'a Output) -> LocalBoxed<'a, Result> {
        Box::pin(async move {
            match self {
                DataCommand::Put(args) => put::run(args, client, output).await,
                DataCommand::Append(AppendArgs { key, value }) => {
                    let value = read_value(&value, !output.in_shell)?;
                    output.revision(client.append(key.into_vec(), value).await?)
                }
                DataCommand::Get(args) => get(args, client, output).await,
                DataCommand::Del(args) => delete::run(args, client, output).await,
                DataCommand::Txn(args) => txn::run(args, client, output).await,
                DataCommand::Lease(command) => lease::run(command, client, output).await,
                DataCommand::Compact { revision } => compact(revision, client, output).await,
                DataCommand::Undelete(args) => undelete::run(args, client, output).await,
                DataCommand::Scan(scan) => scan::run(scan, client, output).await,
                DataCommand::Watch(args) => watch::run(args, client, output).await,
                DataCommand::Member(command) => member::run(&command, client, output).await,
                DataCommand::Token(command) => token::run(&command, client, output).await,
                DataCommand::Transfer { name } => member::transfer(&name, client, output).await,
                DataCommand::LogLevel(args) => log_level::run(&args, client, output).await,
                DataCommand::Export(args) => lines::export(args, client, output).await,
                DataCommand::Import(args) => lines::import(args, client, output).await,
                DataCommand::Status(status) => status::run(&status, client, output).await,
                DataCommand::Health { local } => probe::run(local, client, output).await,
                DataCommand::Ui { open } => ui::run(open, client, output).await,
            }
        })
    }
}

async fn compact(revision: u64, client: &Client, output: &Output) -> Result {
    client.compact(revision).await.map_err(|error| match error {
        Error::Compacted { oldest } => {
            Failure::refused(format!("the history begins at revision {oldest} already"))
        }
        other => other.into(),
    })?;
    let text = || format!("the oldest revision is {revision} now");
    output.line(text, || json!({"oldest_revision": revision}))
}

async fn get(args: GetArgs, client: &Client, output: &Output) -> Result {
    if args.local {
        local::catch_up(client).await?;
    }
    let is_one = args.keys.len() == 1;
    let mut missing = false;
    for key in args.keys.into_iter().map(OsString::into_vec) {
        let value = match (args.local, args.rev) {
            (true, _) => client.get_local(&key, None).await?,
            (false, Some(revision)) => client.get_at(&key, revision).await?,
            (false, None) => client.get(&key).await?,
        };
        let Some(value) = value else {
            missing = true;
            // The shell says it anyway.
            if !is_one || (!output.in_shell && io::stderr().is_terminal()) {
                say(format_args!("not found: {}", terminal_text(&key)));
            }
            continue;
        };
        if is_one && output.format == Format::Text {
            output.value(&value)?;
            continue;
        }
        scan::print_rows(&[Row::new(key, value)], output)?;
    }
    if missing { Err(Failure::NotFound) } else { Ok(()) }
}
