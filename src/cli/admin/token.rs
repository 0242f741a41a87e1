//! `quicraft token`: creates a join token and prints the command that uses it, so that a node or
//! client can enroll without copying certificate files. Also lists and revokes join tokens.

use clap::Subcommand;
use serde_json::json;

use super::client::{Prefixes, describe, known_clients, ranges_of};
use super::role::{RoleFlag, role_parser};
use super::snapshot::time_text;
use crate::cli::console::{
    ClientFlags, Column, Failure, Output, Result, eprint_line, print_line, table, terminal_text,
    terminal_width,
};
use crate::client::Client;
use crate::pki::{JoinToken, Role, token_digest};
use crate::proto::certificates::{CertificateRequest, TokenInfo, token_id};
use crate::proto::inspect::{AdminRequest, Pass};
use crate::proto::users::Permission;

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
    /// With --prefix or --read-prefix, using the token confines the client like
    /// `quicraft client grant`.
    Client {
        /// Name of the client and of its certificate
        #[arg(default_value = "client")]
        name: String,
        /// Role that determines the client's permissions. If a readonly client with this name
        /// exists, the default is readonly
        #[arg(long, default_value = "readwrite", value_parser = role_parser())]
        role: RoleFlag,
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

pub(crate) async fn run(
    command: &TokenCommand,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    let (line, pass) = match command {
        TokenCommand::Node { name } => {
            let request = AdminRequest::CreateJoinToken { name: name.clone(), role: None };
            let pass = client.create_join_token(&request).await?;
            // A named node may replace a member, or have data from before it was removed.
            (node_line(&pass, name.is_some()), pass)
        }
        TokenCommand::Client { name, role, prefixes } => {
            let granted = prefixes.permissions()?;
            let pass = create_client_token(client, flags, name, *role, granted).await?;
            (client_line(&pass), pass)
        }
        TokenCommand::List => return list(client, output).await,
        TokenCommand::Revoke { token } => return revoke(token, client, output).await,
    };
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

/// Creates a client's join token, and prints the ranges that the client will have.
async fn create_client_token(
    client: &Client,
    flags: &ClientFlags,
    name: &str,
    role: RoleFlag,
    granted: Vec<Permission>,
) -> Result<Pass> {
    if !granted.is_empty() && role.0 == Some(Role::Admin) {
        return Err(Failure::usage("an administrator cannot be confined: omit --role admin"));
    }
    if !granted.is_empty() && role.0 == Some(Role::Backup) {
        return Err(Failure::usage("a backup contains all keys: omit the prefixes, or --role"));
    }
    let unused = unused_tokens(client, name).await?;
    let role = choose_role(client, flags, name, role).await?;
    let request = if granted.is_empty() {
        if let Some(TokenInfo { id, .. }) = unused.iter().find(|it| it.confines)
            && prefixes_of(client, name).await?.is_none()
        {
            return Err(Failure::refused(format!(
                "the unused token {id} confines {name}, but this one would give access to all \
                 keys: repeat the prefixes, or revoke that token first"
            )));
        }
        AdminRequest::CreateJoinToken { name: Some(name.to_owned()), role: Some(role.to_string()) }
    } else {
        let (name, ranges) = (name.to_owned(), granted.clone());
        AdminRequest::CreateConfinedToken { name, role: role.to_string(), ranges }
    };
    let pass = client.create_join_token(&request).await?;

    // The token exists, so a failed lookup must not keep it from being printed.
    let mut ranges = prefixes_of(client, name).await.unwrap_or_default();
    if ranges.is_none() && !granted.is_empty() {
        for TokenInfo { id, .. } in unused.iter().filter(|it| !it.confines) {
            eprint_line(format_args!(
                "warning: the unused token {id} still gives {name} access to all keys: revoke it"
            ));
        }
    } else if ranges.is_none()
        && role != Role::Admin
        && let Ok(Some(of_user)) = ranges_of(client, name).await
    {
        eprint_line(format_args!(
            "Authentication is enabled, and the etcd user {name} may access: {}. To grant more, \
             see `quicraft manual security.md#etcd-users-and-permissions`.",
            describe(Some(&of_user))
        ));
    }
    for permission in granted {
        let ranges = ranges.get_or_insert_default();
        ranges.retain(|it| it.keys != permission.keys);
        ranges.push(permission);
    }
    if let Some(ranges) = ranges {
        let ranges = if role.can_write() { ranges } else { Permission::read_only(ranges) };
        let advice = if ranges.is_empty() { " (use --prefix to grant some)" } else { "" };
        eprint_line(format_args!(
            "{name} will be confined to: {}{advice}",
            describe(Some(&ranges))
        ));
    }
    Ok(pass)
}

/// The prefixes of a client, if it is confined rather than only limited by its etcd user.
async fn prefixes_of(client: &Client, name: &str) -> Result<Option<Vec<Permission>>> {
    let ranges = ranges_of(client, name).await?;
    if ranges.is_none() {
        return Ok(None);
    }
    // 0.1.4 rejects this request, and reports no ranges for a client without a user.
    let request = CertificateRequest::ConfinedAt { name: name.to_owned() };
    match client.query_leader::<Option<u64>>(request).await {
        Ok(None) => Ok(None),
        Ok(Some(_)) | Err(_) => Ok(ranges),
    }
}

/// The join tokens with which the client can still enroll.
async fn unused_tokens(client: &Client, name: &str) -> Result<Vec<TokenInfo>> {
    let mut tokens = client.join_tokens().await?;
    tokens
        .retain(|it| it.role.is_some() && it.used_by.is_none() && it.name.as_deref() == Some(name));
    Ok(tokens)
}

/// Resolves the default role, and warns if the client keeps a stronger one.
async fn choose_role(
    client: &Client,
    flags: &ClientFlags,
    name: &str,
    flag: RoleFlag,
) -> Result<Role> {
    let known = known_clients(client).await?.into_iter().flat_map(|it| it.certificates);
    let known: Vec<(bool, Role)> = known
        .filter(|(_, it)| it.name == name)
        .filter_map(|(state, it)| Some((state.is_accepted(), it.role?.parse().ok()?)))
        .collect();
    let role = match flag.0 {
        Some(role) => role,
        None => {
            let request = CertificateRequest::DefaultRole { name: name.to_owned() };
            let role: String = client.query_leader(request).await?;
            role.parse().map_err(Failure::refused)?
        }
    };
    if flag.0.is_none() && role == Role::ReadOnly {
        eprint_line(format_args!("{name} stays readonly (use --role to change its role)"));
    }
    let is_stronger = |old: Role| old != role && (old == Role::Admin || role == Role::ReadOnly);
    if let Some((_, old)) =
        known.iter().find(|(is_accepted, old)| *is_accepted && is_stronger(*old))
    {
        // A client cannot revoke its own certificate.
        let advice = if flags.name().is_ok_and(|own| own == name) {
            "That is your own certificate: to give the new client another name, run `quicraft \
             token client NAME`"
                .to_owned()
        } else {
            format!(
                "To withdraw it, run `quicraft cert revoke {name}`, and then create another token"
            )
        };
        eprint_line(format_args!(
            "warning: the existing certificate of {name} keeps the {old} role. {advice}"
        ));
    }
    Ok(role)
}

const COLUMNS: [Column; 6] =
    [("ID", 0), ("ROLE", 0), ("NAME", 0), ("CREATED BY", 1), ("EXPIRES", 2), ("USED BY", 0)];

async fn list(client: &Client, output: &Output) -> Result {
    let tokens = client.join_tokens().await?;
    let expires = |token: &TokenInfo| time_text(token.until_ms);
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
    client.revoke(CertificateRequest::RevokeToken { id: id.clone() }).await?;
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
