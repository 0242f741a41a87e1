//! The command-line interface: one binary that acts as node, client and certificate authority (CA).
//!
//! Commands read their arguments and `QUICRAFT_*` environment variables. They write results to
//! standard output and messages to standard error, and exit with one of the [`EXIT_CODES`]. Flags
//! override environment variables, which override configuration files. An invalid value produces a
//! one-line error that lists the allowed values.
//!
//! Each command is a file in `keys`, `admin`, `host` or `etcd`, and `console` handles their input
//! and output. `data` lists the commands that are also available in the shell.

// `println!` and `eprintln!` panic if the write fails. Use `print_line` and `eprint_line` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod admin;
mod console;
mod data;
mod etcd;
mod host;
mod keys;
mod shell;
mod tips;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};

use self::admin::backup::BackupCommand;
use self::admin::snapshot::SnapshotCommand;
pub use self::console::failure::EXIT_CODES;
pub use self::console::manual::MANUAL;
use self::console::{ClientFlags, Failure, Result, eprint_line, print_bytes, print_line};
use self::data::DataCommand;
use crate::disk::install_sigxfsz_handler;

/// A durable, replicated, ordered key-value store in one binary
#[derive(Debug, Parser)]
#[command(name = "quicraft", version = env!("QUICRAFT_VERSION"), about)]
#[command(arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    // `Cluster`, `Node` and `Etcd` have no doc comments, because clap would show those instead of
    // the help text on their argument structs.
    Cluster(host::cluster::ClusterArgs),
    Node(Box<host::node::NodeArgs>),
    Etcd(etcd::EtcdArgs),
    /// Manage TLS certificates
    #[command(subcommand, alias = "certs")]
    Cert(admin::cert::CertCommand),
    /// Obtain a client certificate with a join token
    ///
    /// Create the token with `quicraft token client`. The certificate and the node addresses are
    /// saved in a new context, or else in the --certs directory.
    ///
    /// Without --certs, the first login also becomes a context, and the user's default in other
    /// directories. After a login to another cluster, there is no default until `quicraft context
    /// use` selects one.
    Login(admin::login::LoginArgs),
    /// List, select and edit named clusters
    ///
    /// A context has the settings with which commands connect to one cluster. Use one with
    /// --context NAME or QUICRAFT_CONTEXT, or select it as the default. `quicraft login --context
    /// NAME` creates one. Contexts are stored in ~/.config/quicraft.
    #[command(alias = "contexts")]
    Context(admin::context::ContextArgs),
    #[command(flatten)]
    Client(ClientCommand),
    /// Inspect or salvage the write-ahead log (WAL) of a stopped node
    #[command(subcommand)]
    Log(host::log::LogCommand),
    /// Schedule, list and verify backups
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Save, inspect and restore backup files
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Read or search the manual
    Manual(console::manual::ManualArgs),
    /// Print a shell completion script
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Generate the man pages of all commands
    #[command(hide = true)]
    Man {
        /// Output directory; created if it does not exist
        dir: PathBuf,
    },
    /// Print the version
    #[command(hide = true)]
    Version,
}

