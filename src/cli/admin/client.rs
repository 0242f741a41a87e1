//! `quicraft client`: lists clients, confines them to key prefixes, and changes their prefixes.

mod list;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value as Json, json};

pub(super) use crate::cli::console::permissions::describe;
use crate::cli::console::permissions::permissions_json;
use crate::cli::console::{Exit, Failure, Output, Result, eprint_line, terminal_text};
use crate::client::{Client, Error, ScanMode, ScanRequest};
use crate::pki::Role;
use crate::proto::certificates::{CertificateRequest, ClientInfo};
use crate::proto::users::Permission;
use crate::proto::users::access::AccessChange;
use crate::store::Withdrawal;

/// Subcommands of `quicraft client`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ClientCommand {
    /// List the clients whose certificates the cluster has issued or seen in use
    ///
    /// The state `expiring` means that the client uses a certificate although its renewal is
    /// overdue, `untrusted` that its CA was dropped, and `locked-out` that it did not receive the
    /// nodes' new CA. ROLE is the strongest role among its accepted certificates. The last use is
    /// updated every 30 minutes. Requires the admin role.
    #[command(alias = "ls")]
    List,
    /// Give a client access to key prefixes, and confine it to the prefixes that it was given
    ///
    /// The change applies on every port, to all certificates with this name and to their open
    /// connections. The prefixes are stored in the etcd user and role with the client's name.
    Grant(ChangeArgs),
    /// Take access to key prefixes away from a confined client
    ///
    /// A prefix may be part of a granted one. --read-prefix takes away only read access. A client
    /// without any prefix stays confined, and can access no key. Fails if the client has no access
    /// to a prefix, after withdrawing the other prefixes.
    Deny(ChangeArgs),
    /// End a client's confinement, so that its role applies to all keys again
    ///
    /// Deletes the etcd role with the client's name, including ranges that etcdctl has granted.
    /// While etcd authentication is enabled, the client then needs another role on the etcd port.
    Reset {
        /// Name of the client
        name: String,
    },
}

/// Arguments of `quicraft client grant` and `deny`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ChangeArgs {
    /// Name of the client
    name: String,
    #[command(flatten)]
    prefixes: Prefixes,
}

/// The flags that select key prefixes. The command must have an argument `name`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Prefixes {
    /// Read and write access to the keys that start with PREFIX; repeatable
    #[arg(long, value_name = "PREFIX", requires = "name")]
    prefix: Vec<OsString>,
    /// Read access to the keys that start with PREFIX; repeatable
    #[arg(long, value_name = "PREFIX", requires = "name")]
    read_prefix: Vec<OsString>,
    /// Accept an empty PREFIX, which matches all keys
    #[arg(long)]
    allow_empty_prefix: bool,
}

impl Prefixes {
    /// The permissions that the flags describe. `--prefix` comes last, so that it takes precedence.
    pub(super) fn permissions(&self) -> Result<Vec<Permission>> {
        if !self.allow_empty_prefix
            && self.prefix.iter().chain(&self.read_prefix).any(|it| it.is_empty())
        {
            return Err(Failure::usage(
                "an empty prefix matches all keys: if that is intended, add --allow-empty-prefix",
            ));
        }
        let of = |prefix: &OsString, writes| Permission::of_prefix(prefix.as_bytes(), true, writes);
        let reads = self.read_prefix.iter().map(|prefix| of(prefix, false));
        Ok(reads.chain(self.prefix.iter().map(|prefix| of(prefix, true))).collect())
    }

    fn required(&self) -> Result<Vec<Permission>> {
        let all = Some(self.permissions()?).filter(|all| !all.is_empty());
        all.ok_or_else(|| Failure::usage("specify at least one --prefix or --read-prefix"))
    }
}

