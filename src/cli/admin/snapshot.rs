//! `quicraft snapshot`: saves, inspects, restores and converts backups, including etcd snapshots.
//!
//! A saved snapshot is fully verified before any of it reaches its destination, and a restore
//! leaves no data behind unless the whole file is intact. The file format is defined in `store`.

mod etcd;
mod in_memory;
mod members;
mod partial;
mod sources;
mod target;

use std::fs::File;
use std::io::{self, IsTerminal, Seek};
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Arg, Args, Subcommand};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::json;

pub(crate) use self::members::members_note;
pub(crate) use self::sources::{PointFlags, flag_text};
use self::sources::{dir_of, read_etcd, switch_text};
use super::health;
use crate::backup::{Location, format_time};
use crate::cli::console::source::is_stdin;
use crate::cli::console::{
    ClientFlags, Exit, Failure, Format, NodeFlags, Result, Target, Writer, counted, eprint_line,
    human_bytes, print_line, runtime, terminal_text, with_progress,
};
use crate::client::{Client, Error, Status};
use crate::config::{KEYS, SKIPPED_REVISIONS};
use crate::datadir::DirOwner;
use crate::disk::PacedWriter;
use crate::node;
use crate::pki::{self, CA_CERT_FILE};
use crate::proto::client::SnapshotKind;
use crate::proto::command::Revision;
use crate::server::{self, Member, Settings};
use crate::startup::{self, Backup, Reservation, RevisionGap};
use crate::store::Scratch;
use crate::store::snapshot::{Description, Dir, Label, Preview};
use crate::unix_time::unix_time;

/// Subcommands of `quicraft snapshot`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save a point-in-time backup of a running cluster to a file
    Save {
        /// Output file, or - for standard output
        #[arg(value_name = "FILE|-")]
        file: PathBuf,
        /// Replace FILE if it exists, once the new backup is complete
        #[arg(long)]
        overwrite: bool,
        /// If values are lost, list their keys and save all other keys, without the history
        #[arg(long)]
        skip_unreadable: bool,
        #[command(flatten, next_help_heading = "Cluster")]
        flags: Box<ClientFlags>,
    },
    /// Verify a snapshot's checksums and summarize its contents
    Inspect {
        /// A file from `quicraft snapshot save`, `etcdctl snapshot save` or a node's `snapshots`
        /// directory, or - for standard input
        #[arg(value_name = "FILE|-")]
        file: PathBuf,
        /// Accept `member/snap/db` from a stopped etcd, which has no checksum
        #[arg(long)]
        skip_hash_check: bool,
        /// Output format
        #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Text)]
        output: Format,
    },
    /// Initialize one member of a new cluster from a backup
    ///
    /// With --data-dir, creates the data directory of a member that starts with etcd's flags. Run
    /// it for each member, with that member's --name and otherwise the same arguments.
    ///
    /// To restore onto empty machines, use `quicraft node --new --restore` on one of them.
    ///
    /// Without --data-dir, run this command instead of `quicraft node --init`, once on each node
    /// and with the same file. Add --members-from-backup, or list all members in node.toml; any
    /// difference from the backup's members is reported. The nodes can keep their
    /// certificates if the old cluster is stopped. The new cluster's revisions start above the
    /// old cluster's, and older revisions cannot be read. FILE can also be a backup target, an etcd
    /// snapshot (`etcdctl snapshot save`), or the data directory of a stopped node.
    Restore(Box<RestoreArgs>),
    /// Convert a snapshot to etcd's format
    ///
    /// Use the result with `etcdutl snapshot restore` to bootstrap an etcd cluster. Keys keep their
    /// revisions, versions and leases.
    Convert {
        /// Snapshot to convert, or - for standard input
        #[arg(value_name = "FILE|-")]
        file: PathBuf,
        /// Output file, or - for standard output
        #[arg(value_name = "FILE|-")]
        to: PathBuf,
        /// Replace the output file if it exists, once the conversion is complete
        #[arg(long)]
        overwrite: bool,
        /// Replace revisions of 16 digits with shorter ones in the same order, and drop the
        /// history. All clients must be restarted after the restore
        #[arg(long)]
        shorten_revisions: bool,
    },
}