/// The commands that connect to a cluster. [`definition`] adds [`ClientFlags`] to each of them.
#[derive(Debug, Subcommand)]
enum ClientCommand {
    #[command(flatten)]
    Data(DataCommand),
    /// Edit the value of a key
    ///
    /// Opens the value in the editor that VISUAL or EDITOR names, or else in vi. The editor must
    /// not return before its file is closed, so use `code --wait` rather than `code`. A key that
    /// does not exist is created, and a key with a lease keeps it. If the value had no final line
    /// break, one that the editor adds is removed.
    ///
    /// Prints the revision of the write. If the key has changed in the meantime, writes nothing and
    /// exits with code 8. After any failure, the message names the file that holds the edit.
    Edit(keys::edit::EditArgs),
    /// Run a command under a distributed lock
    ///
    /// Waiters acquire the lock in the order of their arrival. COMMAND receives the lock's name,
    /// key and fencing revision in the environment variables LOCK_NAME, LOCK_KEY and LOCK_REVISION,
    /// and its exit code is passed through. If the lock is lost, COMMAND and all its child
    /// processes are stopped and the exit code is 9. A `quicraft` inside COMMAND uses the same
    /// cluster.
    ///
    /// Signals are forwarded to COMMAND only. If it exits after a termination signal, or is killed,
    /// its remaining processes receive SIGTERM, and the lock is held until they have exited.
    ///
    /// Without a COMMAND, prints the fencing revision and holds the lock until Ctrl-C.
    Lock(keys::lock::LockArgs),
    /// Rotate the cluster's certificate authority (CA)
    ///
    /// Run `ca add`, `ca use` and `ca drop` in this order; the cluster stays available. The nodes
    /// receive an intermediate CA, so they can then issue certificates. Requires the admin role.
    #[command(subcommand)]
    Ca(admin::ca::CaCommand),
    /// Run a leader election: like `lock`, but the leader publishes a value
    #[command(alias = "election")]
    Elect(keys::lock::ElectArgs),
    /// Keep a key alive while a command runs
    ///
    /// Writes the key with a lease, runs COMMAND, and deletes the key when COMMAND has exited. With
    /// --check, the key exists only while the check passes. If the lease expires during an outage,
    /// or the key is deleted, COMMAND keeps running and the key is written again. Only the first
    /// write replaces another client's value.
    ///
    /// On SIGTERM, SIGINT or SIGQUIT, deletes the key before COMMAND receives the signal. Signals
    /// and the exit code are otherwise passed on as by `lock`. If the cluster is down, COMMAND
    /// starts once it is available.
    ///
    /// Without a COMMAND, prints the revision and keeps the key until Ctrl-C.
    Register(keys::register::RegisterArgs),
    /// Collect a diagnostics bundle from a node
    ///
    /// The bundle contains the node's recent logs, its configuration, the status of all nodes, and
    /// system information. It contains no private keys, passwords or client data. Requires the
    /// admin role.
    Debug(admin::debug::DebugArgs),
    /// Move a running etcd cluster into this cluster, or return to etcd
    #[command(subcommand)]
    Migrate(admin::migrate::MigrateCommand),
    /// Benchmark the cluster: throughput, latency and CPU time per operation
    Bench(admin::bench::BenchArgs),
    /// Start an interactive shell, or run commands from standard input
    ///
    /// A script stops at its first failed write or invalid line, and if the cluster is unreachable.
    /// It continues after a failed read or a missing key, and exits with the highest code of all
    /// lines. Failures are reported with their line number.
    Shell(shell::ShellArgs),
}

/// Parses the command line, runs the command, and returns the exit code.
pub fn main() -> ExitCode {
    if let Some(code) = console::command::watchdog::main() {
        return code;
    }
    if let Some(code) = etcd::main() {
        return code;
    }
    let words: Vec<OsString> = std::env::args_os().collect();
    let parser = parser(&words);
    match prepare(&parser) {
        Ok(warnings) => {
            warnings.iter().for_each(|warning| eprint_line(format_args!("warning: {warning}")));
        }
        Err(error) => return Failure::usage(error).report(),
    }
    let parsed = match parse(&flags_after_command(words.clone(), &parser), parser) {
        Ok(parsed) => Ok(parsed),
        Err(error) if error.kind() == ErrorKind::DisplayVersion => {
            Err(console::usage_error::print(&error))
        }
        Err(_) => parse_or_explain(words),
    };
    let (command, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let done = match command {
        Command::Cluster(args) => host::cluster::run(&args),
        Command::Node(args) => host::node::run(*args),
        Command::Etcd(args) => return etcd::run(&args.flags),
        Command::Cert(command) => admin::cert::run(command),
        Command::Login(args) => admin::login::run(&args),
        Command::Context(args) => admin::context::run(args),
        Command::Client(command) => match run_client_command(command, &matches) {
            Ok(code) => return exit(code),
            Err(failure) => Err(failure),
        },
        Command::Log(command) => host::log::run(&command),
        Command::Snapshot(SnapshotCommand::Restore(ref args))
            if let Some(dir) = &args.etcd.data_dir =>
        {
            etcd::restore::run(args, dir)
        }
        Command::Backup(command) => admin::backup::run(command, &matches),
        Command::Snapshot(command) => admin::snapshot::run(command),
        Command::Manual(args) => console::manual::run(&args),
        Command::Completion { shell } => completion(shell),
        Command::Man { dir } => console::man::write(definition(), &dir),
        Command::Version => print_line(root().render_version().trim_end()),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            let _ = failure.report();
            exit(console::with_signal(failure.code()))
        }
    }
}

