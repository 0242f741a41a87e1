//! `quicraft token`: creates a join token and prints the command that uses it, so that a node or
//! client can enroll without copying certificate files.

use clap::Subcommand;
use serde_json::json;

use super::cert::role_parser;
use crate::cli::console::{Output, Result, eprint_line};
use crate::client::Client;
use crate::pki::Role;
use crate::proto::inspect::{Inspect, Pass};

/// Subcommands of `quicraft token`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a join token for a node, and print the command to run on its machine
    Node {
        /// Name of the new node, or of the member that it replaces [default: the next free name]
        name: Option<String>,
    },
    /// Create a join token for a client, and print the command to run on its machine
    Client {
        /// Name of the client and of its certificate
        #[arg(default_value = "client")]
        name: String,
        /// Role that determines the client's permissions
        #[arg(long, default_value = "readwrite", value_parser = role_parser())]
        role: Role,
    },
}

pub(crate) async fn run(command: &TokenCommand, client: &Client, output: &Output) -> Result {
    let (name, role) = match command {
        TokenCommand::Node { name } => (name.clone(), None),
        TokenCommand::Client { name, role } => (Some(name.clone()), Some(role.to_string())),
    };
    let is_node = role.is_none();
    let pass = client.invite(&Inspect::Invite { name, role }).await?;
    let line = if is_node { node_line(&pass) } else { client_line(&pass) };
    let minutes = pass.ttl_s / 60;
    output.line(
        || line.clone(),
        || {
            let Pass { address, token, .. } = &pass;
            json!({"command": line, "address": address, "token": token, "minutes": minutes})
        },
    )?;
    eprint_line(format_args!(
        "Run this command on the other machine. The token is single-use and expires in {minutes} \
         minutes."
    ));
    Ok(())
}

/// Formats the command that joins a node with this token.
pub(crate) fn node_line(Pass { address, token, .. }: &Pass) -> String {
    format!("quicraft node --join {address} --token {token}")
}

fn client_line(Pass { address, token, .. }: &Pass) -> String {
    format!("quicraft login {address} --token {token}")
}
