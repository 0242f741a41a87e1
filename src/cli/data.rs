//! The commands that are available both on the command line and in `quicraft shell`.
//!
//! Each command takes its parsed arguments and a client, and prints its result on standard output.
//! This file dispatches them and implements `append` and `compact`; the other commands are
//! in `keys` and `admin`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::{Args, Subcommand};
use serde_json::json;

use super::admin::client::{self as clients, ClientCommand};
use super::admin::{audit, du, health, log_level, member, probe, status, token, top, ui};
use super::console::flags::needs_ca;
use super::console::{ClientFlags, Failure, OutageWait, Output, Result, ValueSyntax, permissions};
use super::keys::{apply, delete, get, history, jsonl, lease, put, scan, txn, undelete, watch};
use crate::client::{Client, Error};
use crate::config::REVISION;
use crate::task::LocalBoxed;

/// A command that is available both on the command line and in the shell.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum DataCommand {
    /// Set the value of a key
    ///
    /// Prints the revision of the write once it is durable on a quorum of nodes.
    ///
    /// If an --if-* condition is not met, writes nothing and exits with code 8.
    #[command(alias = "set")]
    Put(put::PutArgs),
    /// Print the value of one or more keys
    ///
    /// For one key, prints only the value. On a terminal, control characters other than line breaks
    /// and tabs are escaped. For several keys, prints one line per existing key, like `scan`, all
    /// from the same revision.
    ///
    /// Exits with code 1 if a key does not exist. Missing keys are reported on standard error; a
    /// single missing key is reported only on a terminal, so that scripts can test for it quietly.
    Get(get::GetArgs),
    /// Append to the value of a key
    ///
    /// Creates the key if it does not exist. Prints the revision of the write.
    Append(AppendArgs),
    /// Delete keys
    ///
    /// For one key, prints the revision. For several keys, prints each deleted key and its
    /// revision, separated by a tab. If a key does not exist, reports it and exits with code 1.
    ///
    /// With --prefix, atomically deletes all keys that start with PREFIX, and prints their number
    /// and the revision. Asks for confirmation unless --yes is given.
    #[command(aliases = ["delete", "rm"])]
    Del(delete::DelArgs),
    /// Run an atomic transaction
    ///
    /// Reads the transaction from a file or standard input, one condition or operation per line:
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
    /// Conditions: exists KEY, missing KEY, or PROPERTY KEY OPERATOR OPERAND, where PROPERTY is
    /// value, version, revision, created or lease, and OPERATOR is =, !=, < or >.
    /// Values are compared as bytes, not as numbers: 10 is less than 9.
    /// Operations: put, append, touch, del, get, scan, or a nested `if`.
    /// Instead of KEY, conditions and del accept --prefix PREFIX; del also accepts --from and --to.
    /// The transaction can also be given as JSON; see `quicraft manual commands.md#transactions`.
    ///
    /// Prints the branch taken (`then` or `else`) and the revision, followed by the results. Exits
    /// with code 8 if the conditions were not met.
    // `verbatim_doc_comment` preserves the line breaks of the example.
    #[command(verbatim_doc_comment, alias = "transaction")]
    Txn(txn::TxnArgs),
    /// Manage leases (keys with a TTL)
    #[command(subcommand, alias = "leases")]
    Lease(lease::LeaseCommand),
    /// Discard history older than a revision
    ///
    /// Older revisions can no longer be read or watched; REVISION itself stays readable. The
    /// cluster also compacts its history automatically (see history_age and history_revisions).
    Compact {
        /// Oldest revision to keep
        #[arg(value_name = "REVISION", value_parser = REVISION)]
        revision: u64,
    },
    /// Show who changed a key, and when
    ///
    /// Prints one tab-separated line per change, newest first: revision, time, client, `put` or
    /// `del`, key and value. Changes are listed until the history is compacted (see history_age
    /// and history_revisions).
    History(history::HistoryArgs),
    /// Restore deleted keys from an earlier revision
    ///
    /// Asks for confirmation unless --yes is given. The old values are first copied to TMPDIR, and
    /// then restored in transactions of up to 128 keys, each with its lease or its remaining TTL.
    ///
    /// Skips the keys that now have another value, unless --overwrite is given, and expired keys
    /// and those of locks and elections, unless --leased is given. Lists the skipped keys, and
    /// exits with code 7 if there are any.
    Undelete(undelete::UndeleteArgs),
    /// List keys and values in order
    ///
    /// Prints each key and its value on one line, separated by a tab, all from the same revision.
    /// Backslashes, tabs and line breaks are escaped as \\, \t, \n and \r.
    #[command(aliases = ["ls", "list"])]
    Scan(Box<scan::ScanArgs>),
    /// Watch a key, prefix or range for changes
    ///
    /// Prints one tab-separated line per change: revision, `put` or `del`, key and value. Runs
    /// until Ctrl-C, waits for a cluster that is down, and resumes automatically after node
    /// failures and restarts without missing a change.
    ///
    /// With a COMMAND, runs it once per change, in order, instead of printing. It receives the
    /// value on standard input, and the environment variables WATCH_KIND, WATCH_KEY, WATCH_REVISION
    /// and WATCH_VALUE. With --per-revision, it runs once for all changes of a transaction. A
    /// `quicraft` inside COMMAND uses the same cluster.
    Watch(watch::WatchArgs),
    /// Show the health of the cluster and the state of each node
    Status(status::StatusArgs),
    /// Show the load by client and by key prefix
    ///
    /// Measures requests, bytes and open watches on all nodes and ports. On a terminal, refreshes
    /// until Ctrl-C; otherwise prints one measurement. Works without a quorum, and requires
    /// permission to read all keys.
    ///
    /// A range or watch counts for its first key, and a transaction for its first operation. Under
    /// high load, the numbers by prefix are estimated from a sample.
    Top(top::TopArgs),
    /// Show the keys, bytes and history by key prefix
    ///
    /// Lists the largest prefixes one level below PREFIX. SIZE covers the keys and their
    /// current values. VERSIONS and HISTORY are the number and size of the overwritten and deleted
    /// values that have not been compacted. Works without a quorum.
    Du(du::DuArgs),
    /// Check whether nodes are ready to serve clients
    ///
    /// Checks the nodes in --endpoints. Exits with code 0 if all are ready, 3 if one is
    /// unreachable, and 4 if one is not ready (it has no quorum, is repairing its data, or is
    /// shutting down). To check the cluster as a whole, use `quicraft status --check`.
    ///
    /// A node certificate is sufficient, so a container can check its own node.
    Health {
        /// Check only the nodes themselves, without requiring a quorum
        #[arg(long)]
        local: bool,
    },
    /// Serve the status page, or print a link to it in a script
    ///
    /// The link contains a UI token that is valid for 1 hour and has this client's read
    /// permissions. Through the etcd port, or if the node has no HTTP port, the command serves the
    /// page itself until Ctrl-C.
    Ui(ui::UiArgs),
    /// Manage cluster members
    #[command(subcommand, alias = "members")]
    Member(member::MemberCommand),
    /// Create, list and revoke join tokens for new nodes and clients
    ///
    /// A token is single-use and expires after 1 hour, or when its creator is revoked. Requires the
    /// admin role, and nodes that have an intermediate CA, as after `quicraft node --new`,
    /// `quicraft cluster plan` or a CA rotation.
    #[command(subcommand, alias = "tokens")]
    Token(token::TokenCommand),
    /// List administrative actions and denied requests
    ///
    /// Prints who requested each action, from where, and the result, oldest first. With `-o json`,
    /// prints one object per line. Requires the admin role.
    Audit(audit::AuditArgs),
    /// List clients, and confine them to key prefixes
    ///
    /// Requires the admin role.
    #[command(subcommand, alias = "clients")]
    Client(ClientCommand),
    /// Transfer leadership to another node
    ///
    /// Run this before a planned shutdown of the leader, so that writes are not blocked by an
    /// election. Requires the admin role.
    Transfer {
        /// Name of the node that should become the leader
        name: String,
    },
    /// Change a node's log level temporarily
    ///
    /// The node returns to its configured log level afterwards. Requires the admin role.
    LogLevel(log_level::LogLevelArgs),
    /// Make the keys under a prefix equal to a directory, an export or their own past
    ///
    /// Shows a diff, asks for confirmation unless --yes is given, and writes all changes in one
    /// revision. In a directory, each file is a key, and .git is skipped. Keys with a lease are
    /// never written or deleted.
    ///
    /// If a key has changed since the diff, writes nothing and exits with code 8.
    Apply(apply::ApplyArgs),
    /// Export keys and values as JSON lines, or as the files of a directory
    ///
    /// With --dir, all files are replaced at once, and DIR has the layout of a Kubernetes ConfigMap
    /// volume: each name is a link into DIR/..data. If the prefix has no keys, DIR keeps its files.
    Export(jsonl::ExportArgs),
    /// Import keys and values from JSON lines
    ///
    /// A regular file is validated first, so that an invalid line writes nothing. The lines of a
    /// pipe are written as they arrive.
    Import(jsonl::ImportArgs),
}