/// Arguments of `quicraft snapshot restore`.
#[derive(Clone, Debug, Args)]
#[command(mut_args(hide_node_setting))]
pub(crate) struct RestoreArgs {
    /// Backup file, backup target, data directory of a stopped node, or - for standard input
    #[arg(value_name = "FILE|-")]
    pub(crate) file: PathBuf,
    /// Number of revisions to skip. With the default, the first revision is derived from the
    /// current time, so that none is reused. A larger number is a minimum. A smaller number is
    /// skipped exactly, and can reuse revisions. Use the same number on all nodes
    #[arg(long, value_name = "N", default_value_t = SKIP_REVISIONS_DEFAULT,
          value_parser = SKIPPED_REVISIONS)]
    pub(crate) skip_revisions: u64,
    /// Restore the voters that the backup records, instead of the members in node.toml
    #[arg(long, conflicts_with = "data_dir")]
    pub(crate) members_from_backup: bool,
    #[command(flatten)]
    pub(crate) point: PointFlags,
    #[command(flatten)]
    pub(crate) node: NodeFlags,
    #[command(flatten)]
    pub(crate) etcd: EtcdMemberFlags,
}

/// The flags of `etcdutl snapshot restore`, apart from `--name`.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Member with etcd's flags")]
pub(crate) struct EtcdMemberFlags {
    /// Create this data directory for `quicraft etcd`
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// All members of the new cluster
    #[arg(long, value_name = "NAME=URL,…", requires = "data_dir")]
    pub(crate) initial_cluster: Option<String>,
    /// Distinguishes clusters that are restored from the same backup with the same members
    #[arg(long, value_name = "TOKEN", requires = "data_dir")]
    pub(crate) initial_cluster_token: Option<String>,
    /// Peer URLs of the member, if there is no --initial-cluster
    #[arg(long, value_name = "URL,…", requires = "data_dir")]
    pub(crate) initial_advertise_peer_urls: Option<String>,
}

/// Hides a node setting from `snapshot restore --help` unless a restore uses it. It still parses.
fn hide_node_setting(arg: Arg) -> Arg {
    let is_setting = KEYS.iter().any(|key| arg.get_id() == key.name);
    let matters = ["name", "data", "certs", "store_max"].contains(&arg.get_id().as_str());
    if is_setting && !matters { arg.hide(true) } else { arg }
}

/// Runs a `quicraft snapshot` subcommand.
pub(crate) fn run(command: SnapshotCommand) -> Result {
    match command {
        SnapshotCommand::Save { file, overwrite, skip_unreadable, flags } => {
            save(&file, overwrite, skip_unreadable, &flags)
        }
        SnapshotCommand::Inspect { file, skip_hash_check, output } => {
            inspect(&file, &PointFlags { skip_hash_check, ..PointFlags::default() }, output)
        }
        SnapshotCommand::Restore(args) => restore(&args),
        SnapshotCommand::Convert { file, to, overwrite, shorten_revisions } => {
            etcd::convert(&file, &to, overwrite, shorten_revisions)
        }
    }
}

fn inspect(path: &Path, flags: &PointFlags, format: Format) -> Result {
    let backup = Backup::open_local(path, flags, &Scratch::Discard)?;
    let about = match &backup.state {
        node::State::File { dir, path } => describe(dir, path)?,
        node::State::Store { store, cluster } => store.describe(*cluster),
    };
    print_line(match backup.etcd {
        Some(found) => etcd::summary(path, &about, &found, format),
        None => summary(path, &about, backup.about.time_ms, format),
    })
}

/// Downloads a snapshot to a staging file, verifies it, and only then moves or copies it to `path`.
fn save(path: &Path, overwrite: bool, skip_unreadable: bool, flags: &ClientFlags) -> Result {
    let target = Target::open(path, overwrite)?;
    if target.is_stdout() && io::stdout().is_terminal() {
        return Err(Failure::usage("refusing to write a snapshot to a terminal: specify a file"));
    }
    let mut staged = target.staging_file()?;
    let started = unix_time(SystemTime::now());
    let saved = flags.with_client(false, async |client, _| {
        let Status { cluster, leader, .. } = client.local_status().await?;
        if leader.is_none() && in_memory::download(client, &mut staged).await? {
            return Ok((cluster, SnapshotKind::InMemory));
        }
        match download(client, &mut staged, skip_unreadable).await {
            Err(Failure::Client(Error::NoSpace)) => Err(snapshot_failed(client)),
            // The members may have lost their files, or noticed that, only in the meantime.
            Err(Failure::Client(Error::Timeout { .. }))
                if leader.is_some() && in_memory::download(client, &mut staged).await? =>
            {
                Ok((cluster, SnapshotKind::InMemory))
            }
            Err(failure) => Err(health::explain(failure, client, health::CommandKind::Read).await),
            done => Ok((cluster, done?)),
        }
    });
    let (cluster, kind) = saved.map_err(|failure| target.staging_failure(failure))?;
    if let Some((store, found)) = read_etcd(path, &staged, false, &Scratch::Discard)? {
        let text = etcd::summary(path, &store.describe([0; 16]), &found, flags.output);
        return target.publish_staged(staged, &text);
    }
    if kind == SnapshotKind::Partial {
        partial::omit_lost_values(&staged, path, &target)?;
    }
    let copy = staged.try_clone()?;
    let dir = dir_of(path, copy);
    let mut about = describe(&dir, path)?;

    let label = Label { taken_ms: started.as_millis() as u64, cluster };
    let bytes = label.encode();
    let appended = staged.write_all_at(&bytes, about.bytes);
    appended.map_err(|error| target.staging_failure(Failure::Output(error)))?;
    about.bytes += bytes.len() as u64;
    about.label = Some(label);

    let log_time_ms = dir.preview(path).map_err(Failure::refused)?.time_ms;
    target.publish_staged(staged, &summary(path, &about, log_time_ms, flags.output))
}

