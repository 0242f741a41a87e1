//! `--restore` of `quicraft node --new` and `quicraft cluster`: bootstraps a cluster from a backup.
//!
//! A file in the data directory records the request. It is named `restoring` until the data is
//! complete, and then `restored`. The same command therefore repeats an interrupted restore,
//! restarts the node after a complete one, and refuses to touch any other data.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Args;

use super::first_start::{self, CLUSTER_NAME, certificate_hosts};
use super::{etcd_data, join};
use crate::cli::admin::snapshot::{self, Backup, PointFlags};
use crate::cli::console::{
    Failure, NodeFlags, Result, client_file, eprint_line, human_bytes, keys, with_progress,
    write_text,
};
use crate::disk::{self, Disk, OsDisk};
use crate::node;
use crate::pki::{Authority, CLOCK_SKEW_MAX, Credentials, Identity, IssueParams, Role, has_signer};
use crate::proto::address::host_of;
use crate::server::{self, OldNodes, Settings};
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

/// How far a request has got in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// No restore was interrupted, and this one was not completed.
    None,
    /// A restore was interrupted. `is_same` says whether it had the same source and point.
    Interrupted {
        is_same: bool,
    },
    Complete,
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
        Ok(self.source.as_deref().map(|source| Request { source, point }))
    }
}

impl Request<'_> {
    /// Opens the backup, and checks that it fits in the memory of a node with these settings.
    pub(super) fn open(&self, limits: &Settings) -> Result<Backup> {
        let backup = snapshot::open(self.source, self.point, limits)?;
        // Up to 1/9 of a snapshot consists of patches, which need no memory of their own.
        let needed = backup.about.bytes / 9 * 8;
        let available = limits.memory.deleting_store_bytes(limits.store_bytes_max);
        if needed > available {
            return Err(Failure::usage(format!(
                "the backup needs {} of memory, but this node has {} for its store: raise \
                 memory_max, or use a machine with more memory. Nothing was changed",
                human_bytes(needed),
                human_bytes(available)
            )));
        }
        Ok(backup)
    }

    pub(super) fn stage(&self, data: &Path) -> Stage {
        let is_same = |name| fs::read_to_string(data.join(name)).map(|text| text == self.record());
        match (is_same(RESTORED), is_same(RESTORING)) {
            (_, Ok(is_same)) => Stage::Interrupted { is_same },
            (Ok(true), Err(_)) => Stage::Complete,
            (Ok(false) | Err(_), Err(_)) => Stage::None,
        }
    }

    fn record(&self) -> String {
        let at = self.point.at.iter().map(|at| format!(" --at {at}"));
        let revision = self.point.revision.iter().map(|number| format!(" --revision {number}"));
        let point: String = at.chain(revision).collect();
        format!("--restore {}{point}\n", self.source.components().as_path().display())
    }

    /// Runs `restore`, and records its start and its completion in `data`.
    pub(super) fn recorded(&self, data: &Path, restore: impl FnOnce() -> Result) -> Result {
        let [restoring, restored] = [RESTORING, RESTORED].map(|name| data.join(name));
        OsDisk.create_dir(data).map_err(Failure::usage)?;
        write_text(&restoring, &self.record())?;
        if let Err(failure) = restore() {
            // Ignore the error: the record of a failed restore only allows it to be repeated.
            let _ = fs::remove_file(&restoring);
            return Err(failure);
        }
        let renamed = OsDisk.rename(&restoring, &restored).and_then(|()| OsDisk.sync_dir(data));
        renamed.map_err(Failure::usage)
    }
}

/// The source of the restore that was interrupted in `data`, and the flags for its point.
pub(super) fn interrupted(data: &Path) -> Option<(PathBuf, String)> {
    let record = fs::read_to_string(data.join(RESTORING)).ok()?;
    let record = record.strip_prefix("--restore ")?.strip_suffix('\n')?;
    let end = record.rfind(" --at ").or_else(|| record.rfind(" --revision "));
    let (source, point) = record.split_at(end.unwrap_or(record.len()));
    Some((source.into(), point.to_owned()))
}

/// The command line of `quicraft node --new --restore`.
pub(super) struct NodeRestore<'a> {
    pub(super) keys: &'a NodeFlags,
    pub(super) host: Option<&'a str>,
    pub(super) ca_from: Option<&'a Path>,
    pub(super) request: Request<'a>,
}