/// Exits with `code`, or by the signal that has ended the command or its job.
fn exit(code: u8) -> ExitCode {
    console::reraise(code);
    ExitCode::from(code)
}

/// Checks resource limits and environment variables before any command runs. Returns warnings.
fn prepare(parser: &clap::Command) -> Result<Vec<String>, String> {
    console::environment::check_files(FILES_MIN)?;
    install_sigxfsz_handler()
        .map_err(|error| format!("cannot install a signal handler: {error}"))?;
    let check = |command: &_| console::environment::check_variables(command, std::env::vars_os());
    let warnings = check(parser)?;
    // A variable that this command does not read may belong to another command.
    if warnings.is_empty() { Ok(warnings) } else { check(&Cli::command()) }
}

/// File descriptors that every command needs: for a socket, the async runtime and an input file.
const FILES_MIN: usize = 12;

fn parse(words: &[OsString], parser: clap::Command) -> Result<(Command, ArgMatches), clap::Error> {
    let matches = parser.try_get_matches_from(words)?;
    let mut command = Cli::from_arg_matches(&matches)?.command;
    if let Command::Client(ClientCommand::Data(command)) = &mut command {
        command.note_words(words);
    }
    Ok((command, matches))
}

/// Parses with the complete [`definition`]. Prints the help or the usage error, if there is one,
/// and returns its exit code.
fn parse_or_explain(words: Vec<OsString>) -> Result<(Command, ArgMatches), ExitCode> {
    let mut definition = definition();
    definition.build();
    let words = flags_after_command(words, &definition);
    parse(&words, definition.clone()).map_err(|error| {
        let error = tips::add_to(error, words.get(1..).unwrap_or_default());
        console::usage_error::explain(error, &words, &definition)
    })
}

/// Builds only as much of [`definition`] as the command in `words` needs to run, because building
/// all of it takes longer than a request. Its help and its errors are not meant to be shown.
fn parser(words: &[OsString]) -> clap::Command {
    let flags = ClientFlags::augment_args(clap::Command::new(""));
    let name = words.get(command_position(words, &flags)).map(|word| word.to_ascii_lowercase());
    let Some(name) = name.filter(|name| !name.as_bytes().starts_with(b"-")) else { return root() };
    match ClientCommand::augment_subcommands(root()).find_subcommand(name) {
        Some(command) => root().subcommand(console::flags::add_to(command.clone(), &flags)),
        None => Cli::command(),
    }
}

/// The binary without its commands.
fn root() -> clap::Command {
    clap::Command::new("quicraft").version(env!("QUICRAFT_VERSION"))
}

/// Builds the clap definition of all commands, with their flags and examples.
pub fn definition() -> clap::Command {
    let client_commands = ClientCommand::augment_subcommands(clap::Command::new(""));
    let flags = ClientFlags::augment_args(clap::Command::new(""));
    let definition = Cli::command().mut_subcommands(|command| {
        match client_commands.find_subcommand(command.get_name()) {
            Some(_) => console::flags::add_to(command, &flags),
            None => command,
        }
    });
    let definition = console::flag_help::add_to(console::examples::add_to(definition), &flags);
    console::overview::add_to(definition)
}