/// Arguments of `quicraft append`.
#[derive(Clone, Debug, Args)]
pub(super) struct AppendArgs {
    /// Key to append to
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// Data to append; @FILE reads a file, - reads standard input, and @@ escapes a leading @.
    /// A value after -- is literal
    #[arg(allow_negative_numbers = true, value_name = "VALUE|@FILE|-")]
    value: OsString,
    #[command(flatten)]
    syntax: ValueSyntax,
}

impl DataCommand {
    /// Completes the parsed arguments from the `words` of the command.
    pub(super) fn note_words(&mut self, words: &[OsString]) {
        if let DataCommand::Put(put::PutArgs { syntax, .. })
        | DataCommand::Append(AppendArgs { syntax, .. }) = self
        {
            *syntax = syntax.with_words(words);
        }
    }

    /// Checks that the command's input or output file is usable, before connecting to the cluster.
    pub(super) fn check(&self) -> Result {
        match self {
            DataCommand::Export(args) => args.check(),
            DataCommand::Import(args) => args.check(),
            DataCommand::Txn(args) => args.check(),
            _ => Ok(()),
        }
    }

    /// How long the command waits if the cluster is down at its start.
    pub(super) fn outage_wait(&self) -> OutageWait {
        match self {
            DataCommand::Watch(_) => OutageWait::unlimited(),
            DataCommand::Export(args) if args.is_watch() => OutageWait::unlimited(),
            _ => OutageWait::none(),
        }
    }