/// Bootstraps a single-node cluster from a backup and returns `true`, or returns `false` if the
/// command has already done so and only restarts the node.
pub(super) async fn bootstrap(command: NodeRestore<'_>) -> Result<bool> {
    let NodeRestore { keys, host, request, .. } = &command;
    let (file, exists) = keys.file();
    let (text, settings, limits) = if exists {
        first_start::check_host(keys, *host)?;
        let settings = (*keys).clone().load()?.settings;
        etcd_data::check(&settings.data)?;
        (None, settings.clone(), settings)
    } else {
        let (text, settings) = first_start::new_config(keys, *host)?;
        (Some(text), settings, keys.load_without_file()?.settings)
    };
    let holds_data = node::holds_data(&OsDisk, &settings.data).map_err(server::Error::from)?;
    match request.stage(&settings.data) {
        Stage::Complete if holds_data && exists => return Ok(false),
        Stage::Complete if holds_data => {}
        Stage::None if holds_data => return Err(not_empty(&settings.data)),
        stage => {
            if exists && !holds_data && join::finds_leader(&settings).await {
                return Err(Failure::refused(
                    "refusing to restore, because this node's cluster is running and has a quorum. \
                     If this node has lost its data, run `quicraft node --rejoin`; to restore a \
                     separate cluster, use an empty directory",
                ));
            }
            restore_node(&command, &settings, &limits, stage)?;
        }
    }
    if let Some(text) = text {
        let own = settings.members.iter().map(|own| own.client_address.clone());
        client_file::write(&settings.certs, &own.collect::<Vec<_>>())?;
        write_text(&file, &text)?;
    }
    Ok(true)
}

fn not_empty(data: &Path) -> Failure {
    Failure::refused(format!(
        "{} already holds data that this command did not restore; nothing was changed. To start \
         that node, run `quicraft node`. To restore, move the directory away or use another one",
        data.display()
    ))
}

fn restore_node(
    command: &NodeRestore<'_>,
    settings: &Settings,
    limits: &Settings,
    stage: Stage,
) -> Result {
    let ca_dir = command.ca_from.unwrap_or(&settings.certs);
    let has_ca = command.ca_from.is_some() || check_ca_files(ca_dir)?;
    // Check the CA and the backup first, so that a mistake leaves no files behind.
    let root = has_ca.then(|| load_ca(ca_dir, settings)).transpose()?.flatten();
    let backup = command.request.open(limits)?;
    if !has_ca {
        Authority::create(&settings.certs, CLUSTER_NAME)?.create_signer()?;
    } else if let Some(from) = command.ca_from {
        copy_ca(from, &settings.certs, root.is_none())?;
    }
    if let Some(root) = root {
        root.create_signer_in(&settings.certs)?;
    }
    issue_certificates(settings, has_ca)?;
    command.request.recorded(&settings.data, || {
        match into_nodes(std::slice::from_ref(settings), backup, has_ca) {
            // The interrupted restore had completed everything but its record.
            Err(server::Error::Data(node::Error::NotEmpty(_)))
                if stage == (Stage::Interrupted { is_same: true }) =>
            {
                Ok(())
            }
            restored => restored.map_err(|error| Failure::init_failed(&error)),
        }
    })
}

/// Whether the certificate directory has a CA. Fails if it has only the CA's key.
fn check_ca_files(certs: &Path) -> Result<bool> {
    let has_certificate = certs.join("ca.crt").exists();
    if !has_certificate && (certs.join("ca.key").exists() || has_signer(certs)) {
        return Err(Failure::usage(format!(
            "{} has a CA key but no ca.crt: copy ca.crt from any client of the old cluster, or \
             empty the directory to create a new CA",
            certs.display()
        )));
    }
    Ok(has_certificate)
}

/// Loads the root CA in `dir`. Returns `None` if the node can do without its key, because it has an
/// intermediate CA or a certificate of its own.
fn load_ca(dir: &Path, settings: &Settings) -> Result<Option<Authority>> {
    if dir.join("ca.key").exists() {
        let root = Authority::load_root(dir)?;
        return Ok((root.allows_signer() || dir != settings.certs).then_some(root));
    }
    if has_signer(dir) {
        return Ok(Authority::load_signer(dir).map(|_| None)?);
    }
    if dir == settings.certs && Credentials::load(dir, &settings.name).is_ok() {
        return Ok(None);
    }
    Err(Failure::usage(format!(
        "{} has no CA key: it needs the old cluster's ca.crt, and either ca.key or an old node's \
         signer.ca.crt and signer.ca.key. Without these files, restore with an empty certificate \
         directory, which creates a new CA",
        dir.display()
    )))
}

