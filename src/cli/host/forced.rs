//! `quicraft node --force-new-cluster`: recovers from a permanent loss of quorum on a survivor.

use tokio::runtime::Runtime;

use crate::cli::admin::snapshot::{suspension_note, time_text};
use crate::cli::console::{Result, eprint_line, keys, with_progress};
use crate::pki::has_signer;
use crate::server::Settings;
use crate::startup::{self, Forced};
use crate::store::snapshot::Preview;
use crate::text::shell_quote;

pub(crate) const ALREADY_FORCED: &str = "ignoring --force-new-cluster, which has already taken \
    effect: remove it from the command line. To force another new cluster, first start the node \
    once without it";

/// Makes this node the only member of a new cluster and returns `true`, or returns `false` if the
/// flag has already taken effect.
pub(super) fn force_new_cluster(runtime: &Runtime, settings: &Settings) -> Result<bool> {
    let status = || format!("preparing a new cluster from {}", settings.data.display());
    let force = || runtime.block_on(startup::force_new_cluster(settings));
    let Some(forced) = with_progress(status, force)? else {
        eprint_line(format_args!("warning: {ALREADY_FORCED}"));
        return Ok(false);
    };
    report(settings, &forced).iter().for_each(eprint_line);
    eprint_line(how_to_add_nodes(settings));
    Ok(true)
}

/// Describes what the new cluster has, and what it may lack.
pub(crate) fn report(settings: &Settings, forced: &Forced) -> Vec<String> {
    let Forced { old, term, committed, corruption, others, revision, keeps_old_data } = forced;
    let old_data = if *keeps_old_data {
        "The old data is kept in a lost-N directory in"
    } else {
        "The disk has no space for a copy, so the new data has replaced the old data in"
    };
    let mut lines = vec![format!(
        "Forced a new cluster with {} as its only member: {} at revision {} (entry {}, term \
         {term}). Revisions continue at {revision}. {old_data} {}.",
        settings.name,
        keys(old.keys),
        old.revision,
        old.index,
        settings.data.display()
    )];
    if !others.is_empty() {
        let time = (old.time_ms > 0).then(|| format!(" (about {})", time_text(old.time_ms)));
        lines.push(format!(
            "Any writes after revision {}{} that reached only {} are lost, even if they were \
             acknowledged. This includes certificate revocations and changes of users and \
             permissions.",
            old.revision,
            time.unwrap_or_default(),
            others.join(" or ")
        ));
        lines.extend(backup_advice(old));
    }
    if let Some(corruption) = corruption {
        lines.push(format!("The entries after {} are lost: {corruption}.", old.index));
    }
    if *committed < old.index {
        lines.push(format!(
            "Entries {} to {} were not known to be committed. They were kept, so writes whose \
             clients received an error may have been applied.",
            committed.next(),
            old.index
        ));
    }
    lines.extend(suspension_note(old));
    lines
}

/// The lost members may have archived writes that never reached this node.
fn backup_advice(old: &Preview) -> Option<String> {
    let target = shell_quote(&old.metadata.backup_schedule()?.destination.target);
    Some(format!(
        "If `quicraft backup list {target}` shows entries of the old cluster after entry {}, or if \
         backups continued while this node was cut off, the backups may have those writes. To keep \
         them, stop this node before clients write to it, and restore the old cluster (see \
         `quicraft manual restore.md`).",
        old.index
    ))
}

pub(super) fn how_to_add_nodes(settings: &Settings) -> String {
    let own = settings.members.iter().find(|member| member.name == settings.name);
    let at = own.map_or("HOST:PORT", |own| &own.client_address);
    if has_signer(&settings.certs) {
        "The old members are rejected. To reuse the machine of one, run the command that `quicraft \
         token node NAME` prints."
            .to_owned()
    } else {
        format!(
            "The certificates of the old members are rejected. To add a node, issue it a new one \
             with `quicraft cert renew NAME --new-key`, copy both files to its machine, and run \
             `quicraft node --join {at} --rejoin` there."
        )
    }
}
