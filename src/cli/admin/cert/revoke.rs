//! `quicraft cert revoke`: revokes the certificates with a name, and reports the effect.
//!
//! The cluster does not know a certificate that was issued offline and never used. A name is
//! *known* if a member has seen it in a connection or a join token, or if the local certificate
//! directory contains it. An unknown name is revoked too, but with a warning, and the command then
//! fails if it is probably a misspelling of a known name.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;

use super::{certificates_in, read};
use crate::cli::admin::client::{describe, known_clients, ranges_of};
use crate::cli::console::{ClientFlags, Failure, Result, counted, eprint_line};
use crate::client::Client;
use crate::proto::certificate_use::{CertificateIssuer, CertificateRecord};
use crate::proto::certificates::{CertificateRequest, KnownOwners, TokenInfo};
use crate::proto::level::SIGNER_KEYS;
use crate::proto::users::CertificateOwner;
use crate::text::sanitize_fragment;

/// Arguments of `quicraft cert revoke`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RevokeArgs {
    /// Name of the client
    #[arg(id = "revoked", value_name = "NAME")]
    name: String,
    /// NAME is a node; if it is a member, run `quicraft member remove` first
    #[arg(long)]
    node: bool,
    /// NAME is a client, even if a node has the same name or another client has a similar one
    #[arg(long = "client", id = "is_client", conflicts_with = "node")]
    is_client: bool,
    #[command(flatten)]
    cluster: ClientFlags,
}

/// What the members and the local files show about the certificates in use.
#[derive(Default)]
struct Evidence {
    members: Vec<String>,
    owners: BTreeSet<CertificateOwner>,
    tokens: Vec<TokenInfo>,
    /// The members that did not respond.
    silent: Vec<String>,
}

pub(super) fn run(args: &RevokeArgs) -> Result {
    let name = &args.name;
    let owner = CertificateOwner { is_node: args.node, name: name.clone() };
    args.cluster.require_ca()?;
    args.cluster.with_client(false, async |client, output| {
        let evidence = Evidence::collect(client, &args.cluster).await?;
        let is_known = evidence.owners.contains(&owner);
        if !is_known && !args.is_client {
            if args.node {
                evidence.check_not_a_client(name)?;
            } else {
                evidence.check_not_a_node(name)?;
            }
            check_not_external(client, name).await?;
        }
        // The ranges are only reported, so a failed lookup must not prevent the revocation.
        let ranges = async || ranges_of(client, name).await.unwrap_or_default();
        let before = ranges().await;
        let may_have_key = args.node && keeps_signer_key(client, name).await;
        client.revoke(CertificateRequest::Revoke { owner: owner.clone() }).await?;
        if before.is_some() && ranges().await != before {
            eprint_line(format_args!(
                "Also withdrew its prefixes: {}",
                describe(before.as_deref())
            ));
        }
        let kind = if args.node { "node" } else { "client" };
        let text = || match is_known {
            true => format!("revoked all existing certificates of {name}"),
            false => format!(
                "no {kind} named {name} is known; any certificates with that name are revoked"
            ),
        };
        output.line(text, || json!({"name": name, "known": is_known}))?;
        evidence.notes(&owner).iter().for_each(eprint_line);
        if args.node {
            signer_key_warning(client, name, may_have_key).await.iter().for_each(eprint_line);
        }
        match evidence.similar_to(&owner).filter(|_| !is_known && !args.is_client && !args.node) {
            Some(known) if is_typo(name, &known) => Err(Failure::refused(format!(
                "{name} looks like a misspelling of {known}, which still has access. If {name} is \
                 correct, nothing more is needed; --client skips this check"
            ))),
            _ => Ok(()),
        }
    })
}

