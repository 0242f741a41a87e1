//! `--restore` of `quicraft node --new` and `quicraft cluster`: its flags, progress and report.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;

use super::forced::how_to_add_nodes;
use crate::cli::admin::snapshot::{self, NewCluster, PointFlags, flag_text};
use crate::cli::console::start_errors::init_failure;
use crate::cli::console::{Failure, Result, eprint_line, human_bytes, with_progress};
use crate::config::ConfigArgs;
use crate::datadir;
use crate::pki::{CA_CERT_FILE, has_signer};
use crate::server::{Settings, own_member};
use crate::startup::{self, Backup, NodeRestore, Reservation, RestoreCommand, Restored};
use crate::store::snapshot::Preview;
use crate::text::shell_quote;

/// The flags that bootstrap a new cluster from a backup.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct RestoreFlags {
    /// Bootstrap the new cluster from a backup target (a directory or s3://BUCKET/PREFIX), a backup
    /// file, an etcd snapshot, or the data directory of a stopped node
    ///
    /// Existing data is never overwritten: repeating the command with the same flags resumes an
    /// interrupted restore, or restarts the restored cluster. With the old cluster's CA, existing
    /// client certificates stay valid.
    #[arg(id = "restore", long = "restore", value_name = "SOURCE")]
    pub(super) source: Option<PathBuf>,
    #[command(flatten)]
    point: PointFlags,
}

/// A request to restore a backup.
pub(super) struct Request<'a> {
    source: &'a Path,
    point: &'a PointFlags,
}

impl RestoreFlags {
    /// The request, if there is one. Fails for flags that apply only to `--restore`.
    pub(super) fn request(&self) -> Result<Option<Request<'_>>> {
        let RestoreFlags { source, point } = self;
        if source.is_none() && (point.point()?.is_some() || point.skip_hash_check) {
            return Err(Failure::usage(
                "--at, --revision and --skip-hash-check require --restore SOURCE",
            ));
        }
        if source.is_none() {
            point.reject_withdrawal_flags()?;
        }
        Ok(source.as_deref().map(|source| Request { source, point }))
    }
}

impl Request<'_> {
    /// Opens the backup, and checks that it fits in the memory of a node with these settings.
    pub(super) fn open(
        &self,
        limits: &Settings,
        ca: Option<&Path>,
        reservation: &Reservation,
    ) -> Result<Backup> {
        // The new cluster inherits none of the old members.
        let new = NewCluster { members: Some(&[]), ca };
        let backup = snapshot::open(self.source, self.point, new, limits, reservation)?;
        let needed = backup.about.memory_bytes(limits.value_cache_bytes);
        let available = limits.memory.deleting_store_bytes(limits.store_bytes_max);
        if needed > available {
            return Err(Failure::usage(format!(
                "the backup needs {} of memory, but this node has {} for its store: raise \
                 memory_max, or use a machine with more memory. Nothing was restored",
                human_bytes(needed),
                human_bytes(available)
            )));
        }
        let total = limits.check_total_size(backup.about.memory_bytes(u64::MAX));
        total.map_err(|why| Failure::usage(format!("the backup {why}. Nothing was restored")))?;
        Ok(backup)
    }

    /// Whether this request has been completed in the directory of a local cluster.
    pub(super) fn is_complete(&self, data: &Path) -> bool {
        let record = datadir::restore_record(data).ok().flatten();
        record.is_some_and(|record| record.is_complete) && self.command(None).is_recorded_in(data)
    }

    /// The record of this request.
    pub(super) fn command(&self, ca_from: Option<&Path>) -> RestoreCommand {
        let (point, flags) = self.point.recorded();
        let ca_from = ca_from.map(|dir| dir.components().as_path().to_string_lossy());
        RestoreCommand {
            arguments: format!("--restore {}{point}", self.source.components().as_path().display()),
            flags: flags + &flag_text("ca-from", ca_from.as_deref().map(shell_quote)),
        }
    }

    /// Reports the flags that a finished restore in `data` may not have had. This is not an error,
    /// because a service repeats its command after an upgrade.
    pub(super) fn warn_of_unrecorded_flags(&self, data: &Path) {
        let (_, flags) = self.point.recorded();
        let record = datadir::restore_record(data).ok().flatten();
        if !flags.is_empty() && record.is_some_and(|record| record.flags.is_none()) {
            eprint_line(format_args!(
                "warning: ignoring{flags}, because an earlier release has already restored {data} \
                 without recording its flags. If they were different, stop all nodes, move {data} \
                 away, which discards all writes since the restore, and repeat the command",
                data = data.display()
            ));
        }
    }
}

/// The source of the restore that was interrupted in `data`, and its other flags.
pub(super) fn interrupted(data: &Path) -> Option<(PathBuf, String)> {
    let record = datadir::restore_record(data).ok()?.filter(|record| !record.is_complete)?;
    let arguments = record.arguments.strip_prefix("--restore ")?;
    let end = arguments.rfind(" --at ").or_else(|| arguments.rfind(" --revision "));
    let (source, point) = arguments.split_at(end.unwrap_or(arguments.len()));
    Some((source.into(), point.to_owned() + &record.flags.unwrap_or_default()))
}

