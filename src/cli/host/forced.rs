//! `quicraft node --force-new-cluster`: recovers from a permanent loss of quorum on a survivor.

use crate::cli::admin::snapshot::{suspension_note, time_text};
use crate::cli::console::{Failure, Result, eprint_line, keys, with_progress};
use crate::node;
use crate::pki::has_signer;
use crate::server::{self, Forced, OldNodes, Settings};

/// Makes this node the only member of a new cluster and returns `true`, or returns `false` if the
/// flag has already taken effect.
pub(crate) async fn force_new_cluster(settings: &Settings, old_nodes: OldNodes) -> Result<bool> {
    if server::is_forced(settings) {
        eprint_line(
            "warning: ignoring --force-new-cluster, which has already taken effect: remove it from \
             the command line. To force another new cluster, first start the node once without it",
        );
        return Ok(false);
    }
    if let Some((name, address)) = server::reachable_member(settings).await? {
        let restart =
            if settings.etcd_member.is_some() { "start" } else { "run `quicraft node` on" };
        return Err(Failure::refused(format!(
            "refusing to force a new cluster, because {name} is reachable at {address}; nothing \
             was changed. If a quorum of the nodes still has its data, {restart} \
             each. Otherwise stop {name}, and force only the survivor with the latest data \
             (see `quicraft manual recover.md#permanent-loss-of-quorum`)"
        )));
    }
    let status = || format!("building a new cluster from {}", settings.data.display());
    let forced = with_progress(status, || server::force_new_cluster(settings, old_nodes));
    match forced.map_err(explain)? {
        Some(forced) => report(settings, &forced).iter().for_each(eprint_line),
        None => eprint_line("Completed the interrupted recovery."),
    }
    if old_nodes == OldNodes::Revoke {
        eprint_line(how_to_add_nodes(settings));
    }
    Ok(true)
}

/// Converts an error, replacing the advice to join the cluster, which needs a quorum.
fn explain(error: server::Error) -> Failure {
    let server::Error::Data(node::Error::Empty(data)) = &error else { return error.into() };
    let advice = "force a new cluster on another member, or restore a backup";
    let text = format!("{} holds no data: {advice}", data.display());
    Failure::new(Failure::from(error).code(), text)
}

/// Describes what the new cluster has, and what it may lack.
fn report(settings: &Settings, forced: &Forced) -> Vec<String> {
    let Forced { old, term, committed, corruption, others, revision } = forced;
    let mut lines = vec![format!(
        "Forced a new cluster with {} as its only member: {} at revision {} (entry {}, term \
         {term}). Revisions continue at {revision}. The old data is kept in a lost-N directory in \
         {}.",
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
             acknowledged. This includes certificate revocations.",
            old.revision,
            time.unwrap_or_default(),
            others.join(" or ")
        ));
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

fn how_to_add_nodes(settings: &Settings) -> String {
    let own = settings.members.iter().find(|member| member.name == settings.name);
    let at = own.map_or("HOST:PORT", |own| &own.client_address);
    if has_signer(&settings.certs) {
        "The old members are rejected. To reuse the machine of one, run the command that `quicraft \
         token node NAME` prints."
            .to_owned()
    } else {
        format!(
            "The certificates of the old members are rejected. To add a node, issue it a new one \
             with `quicraft cert renew NAME`, and run `quicraft node --join {at} --rejoin` on its \
             machine."
        )
    }
}