pub(crate) async fn run(command: &ClientCommand, client: &Client, output: &Output) -> Result {
    let (name, wanted) = match command {
        ClientCommand::List => return list::run(client, output).await,
        ClientCommand::Grant(args) => (&args.name, AccessChange::Grant(args.prefixes.required()?)),
        ClientCommand::Deny(args) => (&args.name, AccessChange::Deny(args.prefixes.required()?)),
        ClientCommand::Reset { name } => (name, AccessChange::Reset),
    };
    let ranges = match wanted {
        AccessChange::Deny(denied) => match deny(client, name, &denied).await {
            Err(failure) if denied.len() > 1 && is_rejection(&failure) => {
                deny_each(client, name, &denied, failure).await?
            }
            result => result?,
        },
        wanted => change(client, name, wanted).await?,
    };
    // The change has succeeded, so a failed lookup only omits the warnings.
    let roles = roles_of(client, name).await.unwrap_or(Some(Vec::new()));
    let ranges = ranges.map(|it| effective(it, name, roles.as_deref().unwrap_or_default()));
    if roles.is_none() {
        eprint_line(format_args!(
            "warning: no client named {name} has connected or has a join token. The change \
             applies only to certificates with exactly this name; see `quicraft client list`"
        ));
    } else if matches!(command, ClientCommand::Reset { .. }) && ranges.is_some() {
        eprint_line(format_args!(
            "etcd authentication is enabled, so {name} has only the permissions of its etcd user, \
             except with an admin certificate on the native port."
        ));
    }
    output.line(
        || format!("{name}: {}", describe(ranges.as_deref())),
        || json!({"name": name, "permissions": permissions_json(ranges.as_deref())}),
    )
}

/// Withdraws either all of the ranges or none, and warns of write access that remains.
async fn deny(
    client: &Client,
    name: &str,
    denied: &[Permission],
) -> Result<Option<Vec<Permission>>> {
    check_literal(client, name, denied).await?;
    let ranges = change(client, name, AccessChange::Deny(denied.to_vec())).await?;
    for Permission { keys, .. } in denied {
        let writes = Permission { reads: false, writes: true, keys: keys.clone() };
        if ranges.iter().flatten().any(|it| it.overlaps(&writes)) {
            eprint_line(format_args!(
                "warning: {name} can still write and delete keys with the prefix '{}': use \
                 --prefix to withdraw write access too",
                terminal_text(keys.range().from)
            ));
        }
    }
    Ok(ranges)
}

/// Withdraws the ranges one by one after they were rejected together, so that a mistake in one
/// prefix does not leave the other prefixes accessible.
async fn deny_each(
    client: &Client,
    name: &str,
    denied: &[Permission],
    rejection: Failure,
) -> Result<Option<Vec<Permission>>> {
    let (mut withdrawn, mut failures, mut ranges) = (Vec::new(), Vec::new(), None);
    for one in denied.chunks(1) {
        if Permission::subtract(one, &withdrawn).is_empty() {
            continue;
        }
        match deny(client, name, one).await {
            Ok(left) => {
                withdrawn.extend_from_slice(one);
                ranges = left;
            }
            Err(failure) if withdrawn.is_empty() && !is_rejection(&failure) => return Err(failure),
            Err(failure) => failures.push(format!("For {}: {failure}", describe(Some(one)))),
        }
    }
    match (&withdrawn[..], &failures[..]) {
        ([], _) => Err(rejection),
        (_, []) => Ok(ranges),
        _ => Err(Failure::Partial(format!(
            "withdrew only {} from {name}. {}",
            describe(Some(&withdrawn)),
            failures.join(". ")
        ))),
    }
}

/// Whether the command line or the cluster has rejected a change, which therefore had no effect.
fn is_rejection(failure: &Failure) -> bool {
    matches!(failure.exit(), Exit::USAGE | Exit::REFUSED)
}

/// Rejects a prefix that was probably meant as a pattern or a list, such as `app/*`. Denying it
/// would only cut an empty range out of the granted one.
async fn check_literal(client: &Client, name: &str, denied: &[Permission]) -> Result {
    for Permission { keys, .. } in denied {
        let prefix = keys.range().from;
        if !prefix.iter().any(|byte| b"*?,".contains(byte) || byte.is_ascii_whitespace()) {
            continue;
        }
        let is_granted = ranges_of(client, name).await?.iter().flatten().any(|it| it.keys == *keys);
        let first = ScanRequest { limit: 1, mode: ScanMode::Keys, ..ScanRequest::prefix(prefix) };
        if !is_granted && client.scan(first).await?.next().await?.is_none() {
            return Err(Failure::usage(format!(
                "nothing was changed, because '{}' matches no grant and no key: a prefix is \
                 literal, so omit any wildcard, and repeat the flag for each prefix",
                terminal_text(prefix)
            )));
        }
    }
    Ok(())
}