/// Moves connection and output flags that precede the command to after it, where clap expects them:
/// `-o json get k` becomes `get -o json k`.
fn flags_after_command(mut words: Vec<OsString>, definition: &clap::Command) -> Vec<OsString> {
    let flags = ClientFlags::augment_args(clap::Command::new(""));
    let command = command_position(&words, &flags);
    if command >= words.len() {
        // No command was given: drop the flags, so that clap prints the help.
        words.truncate(1);
        return words;
    }
    let names = console::shell_words::lowercase_commands(&mut words[command..], definition);
    words[1..command + names].rotate_left(command - 1);
    words
}

/// The position of the first argument that is not one of `flags`.
fn command_position(words: &[OsString], flags: &clap::Command) -> usize {
    let mut position = 1;
    while let Some(count) = words.get(position).and_then(|word| flag_arg_count(word, flags)) {
        position += count;
    }
    position
}

/// Returns how many arguments the flag `word` occupies, including its value, or `None` if `word` is
/// not one of `flags`.
fn flag_arg_count(word: &OsStr, flags: &clap::Command) -> Option<usize> {
    let word = word.as_bytes();
    flags.get_arguments().find_map(|flag| {
        let longs = flag.get_long().into_iter().chain(flag.get_all_aliases().into_iter().flatten());
        let shorts = flag.get_short().into_iter();
        let shorts = shorts.chain(flag.get_all_short_aliases().into_iter().flatten());
        let after = |name: String| word.strip_prefix(name.as_bytes());
        let long = longs.filter_map(|long| after(format!("--{long}"))).next();
        let short = shorts.filter_map(|short| after(format!("-{short}"))).next();
        match (long, short) {
            (Some(b""), _) | (_, Some(b"")) => {
                Some(1 + usize::from(flag.get_action().takes_values()))
            }
            (Some([b'=', ..]), _) | (_, Some(_)) => Some(1),
            _ => None,
        }
    })
}

fn completion(shell: clap_complete::Shell) -> Result {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut definition(), "quicraft", &mut script);
    print_bytes(&script)
}

/// The arguments of the last subcommand.
fn innermost(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().map_or(matches, |(_, deeper)| innermost(deeper))
}

/// Runs a command that connects to a cluster, and returns the exit code.
fn run_client_command(command: ClientCommand, matches: &ArgMatches) -> Result<u8> {
    let mut flags = match ClientFlags::from_arg_matches(innermost(matches)) {
        Ok(flags) => flags,
        Err(error) => return Err(Failure::usage(console::one_line(&error))),
    };
    flags.is_brief = matches!(&command, ClientCommand::Data(command) if command.is_brief());
    match command {
        ClientCommand::Data(DataCommand::Status(args)) => {
            admin::standby::status(&args, &flags)?;
            return Ok(console::stop_code());
        }
        ClientCommand::Data(command) => {
            command.check()?;
            // A local read must be served by one of the given endpoints, not by another member.
            let is_local = command.is_local();
            flags.takes_nearest = command.is_local_read();
            let flags = flags.waiting(command.outage_wait());
            flags.with_client(is_local, async |client, output| {
                command.run(client, &flags, output).await
            })?;
            return Ok(console::stop_code());
        }
        ClientCommand::Bench(args) => {
            host::build::warn_if_unoptimized();
            admin::bench::run(&args, &flags)?;
        }
        ClientCommand::Migrate(command) => admin::migrate::run(&command, &flags, etcd::check::run)?,
        ClientCommand::Debug(args) => admin::debug::run(&args, &flags)?,
        ClientCommand::Ca(command) => admin::ca::run(&command, &flags)?,
        ClientCommand::Edit(args) => keys::edit::run(&args, &flags)?,
        ClientCommand::Lock(args) => return keys::lock::lock(args, &flags),
        ClientCommand::Elect(args) => return keys::lock::elect(args, &flags),
        ClientCommand::Register(args) => return keys::register::run(args, &flags),
        ClientCommand::Shell(args) => return shell::run(args, &flags),
    }
    Ok(0)
}

#[cfg(test)]
mod tests;
