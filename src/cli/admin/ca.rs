//! `quicraft ca`: rotates the cluster's CA while the cluster stays available.
//!
//! The new CA's private key stays in the operator's certificate directory. Each node first receives
//! the new CA certificate (`add`), then an intermediate CA signed by it (`use`), and finally stops
//! trusting the old CA (`drop`).
//!
//! A step starts only after all members have completed the previous one and clients have had time
//! to renew their certificates. Every step is idempotent.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};
use serde_json::json;

use super::cert::certificates_in;
use super::client::known_clients;
use super::snapshot::time_text;
use crate::cli::console::{
    ClientFlags, Column, Failure, Output, Result, eprint_line, print_line, table, terminal_text,
    terminal_width,
};
use crate::client::{self, Client};
use crate::pki::{self, CA_CERT_FILE, Credentials};
use crate::proto::certificates::{
    Authorities, AuthorityStep, CertificateRequest, TrustedAuthority,
};
use crate::proto::users::ALL_NODES;

/// Subcommands of `quicraft ca`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// Step 1: create a new CA and make all nodes trust it alongside the current one
    ///
    /// The new CA's private key is stored in the certificate directory as next.ca.key.
    Add,
    /// Step 2: issue all certificates from the new CA, and replace the nodes' private keys
    Use(StepArgs),
    /// Step 3: stop trusting the old CA
    Drop(StepArgs),
    /// Show the CAs that each node trusts, and the revoked certificates
    ///
    /// Members are listed as revoked even in a new cluster, because a node that runs with a new key
    /// revokes all earlier certificates with its name. Its current certificate stays valid.
    Status,
}

/// Arguments of `quicraft ca use` and `quicraft ca drop`.
#[derive(Clone, Debug, Args)]
pub(crate) struct StepArgs {
    /// Do not wait three months (or certificate_life) after the previous step. Warning: clients
    /// that have not renewed their certificates since then lose access until they get new ones
    #[arg(long)]
    now: bool,
}

pub(crate) fn run(command: &CaCommand, flags: &ClientFlags) -> Result {
    flags.require_ca()?;
    flags.with_client(false, async |client, output| {
        let limit = flags.timeout;
        if matches!(command, CaCommand::Status) {
            let survey = survey(client, limit).await;
            let is_rotating = |state: &Authorities| state.trusted.len() > 1;
            let at_risk = if survey.iter().any(|(_, state)| state.as_ref().is_ok_and(is_rotating)) {
                // Listing clients requires a quorum and the admin role.
                clients_at_risk(client, &flags.name()?).await.ok()
            } else {
                Some(Vec::new())
            };
            return status(&survey, at_risk.as_deref(), output);
        }
        let members = members(client, limit).await?;
        let certs = &*flags.certs;
        let name = &*flags.name()?;
        if matches!(command, CaCommand::Add | CaCommand::Drop(_)) && pki::has_next(certs) {
            let (next, _) = pki::next_authority(certs)?;
            if members.iter().all(|(_, state)| state.own == next) {
                // `ca use` was interrupted.
                adopt_next_ca(certs, &members)?;
            }
        }
        let rotation = Rotation { client, limit, members, certs, name };
        let done = match command {
            CaCommand::Status => unreachable!("`ca status` has returned above"),
            CaCommand::Add => rotation.add().await?,
            CaCommand::Use(args) => rotation.use_next(args.now).await?,
            CaCommand::Drop(args) => rotation.drop_old(args.now).await?,
        };
        output.line(|| done.clone(), || json!({"done": done}))
    })
}

/// Switches the operator's directory to the new CA, once all nodes use it.
fn adopt_next_ca(certs: &Path, members: &Members) -> Result {
    let files = certificates_in(certs)?;
    eprint_line(
        "Each node has replaced its private key. Stop any deployment tool from writing to the \
         nodes' certificate directories, because its copies are now revoked.",
    );
    let names: Vec<&str> = members.iter().map(|(name, _)| name.as_str()).collect();
    let removed = pki::remove_node_files(certs, &files, &names)?;
    if !removed.is_empty() {
        eprint_line(format_args!(
            "Removed the outdated certificates and keys of {} from {}.",
            removed.join(", "),
            certs.display()
        ));
    }
    Ok(pki::promote_next(certs)?)
}

/// Whether a member's intermediate CA predates its CA, as after files were put back.
fn has_outdated_signer(state: &Authorities) -> bool {
    let created = state.signs_since_s.zip(find(state, &state.own));
    created.is_some_and(|(signer_s, own)| signer_s < own.made_s)
}

