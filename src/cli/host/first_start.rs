//! What a node prints on its first start.

use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::time::Duration;

use crate::cli::admin::token::node_line;
use crate::cli::console::{eprint_line, print_line};
use crate::pki::CA_KEY_FILE;
use crate::proto::client::Refusal;
use crate::server::{Overview, Phase, Settings, create_join_token};
use crate::task;

pub(super) fn print_bootstrapped(settings: &Settings) {
    eprint_line(format_args!(
        "Bootstrapped a new cluster. The nodes do not need {}: move it to a safe place, with a \
         copy of ca.crt. A restore needs both files to keep the clients' certificates valid.",
        settings.certs.join(CA_KEY_FILE).display()
    ));
}

/// Waits until this node is a member, then prints the join command for the next machine, or names
/// the command that creates one.
pub(super) async fn print_join_command(overview: Arc<Overview>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let is_running = overview.activity().phase() == Phase::Running;
        let Some(service) = overview.service().filter(|_| is_running) else { continue };
        let crate::server::ClusterView { members, leader, .. } = service.cluster_view();
        if leader.is_none() || members.iter().all(|member| member.id != service.node_id()) {
            continue;
        }
        if !io::stdout().is_terminal() {
            // Anyone who can read a log could use a token in it to obtain the intermediate CA key.
            return tracing::info!(
                "to add a node, run `quicraft token node` with an admin certificate; join tokens \
                 are printed only on a terminal"
            );
        }
        let pass = match create_join_token(&service, None, None, None).await {
            Ok(pass) => pass,
            Err(Refusal::Invalid { reason }) => {
                return tracing::warn!("cannot create a join token for the next machine: {reason}");
            }
            // Retry: a new cluster needs a moment before it can commit the token.
            Err(_) => continue,
        };
        // Print on another thread, because standard output may block.
        let printed = task::spawn_blocking(move || {
            // Blank lines set the command apart from the log lines around it.
            eprint_line("");
            eprint_line(
                "To add a node, run this command on its machine within 1 hour (`quicraft token \
                 node` creates another token):",
            );
            print_line(node_line(&pass, false)).inspect(|()| eprint_line(""))
        });
        return drop(printed.await);
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(200);
