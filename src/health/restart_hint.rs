//! Suggests the command that restarts a member, based on how it was last started.
//!
//! Names and arguments come from other nodes, and operators paste the command into a shell, so
//! every word is shell-quoted.

use super::facts::{ClusterState, MemberView};
use super::finding::with_command;
use crate::proto::report::{Finding, Start};
use crate::text;

/// Adds a restart command to a finding about an unresponsive member. Unless the member is known to
/// be down, its process may still exist but be hung.
pub(super) fn start(facts: &ClusterState, down: &MemberView, found: Finding) -> Finding {
    let reported = |(seen, _): (&MemberView, _)| seen.peer(down.member.id)?.start.clone();
    // Fall back to assuming that this member was started the same way as the other members.
    let others = || {
        let mut starts = facts.responding().filter_map(|(_, report)| report.start.as_ref());
        starts.next().map(|start| Start { by: start.by.clone(), ..Start::default() })
    };
    let start = facts.responding().find_map(reported).or_else(others).unwrap_or_default();
    let name = shell_quote(&down.member.name);
    let is_closed = facts.is_closed(down);
    let words = start.words.iter().map(|it| shell_quote(it));
    let line = |first: &str| {
        std::iter::once(first.to_owned()).chain(words.clone()).collect::<Vec<_>>().join(" ")
    };
    let dir = if start.dir.is_empty() {
        String::new()
    } else {
        format!(", in {}", shell_quote(&start.dir))
    };
    let location = format!("on the machine of {name}");
    match (&start.by[..], is_closed) {
        ("cluster", true) => {
            let command = line(&format!("quicraft cluster start {name}"));
            with_command(found, command, &format!("{location}{dir}"))
        }
        ("cluster", false) => {
            let kill = "quicraft cluster kill";
            let start = "quicraft cluster start";
            let [kill, start] = [kill, start].map(|it| line(&format!("{it} {name}")));
            with_command(found, format!("{kill} && {start}"), &format!("{location}{dir}"))
        }
        ("systemd", _) => {
            let verb = if is_closed { "start" } else { "restart" };
            let default = if facts.has_etcd_flags() { "etcd" } else { "quicraft" };
            let unit = words.clone().next().unwrap_or_else(|| default.to_owned());
            with_command(found, format!("sudo systemctl {verb} {unit}"), &location)
        }
        // Such a node is started by a launcher, such as the kubelet, whose command is unknown.
        _ if facts.has_etcd_flags() => found,
        (_, true) => with_command(found, line("quicraft node"), &format!("{location}{dir}")),
        // This command shows whether the node is running, and why it may be unreachable.
        (_, false) => with_command(
            found,
            format!("quicraft status --name {name}"),
            &format!("{location}{dir}"),
        ),
    }
}

/// Quotes a word from another node for the shell.
pub(super) fn shell_quote(word: &str) -> String {
    text::shell_quote(&text::sanitize_fragment(word))
}