    /// Whether a single node serves the command without a quorum, as it does a `--local` read.
    pub(super) fn is_local(&self) -> bool {
        self.is_local_read()
            || matches!(self, DataCommand::Top(_) | DataCommand::Du(_) | DataCommand::Ui(_))
    }

    /// Whether the command has the `--local` flag.
    pub(super) fn is_local_read(&self) -> bool {
        match self {
            DataCommand::Get(args) => args.local,
            DataCommand::Scan(args) => args.local,
            _ => false,
        }
    }

    /// Whether the command sends only a few requests, and receives no long stream.
    pub(super) fn is_brief(&self) -> bool {
        use DataCommand::{Apply, Export, History, Import, Scan, Ui, Undelete, Watch};
        match self {
            Scan(args) => args.count || args.limit.is_some_and(|it| (1..=1000).contains(&it)),
            Apply(_) | Export(_) | Import(_) | Undelete(_) | History(_) | Watch(_) | Ui(_) => false,
            _ => true,
        }
    }

    /// Whether the command changes nothing.
    pub(super) fn reads(&self) -> bool {
        use DataCommand::{Audit, Du, Export, Get, Health, History, Scan, Status, Top, Watch};
        match self {
            Get(_)
            | Scan(_)
            | Watch(_)
            | History(_)
            | Status(_)
            | Export(_)
            | Audit(_)
            | Health { .. }
            | Top(_)
            | Du(_)
            | DataCommand::Member(member::MemberCommand::List)
            | DataCommand::Token(token::TokenCommand::List)
            | DataCommand::Client(ClientCommand::List) => true,
            DataCommand::Txn(args) => args.dry_run,
            DataCommand::Import(args) => args.dry_run,
            DataCommand::Apply(args) => args.dry_run,
            DataCommand::Lease(command) => command.reads(),
            _ => false,
        }
    }

