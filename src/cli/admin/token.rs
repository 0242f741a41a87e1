//! `quicraft token`: creates a join token and prints the command that uses it, so that a node or
//! client can enroll without copying certificate files. Also lists and revokes join tokens.

use std::time::{Duration, SystemTime};

use clap::Subcommand;
use serde_json::json;

use super::cert::role_parser;
use super::client::{Prefixes, change, describe};
use crate::cli::console::{
    Column, Failure, Output, Result, eprint_line, print_line, table, terminal_text, terminal_width,
};
use crate::client::Client;
use crate::pki::{JoinToken, Role, token_digest};
use crate::proto::certificates::{TokenInfo, token_id};
use crate::proto::inspect::{AdminRequest, Pass};
use crate::proto::users::Permission;
use crate::proto::users::access::AccessChange;

/// Subcommands of `quicraft token`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a join token for a node, and print the command to run on its machine
    Node {
        /// Name of the new node, or of the member that it replaces [default: the next free name]
        name: Option<String>,
    },
    /// Create a join token for a client, and print the command to run on its machine
    ///
    /// With --prefix or --read-prefix, first confines the client like `quicraft client grant`.
    Client {
        /// Name of the client and of its certificate
        #[arg(default_value = "client")]
        name: String,
        /// Role that determines the client's permissions
        #[arg(long, default_value = "readwrite", value_parser = role_parser())]
        role: Role,
        #[command(flatten)]
        prefixes: Prefixes,
    },
    /// List the join tokens that have not expired, without their secrets
    #[command(alias = "ls")]
    List,
    /// Revoke an unused join token
    Revoke {
        /// The token, or its ID from `quicraft token list`
        #[arg(value_name = "ID|TOKEN")]
        token: String,
    },
}

pub(crate) async fn run(command: &TokenCommand, client: &Client, output: &Output) -> Result {
    let (name, role, granted) = match command {
        TokenCommand::Node { name } => (name.clone(), None, None),
        TokenCommand::Client { name, role, prefixes } => {
            (Some(name.clone()), Some(role.to_string()), Some(prefixes.permissions()))
        }
        TokenCommand::List => return list(client, output).await,
        TokenCommand::Revoke { token } => return revoke(token, client, output).await,
    };
    let is_node = role.is_none();
    // A named node may replace a member, or have data from before it was removed.
    let rejoins = name.is_some();
    let granted = name.clone().zip(granted).filter(|(_, granted)| !granted.is_empty());
    if granted.is_some() && role == Some(Role::Admin.to_string()) {
        return Err(Failure::usage("an administrator cannot be confined: omit --role admin"));
    }
    let is_read_only = role == Some(Role::ReadOnly.to_string());
    let pass = client.invite(&AdminRequest::Invite { name, role }).await?;
    // The token stays secret until the client is confined.
    if let Some((name, granted)) = granted {
        let ranges = change(client, &name, AccessChange::Grant(granted)).await;
        if ranges.is_err()
            && let Ok(token) = pass.token.parse::<JoinToken>()
        {
            // If this fails too, the token expires without anybody having seen it.
            let _ = client.revoke_token(token_id(&token_digest(token.secret()))).await;
        }
        let ranges = if is_read_only { ranges?.map(Permission::read_only) } else { ranges? };
        eprint_line(format_args!("{name} is confined to: {}", describe(ranges.as_deref())));
    }
    let line = if is_node { node_line(&pass, rejoins) } else { client_line(&pass) };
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

const COLUMNS: [Column; 6] =
    [("ID", 0), ("ROLE", 0), ("NAME", 0), ("CREATED BY", 1), ("EXPIRES", 2), ("USED BY", 0)];

async fn list(client: &Client, output: &Output) -> Result {
    let tokens = client.join_tokens().await?;
    let expires = |token: &TokenInfo| {
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(token.until_ms);
        humantime::format_rfc3339_seconds(time).to_string()
    };
    let role = |token: &TokenInfo| token.role.clone().unwrap_or_else(|| "node".to_owned());
    let creator = |token: &TokenInfo| {
        let kind = |is_node| if is_node { "node" } else { "client" };
        token.creator.as_ref().map(|it| format!("{} {}", kind(it.is_node), it.name))
    };
    if output.is_json() {
        let each = tokens.iter().map(|token| {
            json!({
                "id": token.id, "role": role(token), "name": token.name,
                "created_by": creator(token), "expires": expires(token), "used_by": token.used_by,
            })
        });
        return print_line(output.json(&json!({"tokens": each.collect::<Vec<_>>()})));
    }
    let row = |token: &TokenInfo| {
        let (id, name, used_by) = (token.id.clone(), token.name.clone(), token.used_by.clone());
        [Some(id), Some(role(token)), name, creator(token), Some(expires(token)), used_by]
            .map(|cell| terminal_text(cell.as_deref().unwrap_or("-").as_bytes()))
            .to_vec()
    };
    let rows: Vec<Vec<String>> = tokens.iter().map(row).collect();
    print_line(table(&COLUMNS, COLUMNS.len(), &rows, terminal_width()).trim_end())
}

async fn revoke(token: &str, client: &Client, output: &Output) -> Result {
    let is_id = token.len() == 16 && token.bytes().all(|digit| digit.is_ascii_hexdigit());
    let id = match token.parse::<JoinToken>() {
        Ok(token) => token_id(&token_digest(token.secret())),
        Err(_) if is_id => token.to_ascii_lowercase(),
        Err(_) => {
            let text = "expected a join token, or a token ID as shown by `quicraft token list`";
            return Err(Failure::usage(text));
        }
    };
    client.revoke_token(id.clone()).await?;
    output.line(|| format!("revoked token {id}"), || json!({"id": id}))
}

/// Formats the command that joins a node with this token.
pub(crate) fn node_line(Pass { address, token, .. }: &Pass, rejoins: bool) -> String {
    let rejoin = if rejoins { " --rejoin" } else { "" };
    format!("quicraft node --join {address}{rejoin} --token {token}")
}

fn client_line(Pass { address, token, .. }: &Pass) -> String {
    format!("quicraft login {address} --token {token}")
}