/// The failure to report when the leader cannot write the snapshot file for a download.
fn snapshot_failed(client: &Client) -> Failure {
    let leader = client.leader();
    let leader = client.members().into_iter().find(|member| Some(member.id) == leader);
    let name = leader.map(|member| terminal_text(member.name.as_bytes()));
    let name = name.as_deref().unwrap_or("the leader");
    Failure::refused(format!(
        "{name} cannot write a snapshot: run `quicraft status` to find the cause, such as a full \
         disk, a repair in progress or a deleted data directory, and retry"
    ))
}

/// Downloads a snapshot into the file. Restarts with a new snapshot if the node fails mid-transfer.
async fn download(
    client: &Client,
    staged: &mut File,
    skip_unreadable: bool,
) -> Result<SnapshotKind> {
    let mut tries = 1;
    let mut kind = SnapshotKind::Complete;
    loop {
        match download_once(client, staged, kind, None).await {
            Err(Failure::Client(Error::Invalid { .. }))
                if skip_unreadable && kind == SnapshotKind::Complete =>
            {
                kind = SnapshotKind::Partial;
            }
            Err(Failure::Client(Error::ScanBroken { .. })) if tries < TRIES_MAX => tries += 1,
            result => return result.map(|()| kind),
        }
    }
}

async fn download_once(
    client: &Client,
    staged: &mut File,
    kind: SnapshotKind,
    node: Option<u64>,
) -> Result {
    let bar = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    bar.enable_steady_tick(Duration::from_millis(200));
    bar.set_message("waiting for the cluster to take a snapshot");
    staged.set_len(0)?;
    staged.rewind()?;

    let mut stream = client.snapshot_of(kind, node).await?;
    let (_, bytes) = stream.header().await?;
    let style = ProgressStyle::with_template(
        "{bar:30} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left",
    );
    bar.set_style(style.expect("invalid progress bar template"));
    bar.set_length(bytes);
    bar.set_position(0);
    let file = staged.try_clone()?;
    let mut writer = Writer::start(move || Ok(PacedWriter::new(file)))?;
    while let Some(chunk) = stream.next().await? {
        writer.write(&chunk).await?;
        bar.inc(chunk.len() as u64);
    }
    Ok(writer.finish().await?)
}

impl RestoreArgs {
    fn gap(&self) -> RevisionGap {
        match self.skip_revisions {
            count @ ..SKIP_REVISIONS_DEFAULT => RevisionGap::Exactly(count),
            // As a minimum, the default would put the backup of a recently restored cluster ahead
            // of the clock, and two restores of that backup would get the same revisions.
            SKIP_REVISIONS_DEFAULT => RevisionGap::AtLeast(0),
            count => RevisionGap::AtLeast(count),
        }
    }

    /// The flags for the record of the restore. The node's settings are stored elsewhere.
    fn recorded(&self) -> String {
        let RestoreArgs { file: _, skip_revisions, members_from_backup, point, node: _, etcd } =
            self;
        let EtcdMemberFlags {
            data_dir: _,
            initial_cluster,
            initial_cluster_token,
            initial_advertise_peer_urls,
        } = etcd;
        let (point, others) = point.recorded();
        let skipped = Some(skip_revisions).filter(|count| **count != SKIP_REVISIONS_DEFAULT);
        [
            point,
            others,
            flag_text("skip-revisions", skipped),
            switch_text("members-from-backup", *members_from_backup),
            flag_text("initial-cluster", initial_cluster),
            flag_text("initial-cluster-token", initial_cluster_token),
            flag_text("initial-advertise-peer-urls", initial_advertise_peer_urls),
        ]
        .concat()
    }