/// The state needed to run one step of a CA rotation.
struct Rotation<'a> {
    client: &'a Client,
    /// How long to wait for a member's response.
    limit: Duration,
    members: Members,
    /// The operator's certificate directory.
    certs: &'a Path,
    name: &'a str,
}

/// Each member's name, with the CAs that it trusts and the CA that issued its certificate.
type Members = Vec<(String, Authorities)>;

/// Each member's name, with its CAs or the reason why it did not report them.
type Survey = Vec<(String, Result<Authorities, client::Error>)>;

async fn survey(client: &Client, limit: Duration) -> Survey {
    // Without a leader, use the last known members, so that those that are down can be named.
    let members = client.current_members().await.unwrap_or_else(|_| client.members());
    let request = CertificateRequest::Authority(AuthorityStep::Status);
    let states = client.query_members(&members, &request, limit).await;
    members.into_iter().map(|member| member.name).zip(states).collect()
}

/// Fails unless all members have responded.
fn check_complete(survey: &Survey) -> Result {
    let mut down = Vec::new();
    for (name, state) in survey {
        match state {
            Ok(_) => {}
            Err(client::Error::Timeout { .. } | client::Error::Unreachable { .. }) => {
                down.push(&**name);
            }
            // The member is running, so removing it would not help.
            Err(error) => return Err(Failure::refused(format!("{name}: {error}"))),
        }
    }
    if down.is_empty() {
        return Ok(());
    }
    let removals = down.iter().map(|name| format!("`quicraft member remove {name}`"));
    let removals = removals.collect::<Vec<_>>().join(" and ");
    let (is, it) = if down.len() == 1 { ("is", "it") } else { ("are", "them") };
    Err(Failure::unavailable(format!(
        "{} {is} not reachable, and each step of a CA rotation needs all members: start {it}, or \
         remove {it} permanently with {removals}, then run this command again",
        down.join(", ")
    )))
}

async fn members(client: &Client, limit: Duration) -> Result<Members> {
    let survey = survey(client, limit).await;
    check_complete(&survey)?;
    Ok(survey.into_iter().filter_map(|(name, state)| Some((name, state.ok()?))).collect())
}