/// Whether a removed node may still have the intermediate CA's key. Waits for a node that has just
/// been removed, because after its revocation it can no longer learn that it must delete the key.
async fn keeps_signer_key(client: &Client, name: &str) -> bool {
    let deadline = Instant::now() + DELETION_TIMEOUT;
    loop {
        // A failed query must not prevent the revocation.
        let Ok(report) = client.local_report().await else { return false };
        let is_holder = report.removed_key_holders.iter().any(|it| it == name);
        if !is_holder || Instant::now() >= deadline {
            return is_holder;
        }
        tokio::time::sleep(DELETION_POLL).await;
    }
}

/// The advice after the revocation of a node that may still have the intermediate CA's key.
/// `is_holder` is the result of [`keeps_signer_key`].
async fn signer_key_warning(client: &Client, name: &str, is_holder: bool) -> Option<String> {
    let report = client.local_report().await.unwrap_or_default();
    let recorded = report.revoked_key_holders.iter().filter(|it| it.name == name);
    let rotate = "Rotate the CA with `quicraft ca add`, `quicraft ca use --now` and `quicraft ca \
                  drop --now`";
    let advice = match recorded.map(|it| it.is_ca_replaced).min() {
        None if !is_holder => return None,
        Some(true) => "Complete the CA rotation with `quicraft ca drop --now`".to_owned(),
        None if report.status.level < SIGNER_KEYS => rotate.to_owned(),
        None | Some(false) => format!("{rotate}; `quicraft status --check` fails until `ca use`"),
    };
    Some(format!(
        "warning: {name} may still have the intermediate CA's key, which can issue admin \
         certificates. {advice}."
    ))
}

/// Fails if `name` is a client of an external CA, whose certificate the cluster cannot revoke.
async fn check_not_external(client: &Client, name: &str) -> Result {
    let is_external = |it: &CertificateRecord| {
        it.issuer == CertificateIssuer::External && [it.client(), &it.name].contains(&name)
    };
    let mut known = known_clients(client).await?.into_iter().flat_map(|it| it.certificates);
    if known.any(|(_, record)| is_external(&record)) {
        return Err(Failure::refused(format!(
            "nothing was revoked, because an external CA issued the certificate of {name}: list \
             it in etcd_crl (etcd's --client-crl-file)"
        )));
    }
    Ok(())
}

impl Evidence {
    async fn collect(client: &Client, flags: &ClientFlags) -> Result<Evidence> {
        let mut evidence = Evidence::default();
        let files = certificates_in(&flags.certs).unwrap_or_default();
        let local = files.iter().filter_map(|file| read(file).ok()).flatten();
        evidence.owners.extend(local.filter_map(|certificate| certificate.owner()));
        let members = client.current_members().await?;
        let request = CertificateRequest::ListOwners;
        let responses = client.query_members::<KnownOwners>(&members, &request, TIMEOUT).await;
        for (member, response) in members.into_iter().zip(responses) {
            match response {
                Ok(KnownOwners { owners, mut tokens }) => {
                    evidence.owners.extend(owners);
                    tokens.retain(|token| evidence.tokens.iter().all(|it| it.id != token.id));
                    evidence.tokens.extend(tokens);
                }
                Err(_) => evidence.silent.push(member.name.clone()),
            }
            evidence.members.push(member.name);
        }
        Ok(evidence)
    }

    /// Fails if `name` is a client's, because revoking a node of that name does not affect it.
    fn check_not_a_client(&self, name: &str) -> Result {
        if self.owners.contains(&CertificateOwner { is_node: false, name: name.to_owned() }) {
            return Err(Failure::refused(format!(
                "nothing was revoked, because {name} is a client: use `quicraft cert revoke \
                 {name}` to revoke its access"
            )));
        }
        Ok(())
    }