    /// Runs the command. If the cluster is unhealthy, a failure includes the diagnosis.
    pub(super) async fn run(self, client: &Client, flags: &ClientFlags, output: &Output) -> Result {
        use DataCommand::{Du, Health, Top, Ui};
        if matches!(self, Health { .. } | Ui(_) | Top(_) | Du(_)) {
            return self.execute(client, flags, output).await;
        }
        let reads = self.reads();
        let kind = match self {
            DataCommand::Get(_) | DataCommand::Scan(_) => health::CommandKind::ReadWithLocalFlag,
            _ if reads => health::CommandKind::Read,
            _ => health::CommandKind::Write,
        };
        match self.execute(client, flags, output).await {
            Ok(()) => Ok(()),
            Err(failure) => {
                let failure = permissions::explain_denial(failure, client).await;
                let failure = health::explain(failure, client, kind).await;
                Err(if reads { failure } else { failure.after_change() })
            }
        }
    }

    fn execute<'a>(
        self,
        client: &'a Client,
        flags: &'a ClientFlags,
        output: &'a Output,
    ) -> LocalBoxed<'a, Result> {
        Box::pin(async move {
            match self {
                DataCommand::Put(args) => put::run(args, client, output).await,
                DataCommand::Append(AppendArgs { key, value, syntax }) => {
                    let value = syntax.read_positional(&value, !output.in_shell)?;
                    output.revision(client.append(key.into_vec(), value).await?)
                }
                DataCommand::Get(args) => get::run(args, client, output).await,
                DataCommand::Del(args) => delete::run(args, client, flags, output).await,
                DataCommand::Txn(args) => txn::run(args, client, flags, output).await,
                DataCommand::Lease(command) => lease::run(command, client, flags, output).await,
                DataCommand::Compact { revision } => compact(revision, client, flags, output).await,
                DataCommand::History(args) => history::run(args, client, output).await,
                DataCommand::Undelete(args) => undelete::run(args, client, flags, output).await,
                DataCommand::Scan(scan) => scan::run(*scan, client, output).await,
                DataCommand::Watch(args) => watch::run(args, client, flags, output).await,
                DataCommand::Member(command) => member::run(&command, client, output).await,
                DataCommand::Token(_) if client.uses_etcd_port() => Err(needs_ca()),
                DataCommand::Token(command) => token::run(&command, client, flags, output).await,
                DataCommand::Audit(args) => audit::run(args, client, output).await,
                DataCommand::Client(command) => clients::run(&command, client, output).await,
                DataCommand::Transfer { name } => member::transfer(&name, client, output).await,
                DataCommand::LogLevel(args) => log_level::run(&args, client, output).await,
                DataCommand::Apply(args) => apply::run(args, client, flags, output).await,
                DataCommand::Export(args) => jsonl::export(args, client, flags, output).await,
                DataCommand::Import(args) => jsonl::import(args, client, flags, output).await,
                DataCommand::Status(status) => status::run(&status, client, flags, output).await,
                DataCommand::Top(args) => top::run(args, client, output).await,
                DataCommand::Du(args) => du::run(args, client, output).await,
                DataCommand::Health { local } => probe::run(local, client, output).await,
                DataCommand::Ui(args) => ui::run(args, client, output).await,
            }
        })
    }
}

async fn compact(revision: u64, client: &Client, flags: &ClientFlags, output: &Output) -> Result {
    client.compact(revision).await.map_err(|error| match error {
        Error::Compacted { oldest } => {
            Failure::refused(format!("history has already been compacted up to revision {oldest}"))
        }
        other => other.into(),
    })?;
    let in_cluster = flags.in_cluster(client, output).await;
    let text = || format!("compacted history{in_cluster}: the oldest revision is now {revision}");
    output.line(text, || json!({"oldest_revision": revision}))
}