/// Copies the files that a node needs from `from` to `certs`. The root CA's key is not among them.
fn copy_ca(from: &Path, certs: &Path, with_signer: bool) -> Result {
    let read = |dir: &Path, name: &str| {
        let path = dir.join(name);
        fs::read(&path).map_err(Failure::io("read", &path))
    };
    let authorities = read(from, "ca.crt")?;
    if read(certs, "ca.crt").is_ok_and(|known| known != authorities) {
        return Err(Failure::usage(format!(
            "{} already has a different CA from {}: use an empty directory with --certs",
            certs.display(),
            from.display()
        )));
    }
    OsDisk.create_dir(certs).map_err(Failure::usage)?;
    let lists = from.join("crl.pem").exists().then_some("crl.pem");
    let signer = ["signer.ca.crt", "signer.ca.key"].into_iter().filter(|_| with_signer);
    for name in ["ca.crt"].into_iter().chain(lists).chain(signer) {
        let path = certs.join(name);
        let mode = if name.ends_with(".key") { 0o600 } else { 0o644 };
        let written = disk::write_new(&path, mode, true, &read(from, name)?);
        written.map_err(Failure::io("write", &path))?;
    }
    Ok(())
}

/// Issues a new certificate to the node, and one to an administrator unless there is a usable one.
fn issue_certificates(settings: &Settings, has_old_ca: bool) -> Result {
    let Settings { certs, name, members, certificate_life, .. } = settings;
    if !has_signer(certs) && !certs.join("ca.key").exists() {
        return Ok(());
    }
    first_start::remember_signer(certs);
    let authority = Authority::load(certs)?;
    // Date the certificates after the old cluster's revocations, which allow for clock skew.
    let ahead = if has_old_ca { CLOCK_SKEW_MAX } else { Duration::ZERO };
    let terms = IssueParams {
        issued_at: SystemTime::now() + ahead,
        ..IssueParams::now(*certificate_life, true)
    };
    let own = members.iter().filter(|member| member.name == *name);
    let hosts: Vec<_> = own.flat_map(|it| certificate_hosts(host_of(&it.client_address))).collect();
    authority.issue(&Identity::node(authority.cluster(), name), &hosts, terms, true)?;
    if Credentials::load(certs, "client").is_err() {
        let admin = Identity::client(authority.cluster(), "client", Role::Admin);
        authority.issue(&admin, &[], terms, true)?;
    }
    Ok(())
}

/// Creates the data directories of a new cluster's `nodes`, and reports the result. `has_old_ca`
/// says whether their CA existed before, and so may have certified other nodes.
pub(super) fn into_nodes(
    nodes: &[Settings],
    backup: Backup,
    has_old_ca: bool,
) -> Result<(), server::Error> {
    let Backup { mut state, about, highest_revision, later_revocations, .. } = backup;
    let old_nodes = if has_old_ca { OldNodes::Revoke } else { OldNodes::KeepCertificates };
    let latest = Preview { revision: highest_revision, ..about.clone() };
    let mut new = server::plan_successor(nodes, &latest, old_nodes)?;
    new.rebase.recovery = Some(crate::store::Recovery::restore(about.revision.0));
    if new.rebase.keeps_ca {
        let of_clients = later_revocations.into_iter().filter(|(owner, _)| !owner.is_node);
        new.rebase.revocations.extend(of_clients);
    }
    for settings in nodes {
        let data = &settings.data;
        let status = || {
            let files = fs::read_dir(data.join("snapshots")).into_iter().flatten().flatten();
            let bytes = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
            let [done, total] = [about.bytes.min(bytes), about.bytes].map(human_bytes);
            format!("restoring {}: {done} of {total}", data.display())
        };
        with_progress(status, || server::restore_state(settings, &mut state, &new))?;
    }
    let taken = about.label.as_ref().map(|label| snapshot::time_text(label.taken_ms));
    eprint_line(format_args!(
        "Restored {} at revision {}{}. Revisions continue at {}.",
        keys(about.keys),
        about.revision,
        taken.map_or_else(String::new, |time| format!(", as of {time}")),
        new.rebase.revision
    ));
    eprint_line(ca_note(&about, new.rebase.keeps_ca, has_old_ca));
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

const RESTORING: &str = "restoring";
const RESTORED: &str = "restored";