    /// Whether the cluster may continue at the first revision of another member.
    pub(crate) fn is_proposal(&self, members: &[Member]) -> bool {
        matches!(self.gap(), RevisionGap::AtLeast(_)) && members.len() > 1
    }
}

fn restore(args: &RestoreArgs) -> Result {
    let RestoreArgs { file, node, .. } = args;
    let config = node.config_args().load()?;
    config.check_relative_paths()?;
    let settings = config.settings;
    let reserve = || Reservation::of_node(&settings.data);
    let runtime = runtime()?;
    let init = |backup, gap| {
        let from_backup = args.members_from_backup;
        runtime.block_on(startup::init_from_backup(&settings, backup, file, gap, from_backup))
    };
    let explain = |error| restore_failure(error, args, &settings);
    let first = restore_member(args, &settings, &settings.data, reserve, init, explain)?.end;
    let text = format!(
        "initialized {} from {} at revision {first}; start the node with `quicraft node`",
        settings.data.display(),
        file.display()
    );
    print_line(text).map_err(Failure::after_change)
}

/// Opens the backup, and has `init` create one member in the directory `data`. Returns the range
/// from the restored revision to the member's first revision.
pub(crate) fn restore_member(
    args: &RestoreArgs,
    settings: &Settings,
    data: &Path,
    reserve: impl FnOnce() -> Reservation,
    init: impl FnOnce(Backup, RevisionGap) -> startup::Result<Revision>,
    explain: impl FnOnce(startup::Error) -> Failure,
) -> Result<Range<Revision>> {
    let gap = args.gap();
    let owner = DirOwner::of(data);
    let reservation = reserve();
    let configured = (!args.members_from_backup).then_some(&*settings.members);
    let new = NewCluster { members: configured, ca: Some(&settings.certs) };
    let opened = open(&args.file, &args.point, new, settings, &reservation);
    let restored = opened.and_then(|backup| {
        let backup = Backup { flags: args.recorded(), ..backup };
        if !args.members_from_backup {
            members::print_differences(&backup, settings);
        }
        let voters = backup.members(settings).voters;
        let members = configured.unwrap_or(&voters);
        let note = members_note(&backup, settings, members);
        let (about, status) = (backup.about.clone(), || format!("restoring {}", data.display()));
        let first = with_progress(status, || init(backup, gap));
        let first = first.inspect_err(|error| reservation.on_error(error)).map_err(explain)?;
        Ok((about, first, note))
    });
    // A failed restore also creates files.
    let given = owner.map(DirOwner::give_files).transpose();
    let (about, first, note) = restored?;
    if let Err(error) = given {
        eprint_line(format_args!(
            "warning: {error}. If the member does not run as root, change the owner of its files"
        ));
    }
    eprint_line(restored_note(&about));
    note.iter().for_each(eprint_line);
    if matches!(gap, RevisionGap::Exactly(1..)) {
        eprint_line(format_args!(
            "warning: if the old cluster or an earlier restore has reached revision {first}, open \
             watches will miss writes. To avoid this, restore without --skip-revisions"
        ));
    }
    suspension_note(&about).iter().for_each(eprint_line);
    Ok(about.revision..first)
}

/// Describes the state that was restored.
pub(crate) fn restored_note(about: &Preview) -> String {
    let time = about.label.as_ref().map(|it| format!(", as of {}", format_time(it.taken_ms)));
    let keys = counted(about.keys, "key");
    format!("Restored {keys} at revision {}{}.", about.revision, time.unwrap_or_default())
}

/// Explains that a cluster which starts from this state does not follow its backup schedule.
pub(crate) fn suspension_note(about: &Preview) -> Option<String> {
    let target = &about.metadata.backup_schedule()?.destination.target;
    Some(format!(
        "Backups are suspended, unless `backup_target` is set. If this cluster replaces the \
         original, run `quicraft backup enable '{target}'`."
    ))
}

/// Adds advice if the node has no CA.
fn restore_failure(error: startup::Error, args: &RestoreArgs, settings: &Settings) -> Failure {
    let startup::Error::Server(error) = &error else { return error.into() };
    let command = format!("quicraft node --new --host HOST --restore {}", args.file.display());
    let certs = settings.certs.display();
    match error {
        server::Error::Credentials(pki::Error::Missing { path, .. })
            if path.ends_with(CA_CERT_FILE) =>
        {
            let (_, has_config) = args.node.config_args().file();
            let advice = if has_config || settings.members.len() > 1 {
                let name = &settings.name;
                format!(
                    "Copy ca.crt, {name}.crt and {name}.key there, or see \
                     `quicraft manual restore.md`"
                )
            } else {
                format!(
                    "If no node has been restored yet, run `{command}` on one machine only, and \
                     add --ca-from DIR to keep the old cluster's CA. The other nodes then join"
                )
            };
            Failure::usage(format!("{certs} has no certificates. {advice}"))
        }
        error => Failure::init_failed(error),
    }
}

