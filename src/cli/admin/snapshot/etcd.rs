//! Describes etcd snapshots for `snapshot inspect`, and writes them for `snapshot convert`.

use std::io::{self, IsTerminal};
use std::path::Path;
use std::sync::Arc;

use serde_json::json;

use super::{PointFlags, label_line, time_text};
use crate::cli::console::{Failure, Format, Result, Target, counted, human_bytes, keys};
use crate::disk::PacedWriter;
use crate::migration::{ImportSummary, Snapshot};
use crate::node::State;
use crate::proto::lease::{LeaseId, LeaseInfo};
use crate::startup::Backup;
use crate::store::snapshot::Description;
use crate::store::{Options, Scratch, Store, Unreadable};

/// Converts a Quicraft snapshot to an etcd snapshot.
pub(super) fn convert(file: &Path, to: &Path, overwrite: bool, shortens: bool) -> Result {
    let target = Target::open(to, overwrite)?;
    if target.is_stdout() && io::stdout().is_terminal() {
        return Err(Failure::usage("refusing to write a snapshot to a terminal: specify a file"));
    }
    let scratch = Scratch::Files(target.staging_path());
    let backup = Backup::open_local(file, &PointFlags::default(), &scratch)?;
    let store = match backup.state {
        State::Store { store, .. } => *store,
        State::File { dir, path } => {
            // The snapshot holds all keys, so its size is enough address space for the store.
            let options = Options { arena_bytes: backup.about.bytes, ..Options::OFFLINE };
            Store::load(&dir.offline(scratch), &path, options).map_err(Failure::refused)?.0
        }
    };
    let leases = store.leases_after(LeaseId::NONE).map(|(id, lease)| LeaseInfo {
        id,
        ttl_s: lease.ttl_s,
        left_ms: lease.left_ms(),
        keys: lease.keys.len() as u64,
    });
    let metadata = Arc::clone(store.metadata());
    let (reader, label) = (store.reader(), backup.about.label);
    let snapshot =
        Snapshot::backup(reader, store.revision(), leases.collect(), metadata, label, None)
            .map_err(Failure::refused)?;
    let snapshot = if shortens { snapshot.with_short_revisions() } else { snapshot };
    let staged = target.staging_file()?;
    let written = snapshot.write(PacedWriter::new(staged.try_clone()?));
    written.map_err(|error| match error.downcast::<Unreadable>() {
        Ok(unreadable) => Failure::refused(unreadable),
        Err(error) => target.staging_failure(Failure::Output(error)),
    })?;
    let text = format!(
        "{}: {} at revision {}, for `{} snapshot restore`",
        to.display(),
        keys(store.keys()),
        snapshot.revision(),
        if shortens { "quicraft" } else { "etcdutl" }
    );
    target.publish_staged(staged, &text)
}

/// Describes the parts of an etcd snapshot that a restore does not import, if there are any.
pub(super) fn not_imported(found: &ImportSummary) -> Option<String> {
    (found.alarms > 0).then(|| format!("not imported: {}", counted(found.alarms, "alarm")))
}

/// Formats the summary of an etcd snapshot as text or JSON.
pub(super) fn summary(
    path: &Path,
    about: &Description,
    found: &ImportSummary,
    format: Format,
) -> String {
    let Description { keys, live_bytes, revision, oldest, .. } = about;
    let ImportSummary { bytes, leases, users, roles, has_auth, label, alarms, .. } = found;
    match format {
        Format::Text => format!(
            "{}: OK (etcd snapshot)\nrevision {revision} (oldest readable: {oldest})\n{keys} \
             keys, {} of keys and values, file size {}\n{}, {}, {}, authentication {}{}{}",
            path.display(),
            human_bytes(*live_bytes),
            human_bytes(*bytes),
            counted(*leases, "lease"),
            counted(*users, "user"),
            counted(*roles, "role"),
            if *has_auth { "enabled" } else { "disabled" },
            not_imported(found).map_or_else(String::new, |parts| format!("; {parts}")),
            label_line(label.as_ref())
        ),
        Format::Json => json!({
            "file": path.display().to_string(), "made_by": "etcd", "revision": revision.0,
            "oldest_revision": oldest.0, "keys": keys, "live_bytes": live_bytes, "bytes": bytes,
            "leases": leases, "users": users, "roles": roles, "alarms": alarms,
            "auth_enabled": has_auth,
            "taken_at": label.as_ref().map(|label| time_text(label.taken_ms)),
            "cluster_name": label.as_ref().map(|label| &label.cluster),
        })
        .to_string(),
    }
}