    /// Fails if `name` is a node's, because revoking a client of that name does not affect it.
    fn check_not_a_node(&self, name: &str) -> Result {
        let node = CertificateOwner { is_node: true, name: name.to_owned() };
        let revoke = format!("`quicraft cert revoke {name} --node`");
        let (kind, command) = if self.members.contains(&node.name) {
            ("a member", format!("`quicraft member remove {name}` and then {revoke}"))
        } else if self.owners.contains(&node) {
            ("a node", revoke)
        } else {
            return Ok(());
        };
        Err(Failure::refused(format!(
            "nothing was revoked, because {name} is {kind}: use {command} to revoke its access. \
             To revoke a client with the same name, add --client"
        )))
    }

    /// Describes what the revocation of `owner` did and did not achieve.
    fn notes(&self, owner: &CertificateOwner) -> Vec<String> {
        let name = &owner.name;
        let mut notes = Vec::new();
        if !self.owners.contains(owner) {
            let similar = self.similar_to(owner).map(|it| format!(" Did you mean {it}?"));
            notes.push(format!(
                "warning: {name} has not connected since the nodes started, and has no join token \
                 and no local certificate file. Unless a certificate with exactly this name \
                 exists, nobody has lost access.{}",
                similar.unwrap_or_default()
            ));
        }
        if !owner.is_node && self.members.contains(name) {
            notes.push(format!(
                "The member {name} is not affected. To revoke its access, run `quicraft member \
                 remove {name}`."
            ));
        }
        let created = self.tokens.iter().filter(|token| token.creator.as_ref() == Some(owner));
        let (used, unused): (Vec<_>, Vec<_>) = created.partition(|token| token.used_by.is_some());
        if !unused.is_empty() {
            let tokens = counted(unused.len() as u64, "unused join token");
            notes.push(format!("Also revoked {tokens} that {name} created."));
        }
        notes.extend(used.iter().map(|token| {
            let joiner = sanitize_fragment(token.used_by.as_deref().unwrap_or_default());
            let access = match token.role {
                Some(_) => "keeps its access",
                None => {
                    "received the intermediate CA's key, which can issue any certificate. Unless \
                     you trust that machine, rotate the CA, starting with `quicraft ca add`"
                }
            };
            format!("warning: {joiner} enrolled with a token from {name}, and {access}.")
        }));
        if !self.silent.is_empty() {
            notes.push(format!(
                "warning: no response from {}. A member serves local reads to {name} until it has \
                 received the revocation.",
                self.silent.join(", ")
            ));
        }
        notes
    }

    /// The known name of the same kind that differs least from the owner's, if any is similar.
    fn similar_to(&self, owner: &CertificateOwner) -> Option<String> {
        let same_kind = self.owners.iter().filter(|it| it.is_node == owner.is_node);
        let distances = same_kind.map(|it| (strsim::osa_distance(&it.name, &owner.name), &it.name));
        let (_, name) = distances.filter(|(distance, _)| *distance <= 2).min()?;
        Some(sanitize_fragment(name))
    }
}

/// Whether two names differ by one typing error, and are not part of a series such as `app1` and
/// `app2`, or `app-a` and `app-b`.
fn is_typo(name: &str, known: &str) -> bool {
    let series = |name: &str| {
        let name = name.replace(|it: char| it.is_ascii_digit(), "");
        name.rsplit_once('-')
            .filter(|(_, last)| last.len() <= 1)
            .map_or(&*name, |it| it.0)
            .to_owned()
    };
    strsim::osa_distance(name, known) == 1 && series(name) != series(known)
}

/// How long the revocation waits for a member's list of known names.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long the revocation waits for a removed node to delete the intermediate CA's key.
const DELETION_TIMEOUT: Duration = Duration::from_secs(5);
const DELETION_POLL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::is_typo;

    #[test]
    fn a_name_in_a_series_is_not_a_typo() {
        for (name, known) in [("alcie", "alice"), ("biling", "billing"), ("db-bakup", "db-backup")]
        {
            assert!(is_typo(name, known), "{name}");
        }
        for (name, known) in [("app2", "app1"), ("app2", "app"), ("web-a", "web-b"), ("api", "web")]
        {
            assert!(!is_typo(name, known), "{name}");
        }
    }
}