impl Rotation<'_> {
    /// Sends a rotation step to every member, and waits until `is_done` holds for all of them.
    async fn apply_step(
        &self,
        step: &AuthorityStep,
        is_done: impl Fn(&Authorities) -> bool,
    ) -> Result {
        let Rotation { client, limit, .. } = *self;
        let current = client.current_members().await?;
        let request = CertificateRequest::Authority(step.clone());
        let states = client.query_members(&current, &request, limit).await;
        check_complete(&current.into_iter().map(|member| member.name).zip(states).collect())?;
        let deadline = Instant::now() + RELOAD_TIMEOUT;
        loop {
            let members = members(client, limit).await?;
            let Some((name, _)) = members.iter().find(|(_, state)| !is_done(state)) else {
                return Ok(());
            };
            if Instant::now() >= deadline {
                return Err(Failure::refused(format!(
                    "{name} has not loaded its new certificates yet: check its log, and run the \
                     same command again"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn add(&self) -> Result<String> {
        // The later steps order the CAs by their creation time, which nodes report in seconds.
        let trusted = self.members.iter().flat_map(|(_, state)| &state.trusted);
        let newest = trusted.map(|ca| UNIX_EPOCH + Duration::from_secs(ca.made_s)).max();
        if let Some(age) = newest.and_then(|created| created.elapsed().ok()) {
            tokio::time::sleep(Duration::from_secs(1).saturating_sub(age)).await;
        }
        let certs = self.certs;
        let (id, certificate) = pki::next_authority(certs)?;
        let step = AuthorityStep::Trust { certificate: certificate.clone() };
        self.apply_step(&step, |state| find(state, &id).is_some()).await?;
        pki::trust(certs, &certificate)?;
        eprint_line(format_args!(
            "Clients that enrolled with a token receive the new CA when they renew their \
             certificates (`quicraft cert renew`). Copy the updated {} to all other clients. \
             Next: `quicraft ca use`.",
            certs.join(CA_CERT_FILE).display()
        ));
        Ok(format!("all nodes now also trust CA {id}"))
    }

    async fn use_next(&self, skip_wait: bool) -> Result<String> {
        let Rotation { ref members, certs, .. } = *self;
        let (id, [certificate, key]) = pki::newest_signer(certs)?;
        let is_in_use = members.iter().all(|(_, state)| state.own == id);
        let is_done = is_in_use && !members.iter().any(|(_, state)| has_outdated_signer(state));
        let is_rotating = !is_in_use || pki::has_next(certs);
        if is_done && !is_rotating {
            return Err(Failure::refused(format!(
                "all nodes already use CA {id}: run `quicraft ca add` to create a new one"
            )));
        }
        let at_risk = clients_at_risk(self.client, self.name).await?;
        for (member, state) in members {
            let next = find(state, &id).ok_or_else(|| {
                Failure::refused(format!(
                    "{member} does not trust CA {id} yet: run `quicraft ca add` first"
                ))
            })?;
            if state.trusted.iter().any(|other| other.made_s > next.made_s) {
                return Err(Failure::refused(format!(
                    "{member} trusts a newer CA than {id}: run this command on the machine where \
                     the newest CA was created"
                )));
            }
            if !is_in_use {
                check_renewal_period(next.made_s, state.life_s, skip_wait, &at_risk)?;
            }
        }
        // Skip switching the nodes to the new CA if an interrupted earlier run already did so.
        if !is_done {
            if !at_risk.is_empty() {
                let names = at_risk.join(", ");
                eprint_line(format_args!(
                    "warning: locked out unless they have the new ca.crt: {names}"
                ));
            }
            let step = AuthorityStep::Sign { certificate, key };
            self.apply_step(&step, |state| state.own == id).await?;
        }
        self.renew().await?;
        adopt_next_ca(certs, members)?;
        if !is_rotating {
            return Ok(format!("all nodes now have an intermediate CA of CA {id}"));
        }
        eprint_line(
            "Each node now holds an intermediate CA key that can issue certificates: \
             certs/signer.ca.key. Store ca.crt and the new ca.key outside the cluster now, because \
             a restore needs them. Next: `quicraft ca drop`, which invalidates all certificates \
             issued by the old CA.",
        );
        Ok(format!("CA {id} now issues all certificates"))
    }

    async fn drop_old(&self, skip_wait: bool) -> Result<String> {
        let Rotation { ref members, certs, name, .. } = *self;
        let own = members.first().map_or("", |(_, state)| &state.own);
        let mut old: Vec<&str> = Vec::new();
        for (member, state) in members {
            let current = find(state, own).filter(|_| state.own == own).ok_or_else(|| {
                Failure::refused(format!(
                    "{member}'s certificate was issued by a different CA than the other nodes': \
                     run `quicraft ca use` first"
                ))
            })?;
            if state.trusted.iter().any(|other| other.made_s > current.made_s) {
                return Err(Failure::refused(
                    "the new CA is not in use yet: run `quicraft ca use` first",
                ));
            }
            let others = state.trusted.iter().map(|other| &*other.id).filter(|id| *id != own);
            old.extend(others);
        }
        old.sort_unstable();
        old.dedup();
        if old.is_empty() {
            eprint_line("warning: nothing was dropped, because no CA rotation is in progress");
        } else {
            self.check_lockouts(skip_wait).await?;
            self.renew().await?;
            let credentials = Credentials::load(certs, name)?;
            let trusted = pki::trusted(&credentials);
            if !trusted.iter().any(|authority| authority.is_own && authority.id == own) {
                return Err(Failure::refused(format!(
                    "the certificate of {name} was issued by the old CA, so you would lose \
                     access: run `quicraft cert renew {name}` on the machine that has ca.key"
                )));
            }
        }
        for id in old {
            let step = AuthorityStep::Drop { id: id.to_owned() };
            self.apply_step(&step, |state| find(state, id).is_none()).await?;
        }
        // Always remove old CAs from the local ca.crt: an interrupted run may have left them there.
        let credentials = Credentials::load(certs, name)?;
        for known in pki::trusted(&credentials) {
            if known.id != own {
                pki::distrust(certs, name, &known.id)?;
            }
        }
        Ok(format!("only CA {own} is trusted now"))
    }

    /// Fails if dropping the old CA may lock out clients, or only names them if `is_forced`.
    async fn check_lockouts(&self, is_forced: bool) -> Result {
        let at_risk = clients_at_risk(self.client, self.name).await?;
        for (_, state) in &self.members {
            let since_s = state.signs_since_s.unwrap_or_default();
            check_renewal_period(since_s, state.life_s, is_forced, &at_risk)?;
        }
        if at_risk.is_empty() {
            return Ok(());
        }
        let names = at_risk.join(", ");
        if !is_forced {
            return Err(Failure::refused(format!(
                "these clients still depend on the old CA: {names}. Renew or revoke their \
                 certificates, or add --now to lock them out"
            )));
        }
        eprint_line(format_args!("warning: locked out until they get new certificates: {names}"));
        Ok(())
    }

    /// Renews the certificate of the client that runs this command.
    async fn renew(&self) -> Result {
        let Rotation { client, certs, name, .. } = *self;
        let own = Credentials::load(certs, name)?;
        let Some(public_key) = own.renewable_key() else { return Ok(()) };
        let [authorities, certificate] = client.new_certificate(public_key).await?;
        Ok(pki::replace(certs, name, &authorities, &certificate)?)
    }
}

/// The clients that the next step would lock out. The step itself renews the client `own`.
async fn clients_at_risk(client: &Client, own: &str) -> Result<Vec<String>> {
    let clients = known_clients(client).await?;
    let first =
        clients.iter().filter(|it| it.blocks_rotation).filter_map(|it| it.certificates.first());
    Ok(first.map(|(_, it)| terminal_text(it.name.as_bytes())).filter(|it| it != own).collect())
}

fn find<'a>(state: &'a Authorities, id: &str) -> Option<&'a TrustedAuthority> {
    state.trusted.iter().find(|authority| authority.id == id)
}

/// Fails unless one renewal period has passed since the last step, so clients have renewed.
fn check_renewal_period(since_s: u64, life_s: u64, skip_wait: bool, at_risk: &[String]) -> Result {
    let from = SystemTime::UNIX_EPOCH + Duration::from_secs(since_s.saturating_add(life_s));
    if skip_wait || SystemTime::now() >= from {
        return Ok(());
    }
    let names = if at_risk.is_empty() { "none is known".to_owned() } else { at_risk.join(", ") };
    Err(Failure::refused(format!(
        "some clients may not have renewed their certificates since the previous step: wait until \
         {}, or add --now to lock out those that have not ({names})",
        humantime::format_rfc3339_seconds(from)
    )))
}

const COLUMNS: [Column; 4] = [("NODE", 0), ("TRUSTS", 0), ("ISSUED BY", 0), ("SIGNS SINCE", 1)];

/// Prints the state of the members that responded, and then fails if any did not.
fn status(survey: &Survey, at_risk: Option<&[String]>, output: &Output) -> Result {
    if output.is_json() {
        let each = survey.iter().map(|(name, state)| match state {
            Ok(state) => json!({"name": name, "authorities": state}),
            Err(error) => json!({"name": name, "authorities": null, "error": error.to_string()}),
        });
        let nodes: Vec<_> = each.collect();
        print_line(output.json(&json!({"nodes": nodes, "would_lock_out": at_risk})))?;
    } else {
        print_status(survey)?;
        match at_risk {
            Some([]) => {}
            Some(names) => {
                print_line(format!("the next step would lock out: {}", names.join(", ")))?
            }
            None => eprint_line("listing the affected clients needs a quorum and the admin role"),
        }
    }
    check_complete(survey)
}

fn print_status(survey: &Survey) -> Result {
    let rows: Vec<Vec<String>> = survey
        .iter()
        .map(|(name, state)| {
            let Ok(state) = state else { return vec![name.clone(), "unreachable".to_owned()] };
            let trusted: Vec<&str> = state.trusted.iter().map(|it| &*it.id).collect();
            let since =
                state.signs_since_s.map_or("-".to_owned(), |it| time_text(it.saturating_mul(1000)));
            vec![name.clone(), trusted.join(" "), state.own.clone(), since]
        })
        .collect();
    print_line(table(&COLUMNS, COLUMNS.len(), &rows, terminal_width()).trim_end())?;
    let first = survey.iter().find_map(|(_, state)| state.as_ref().ok());
    let revoked = first.map_or(&[][..], |state| &state.revoked);
    revoked.iter().filter(|it| it.before_ms > 0).try_for_each(|it| {
        let kind = if it.owner.is_node { "node" } else { "client" };
        let owner = match &*it.owner.name {
            ALL_NODES => "all other nodes".to_owned(),
            name => format!("{kind} {name}"),
        };
        let is_member = it.owner.is_node && survey.iter().any(|(name, _)| *name == it.owner.name);
        let note = if is_member { " (earlier keys of this member)" } else { "" };
        print_line(format!("revoked: {owner}, issued before {}{note}", time_text(it.before_ms)))
    })
}

/// How long to wait for the nodes to reload their certificates, which takes a few seconds.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