/// The ranges to which a client is confined, if it is.
pub(super) async fn ranges_of(
    client: &Client,
    name: &str,
) -> Result<Option<Vec<Permission>>, Error> {
    client.query_leader(CertificateRequest::Access { name: name.to_owned(), change: None }).await
}

pub(super) async fn known_clients(client: &Client) -> Result<Vec<ClientInfo>> {
    Ok(client.query_leader(CertificateRequest::ListClients).await?)
}

/// The roles of a client's accepted certificates, or else of its join tokens; `None` if unknown.
async fn roles_of(client: &Client, name: &str) -> Result<Option<Vec<String>>> {
    let certificates = known_clients(client).await?.into_iter().flat_map(|it| it.certificates);
    let certificates: Vec<_> = certificates.filter(|(_, it)| it.client() == name).collect();
    if !certificates.is_empty() {
        let accepted = certificates.into_iter().filter(|(state, _)| state.is_accepted());
        return Ok(Some(accepted.filter_map(|(_, it)| it.role).collect()));
    }
    let tokens = client.join_tokens().await?.into_iter();
    let roles = tokens.filter(|it| it.name.as_deref() == Some(name)).filter_map(|it| it.role);
    Ok(Some(roles.collect::<Vec<_>>()).filter(|roles| !roles.is_empty()))
}

/// Limits the ranges to what a client with these roles can do.
fn effective(ranges: Vec<Permission>, name: &str, roles: &[String]) -> Vec<Permission> {
    let cannot_write = |role: &String| role.parse().is_ok_and(|role: Role| !role.can_write());
    let is_read_only = !roles.is_empty() && roles.iter().all(cannot_write);
    if !is_read_only || !ranges.iter().any(|it| it.writes) {
        return ranges;
    }
    eprint_line(format_args!(
        "warning: {name} has the {} role, so its write access applies only to a certificate \
         with another role",
        roles[0]
    ));
    Permission::read_only(ranges)
}

/// Changes a client's ranges, waits until all reachable members enforce them, and returns them.
pub(super) async fn change(
    client: &Client,
    name: &str,
    change: AccessChange,
) -> Result<Option<Vec<Permission>>> {
    let request = |change| CertificateRequest::Access { name: name.to_owned(), change };
    let ranges = client.query_leader(request(Some(change))).await?;
    let members = client.members();
    let limit = MEMBER_TIMEOUT + 2 * client.rtt();
    let replies = client.query_members::<Json>(&members, &request(None), limit).await;
    for (member, _) in members.iter().zip(replies).filter(|(_, reply)| reply.is_err()) {
        eprint_line(format_args!(
            "warning: {} has not confirmed the change, and serves local reads and watches with \
             the old permissions until it catches up",
            terminal_text(member.name.as_bytes())
        ));
    }
    Ok(ranges)
}

/// Reports a withdrawal that a restore has carried forward from its own cluster or from
/// `successors`.
pub(crate) fn print_withdrawal(withdrawal: &Withdrawal, successors: &[String]) {
    let text = match withdrawal {
        Withdrawal::Certificates(name) => format!("earlier certificates of {name} are revoked"),
        Withdrawal::Authority(id) => format!("CA {id} is dropped"),
        Withdrawal::Authentication => "etcd authentication is enabled".to_owned(),
        Withdrawal::User(name) => format!("the etcd user {name:?} is deleted"),
        Withdrawal::Password(name) => {
            let source = match successors {
                [] => "the last state of the backup's cluster",
                [only] => only,
                _ => "the successor that was restored last",
            };
            format!("the etcd user {name:?} has the password that it has in {source}")
        }
        Withdrawal::Ranges(name, ranges) => {
            format!("{} is limited to {}", terminal_text(name.as_bytes()), describe(Some(ranges)))
        }
    };
    eprint_line(format_args!("Carried forward: {text}"));
}

/// How long to wait for each member to apply a change.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
