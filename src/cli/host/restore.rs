//! `--restore` of `quicraft node --new` and `quicraft cluster`: its flags, progress and report.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;

use super::forced::how_to_add_nodes;
use crate::cli::admin::snapshot::{self, PointFlags};
use crate::cli::console::start_errors::init_failure;
use crate::cli::console::{Failure, Result, eprint_line, human_bytes, with_progress};
use crate::config::ConfigArgs;
use crate::datadir;
use crate::pki::{CA_CERT_FILE, has_signer};
use crate::server::{Settings, own_member};
use crate::startup::{self, Backup, NodeRestore, Reservation, Restored};
use crate::store::snapshot::Preview;

/// The flags that bootstrap a new cluster from a backup.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct RestoreFlags {
    /// Bootstrap the new cluster from a backup target (a directory or s3://BUCKET/PREFIX), a backup
    /// file, an etcd snapshot, or the data directory of a stopped node
    ///
    /// Existing data is never overwritten: repeating the command resumes an interrupted restore, or
    /// restarts the restored cluster. With the old cluster's CA, existing client certificates stay
    /// valid.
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
        let point = &self.point;
        if self.source.is_none() && (point.point()?.is_some() || point.skip_hash_check) {
            return Err(Failure::usage(
                "--at, --revision and --skip-hash-check require --restore SOURCE",
            ));
        }
        if self.source.is_none() {
            point.reject_withdrawal_flags()?;
        }
        Ok(self.source.as_deref().map(|source| Request { source, point }))
    }
}

impl Request<'_> {
    /// Opens the backup, and checks that it fits in the memory of a node with these settings.
    pub(super) fn open(&self, limits: &Settings, reservation: &Reservation) -> Result<Backup> {
        // The new cluster inherits none of the old members.
        let backup = snapshot::open(self.source, self.point, Some(&[]), limits, reservation)?;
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
        record.is_some_and(|record| record.is_complete && record.arguments == self.arguments())
    }

    pub(super) fn arguments(&self) -> String {
        let at = self.point.at.iter().map(|at| format!(" --at {at}"));
        let revision = self.point.revision.iter().map(|number| format!(" --revision {number}"));
        let point: String = at.chain(revision).collect();
        format!("--restore {}{point}", self.source.components().as_path().display())
    }
}

/// The source of the restore that was interrupted in `data`, and the flags for its point.
pub(super) fn interrupted(data: &Path) -> Option<(PathBuf, String)> {
    let record = datadir::restore_record(data).ok()?.filter(|record| !record.is_complete)?;
    let record = record.arguments.strip_prefix("--restore ")?;
    let end = record.rfind(" --at ").or_else(|| record.rfind(" --revision "));
    let (source, point) = record.split_at(end.unwrap_or(record.len()));
    Some((source.into(), point.to_owned()))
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
    let planned = NodeRestore::plan(flags, host, ca_from, request.arguments())?;
    let Some(restore) = planned else {
        if let Some(ca_from) = ca_from {
            warn_of_other_ca(ca_from, &flags.load()?.settings);
        }
        return Ok(!has_config);
    };

    let reservation = Reservation::of_node(&restore.settings.data);
    let backup = request.open(&restore.limits, &reservation)?;
    restore.check_stopped(&backup).await.inspect_err(|error| reservation.on_error(error))?;
    let members = std::slice::from_ref(own_member(&restore.settings)?);
    eprint_line(snapshot::members_note(&backup, &restore.settings, members));
    if has_config {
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
             remove the flag. To discard all writes since the restore and repeat it with the CA \
             in {}, stop all nodes, and move {data} and {} away",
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
    let Restored { about, rebase, has_old_ca, dropped_cas } =
        with_progress(status, || restore(backup)).map_err(init_failure)?;
    for id in dropped_cas {
        eprint_line(format_args!("Carried forward: the dropped CA {id} is removed from ca.crt"));
    }
    let restored = snapshot::restored_note(&about);
    eprint_line(format_args!("{restored} Revisions continue at {}.", rebase.revision));
    eprint_line(ca_note(&about, rebase.keeps_ca, has_old_ca));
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