/// Bootstraps a single-node cluster from a backup unless the command has already done so. Returns
/// whether the node should print a join command.
pub(super) async fn restore_node(
    flags: &ConfigArgs,
    host: Option<&str>,
    ca_from: Option<&Path>,
    request: &Request<'_>,
) -> Result<bool> {
    let (_, has_config) = flags.file();
    let planned = NodeRestore::plan(flags, host, ca_from, request.command(ca_from))?;
    let Some(restore) = planned else {
        let settings = flags.load()?.settings;
        request.warn_of_unrecorded_flags(&settings.data);
        if let Some(ca_from) = ca_from {
            warn_of_other_ca(ca_from, &settings);
        }
        return Ok(!has_config);
    };

    let reservation = Reservation::of_node(&restore.settings.data);
    let backup = request.open(&restore.limits, restore.old_ca_dir(), &reservation)?;
    restore.check_stopped(&backup).await.inspect_err(|error| reservation.on_error(error))?;
    if has_config {
        let members = std::slice::from_ref(own_member(&restore.settings)?);
        snapshot::members_note(&backup, &restore.settings, members).iter().for_each(eprint_line);
        warn_of_unsaved_flags(flags);
    }
    reported(std::slice::from_ref(&restore.settings), backup, |backup| {
        restore.run(backup).inspect_err(|error| reservation.on_error(error))
    })?;
    let has_tokens = has_signer(&restore.settings.certs);
    if !has_tokens {
        eprint_line(how_to_add_nodes(&restore.settings));
    }
    Ok(has_tokens)
}

/// Reports that a finished restore does not have the CA in `ca_from`. This is not an error, because
/// a service repeats its command after the CA has been rotated, or the directory removed.
fn warn_of_other_ca(ca_from: &Path, Settings { data, certs, .. }: &Settings) {
    let read = |dir: &Path| fs::read(dir.join(CA_CERT_FILE)).ok();
    if read(ca_from).is_some_and(|wanted| Some(wanted) != read(certs)) {
        eprint_line(format_args!(
            "warning: ignoring --ca-from, because {data} is already restored and has another CA: \
             start the node with plain `quicraft node`. To discard all writes since the restore \
             and repeat it with the CA in {}, stop all nodes, and move {data} and {} away",
            ca_from.display(),
            certs.display(),
            data = data.display(),
        ));
    }
}

/// Lists the flags that a first start would have saved, but that the existing file lacks.
fn warn_of_unsaved_flags(flags: &ConfigArgs) {
    let unsaved = flags.unsaved_settings();
    if !unsaved.is_empty() {
        eprint_line(format_args!(
            "warning: the existing {} is kept, so flags are not saved and apply only to this \
             start. To keep their values, put these lines above the first [[members]]:\n{}",
            flags.file().0.display(),
            unsaved.join("\n")
        ));
    }
}

/// Runs a restore into the data directories of `nodes`, and reports its progress and its result.
pub(super) fn reported(
    nodes: &[Settings],
    backup: Backup,
    restore: impl FnOnce(Backup) -> startup::Result<Restored>,
) -> Result {
    let total = backup.about.bytes * nodes.len() as u64;
    let status = || {
        let dirs = nodes.iter().flat_map(|node| fs::read_dir(datadir::snapshots_dir(&node.data)));
        let bytes = dirs.flatten().filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum();
        format!("restoring: {} of {}", human_bytes(total.min(bytes)), human_bytes(total))
    };
    let Restored { about, rebase, has_old_ca, dropped_cas, missing_cas } =
        with_progress(status, || restore(backup)).map_err(init_failure)?;
    for id in dropped_cas {
        eprint_line(format_args!("Carried forward: the dropped CA {id} is removed from ca.crt"));
    }
    let restored = snapshot::restored_note(&about);
    eprint_line(format_args!("{restored} Revisions continue at {}.", rebase.revision));
    if rebase.keeps_ca && !missing_cas.is_empty() {
        eprint_line(format_args!(
            "warning: ca.crt lacks CA {}, which a rotation has added, so the client certificates \
             from that CA are rejected. Restore with the CA files from after `quicraft ca use`, or \
             give those clients new certificates",
            Vec::from_iter(missing_cas).join(", ")
        ));
    } else {
        eprint_line(ca_note(&about, rebase.keeps_ca, has_old_ca));
    }
    snapshot::suspension_note(&about).iter().for_each(eprint_line);
    Ok(())
}

/// What a restore means for the clients' certificates.
fn ca_note(about: &Preview, keeps_ca: bool, has_old_ca: bool) -> &'static str {
    if keeps_ca {
        "The cluster has kept its CA: client certificates stay valid, and old nodes are rejected."
    } else if has_old_ca && about.cluster == [0; 16] {
        "The cluster accepts the client certificates that its CA has issued."
    } else {
        "The cluster has a different CA from the backup's cluster, so each client needs a new \
         certificate. To keep the old certificates, see \
         `quicraft manual restore.md#keep-the-ca-files`."
    }
}