/// The properties of the new cluster that decide which withdrawals concern it.
#[derive(Clone, Copy)]
pub(crate) struct NewCluster<'a> {
    /// The member list that replaces the backup's voters, if any.
    pub(crate) members: Option<&'a [Member]>,
    /// The directory with the new cluster's CA, unless the restore creates one.
    pub(crate) ca: Option<&'a Path>,
}

/// Opens a backup of any kind for a node with these settings, and reports what is not imported.
/// Long values wait on the file system of the new data directory.
pub(crate) fn open(
    source: &Path,
    flags: &PointFlags,
    new: NewCluster<'_>,
    limits: &Settings,
    reservation: &Reservation,
) -> Result<Backup> {
    let scratch = Scratch::Files(reservation.dir().to_owned());
    if let Some(source) = source.to_str().filter(|text| Location::is_target(text)) {
        return target::recover(source, flags, new, limits, scratch, reservation);
    }
    let status = || format!("reading {}", source.display());
    let backup = with_progress(status, || Backup::open_local(source, flags, &scratch));
    // A failure to buffer a pipe has the exit code of an invalid argument, but is not one.
    let is_pipe = is_stdin(source) || source.metadata().is_ok_and(|it| it.file_type().is_fifo());
    if !is_pipe && matches!(backup, Err(Failure::Other { code: Exit::USAGE, .. })) {
        reservation.cancel();
    }
    let backup = backup?;
    if let Some(parts) = backup.etcd.as_ref().and_then(etcd::not_imported) {
        eprint_line(format!("{}: {parts}", source.display()));
    }
    Ok(backup)
}

fn describe(dir: &Dir, path: &Path) -> Result<Description> {
    dir.describe(path).map_err(Failure::refused)
}

/// Formats the summary of a snapshot as text or JSON. `log_time_ms` is its replicated time.
fn summary(path: &Path, about: &Description, log_time_ms: u64, format: Format) -> String {
    let Description {
        meta,
        keys: count,
        live_bytes,
        revision,
        oldest,
        level,
        state_hash,
        bytes,
        label,
    } = about;
    let cluster: String = meta.cluster.iter().map(|byte| format!("{byte:02x}")).collect();
    let keys = counted(*count, "key");
    let taken = match label {
        None if log_time_ms > 0 => {
            format!("\ntime not recorded; the cluster's clock was at {}", time_text(log_time_ms))
        }
        label => label_line(label.as_ref()),
    };
    match format {
        Format::Text => format!(
            "{}: OK (checksums verified)\nrevision {revision} (oldest readable: {oldest}); Raft \
             index {}, term {}\n{keys}, {} of keys and values, file size {}\ncluster \
             {cluster}, feature level {level}, state hash {state_hash:016x}{taken}",
            path.display(),
            meta.index,
            meta.term,
            human_bytes(*live_bytes),
            human_bytes(*bytes)
        ),
        Format::Json => json!({
            "file": path.display().to_string(), "revision": revision.0,
            "oldest_revision": oldest.0, "index": meta.index.0, "term": meta.term.0,
            "level": level.0, "keys": count, "live_bytes": live_bytes, "bytes": bytes,
            "cluster": cluster, "state_hash": format!("{state_hash:016x}"),
            "taken_at": label.as_ref().map(|label| time_text(label.taken_ms)),
            "cluster_name": label.as_ref().map(|label| &label.cluster),
        })
        .to_string(),
    }
}

/// The line of a summary that shows the label, preceded by a newline. Empty without a label.
fn label_line(label: Option<&Label>) -> String {
    label.map_or_else(String::new, |Label { taken_ms, cluster }| {
        format!("\ntaken at {} from {}", time_text(*taken_ms), terminal_text(cluster.as_bytes()))
    })
}

/// Formats Unix milliseconds as an RFC 3339 timestamp in UTC.
pub(crate) fn time_text(unix_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.min(TIME_MS_MAX));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// The end of the year 9999, after which a time has no RFC 3339 form.
const TIME_MS_MAX: u64 = 253_402_300_799_000;
/// Default for `--skip-revisions`, which selects the clock. It is skipped if the clock is behind.
const SKIP_REVISIONS_DEFAULT: u64 = 1_000_000_000;
/// Maximum number of download attempts. Each attempt gets a new snapshot, so it cannot resume the
/// previous one.
const TRIES_MAX: u32 = 3;
