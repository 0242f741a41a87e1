//! Finds the clients that depend on access which 0.1.4 grants and this version denies.
//!
//! The data directory is read without its lock, so that the old version can keep running.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use crate::backup::MetadataReplay;
use crate::disk::{Disk, ReadDisk};
use crate::pki::Role;
use crate::proto::certificate_use::CertificateRecord;
use crate::proto::command::Level;
use crate::proto::level::BACKUP_ROLE;
use crate::proto::users::{CertificateOwner, revocation_of};
use crate::raft::{EntryKind, Index};
use crate::server::Settings;
use crate::store::ClusterMetadata;
use crate::unix_time::unix_ms;
use crate::{datadir, node, text, wal};

/// Returns a warning for each upgrade step that the node's clients need.
pub fn upgrade_warnings(settings: &Settings) -> Vec<String> {
    let data = &settings.data;
    let disk: Arc<dyn Disk> = Arc::new(ReadDisk::default());
    if !datadir::has_wal(&*disk, data).unwrap_or(false) {
        return Vec::new();
    }
    match read_metadata(&disk, data) {
        Ok(Some(metadata)) => {
            let size = size_warning(&metadata, settings.store_bytes_max);
            client_warnings(&metadata).into_iter().chain(size).collect()
        }
        Ok(None) => Vec::new(),
        Err(error) => vec![format!("cannot check the permissions of the clients: {error}")],
    }
}

/// The newest metadata; `None` if all members have already been upgraded.
fn read_metadata(
    disk: &Arc<dyn Disk>,
    data: &Path,
) -> Result<Option<ClusterMetadata>, node::Error> {
    let snapshots = node::snapshots_dir(disk, data);
    let mut replay = match snapshots.list()?.first() {
        Some((_, path)) => {
            let newest = snapshots.preview(path)?;
            MetadataReplay::new(&newest.metadata, newest.level, newest.index, 0)
        }
        None => MetadataReplay::new(&ClusterMetadata::default(), Level::default(), Index(0), 0),
    };
    if replay.level < BACKUP_ROLE {
        let covered = replay.index;
        wal::read_without_lock(disk, &datadir::wal_dir(data), None, |_, entry, body| {
            if entry.index > covered && entry.kind == EntryKind::Command {
                replay.apply(body);
            }
            Ok::<_, wal::Error>(())
        })?;
    }
    Ok((replay.level < BACKUP_ROLE).then_some(replay.metadata))
}

fn size_warning(metadata: &ClusterMetadata, store_bytes_max: u64) -> Option<String> {
    let bytes = metadata.account_bytes();
    (bytes > ClusterMetadata::account_bytes_max(store_bytes_max)).then(|| {
        format!(
            "after the upgrade, the users and permissions count as {} MiB, which exceeds 1/8 of \
             store_max, so that none can be added: raise store_max, or delete some",
            bytes.div_ceil(1 << 20)
        )
    })
}

fn client_warnings(metadata: &ClusterMetadata) -> BTreeSet<String> {
    let now_ms = unix_ms(SystemTime::now());
    let is_valid = |record: &&CertificateRecord| {
        let owner = CertificateOwner { is_node: false, name: record.name.clone() };
        let revocation = revocation_of(&metadata.enrollment.revocations, &owner);
        now_ms < record.expires_ms
            && !revocation.is_some_and(|it| it.covers(record.earliest_issue_ms))
    };
    let downloads = metadata.audit.successes_of("snapshot.download");
    let backup_jobs: BTreeSet<&str> =
        downloads.filter_map(|it| it.actor.client.as_deref()).collect();

    let mut warnings = BTreeSet::new();
    for record in metadata.certificates.by_client().flatten().filter(is_valid) {
        let role = record.role.as_ref().and_then(|role| role.parse().ok());
        let Some(role @ (Role::ReadOnly | Role::ReadWrite)) = role else { continue };
        let name = text::sanitize_line(record.client());
        let is_backup_job = backup_jobs.contains(record.client());
        if record.common_name.is_none() && metadata.was_open_to(&record.name) {
            let condition = if is_backup_job {
                "If this client does more than take backups, first give its backup job a separate \
                 certificate, and then"
            } else {
                "If it uses these ports, first"
            };
            warnings.insert(format!(
                "after the upgrade, the certificate of {name} can access no keys on the native and \
                 HTTP ports, because its etcd user has no permissions. {condition} run \
                 `quicraft client grant {name} --prefix PREFIX`"
            ));
        }
        if is_backup_job {
            let advice = match record.common_name {
                Some(_) => "Run `quicraft backup enable TARGET`, or set etcd_role to admin",
                None => "Replace it as `quicraft manual changelog` describes",
            };
            warnings.insert(format!(
                "{name} has taken backups, which its {role} certificate cannot do after the \
                 upgrade. {advice}"
            ));
        }
    }
    warnings
}
