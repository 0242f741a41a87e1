//! `quicraft ca`: rotates the cluster's CA while the cluster stays available.
//!
//! The new CA's private key stays in the operator's certificate directory. Each node first receives
//! the new CA certificate (`add`), then an intermediate CA signed by it (`use`), and finally stops
//! trusting the old CA (`drop`).
//!
//! A step starts only after all members have completed the previous one and clients have had time
//! to renew their certificates. Every step is idempotent.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use clap::{Args, Subcommand};
use serde_json::json;

use crate::cli::console::{
    ClientFlags, Column, Failure, Output, Result, eprint_line, print_line, table, terminal_width,
};
use crate::client::Client;
use crate::pki::{self, Credentials};
use crate::proto::certificates::{Authorities, AuthorityStep, TrustedAuthority};

/// Subcommands of `quicraft ca`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// Step 1: create a new CA and make all nodes trust it alongside the current one
    ///
    /// The new CA's private key is stored in the certificate directory as next.ca.key.
    Add,
    /// Step 2: issue all certificates from the new CA
    Use(StepArgs),
    /// Step 3: stop trusting the old CA
    Drop(StepArgs),
    /// Show the CAs that each node trusts, and the revoked certificates
    Status,
}

/// Arguments of `quicraft ca use` and `quicraft ca drop`.
#[derive(Clone, Debug, Args)]
pub(crate) struct StepArgs {
    /// Do not wait one certificate lifetime after the previous step. Warning: clients that have not
    /// renewed their certificates since then lose access until they get new ones
    #[arg(long)]
    now: bool,
}

pub(crate) fn run(command: &CaCommand, flags: &ClientFlags) -> Result {
    flags.with_client(false, async |client, output| {
        let members = members(client).await?;
        let certs = &*flags.certs;
        let name = &*flags.name()?;
        if matches!(command, CaCommand::Add | CaCommand::Drop(_)) && pki::has_next(certs) {
            let (next, _) = pki::next_authority(certs)?;
            if members.iter().all(|(_, state)| state.own == next) {
                // Finish an interrupted `ca use` by renaming next.ca.key to ca.key.
                pki::promote_next(certs)?;
            }
        }
        let rotation = Rotation { client, members, certs, name };
        let done = match command {
            CaCommand::Status => return status(&rotation.members, output),
            CaCommand::Add => rotation.add().await?,
            CaCommand::Use(args) => rotation.use_next(args.now).await?,
            CaCommand::Drop(args) => rotation.drop_old(args.now).await?,
        };
        output.line(|| done.clone(), || json!({"done": done}))
    })
}

/// The state needed to run one step of a CA rotation.
struct Rotation<'a> {
    client: &'a Client,
    members: Members,
    /// The operator's certificate directory.
    certs: &'a Path,
    name: &'a str,
}

/// Each member's name, with the CAs that it trusts and the CA that issued its certificate.
type Members = Vec<(String, Authorities)>;

async fn members(client: &Client) -> Result<Members> {
    let mut found = Vec::new();
    for member in client.current_members().await? {
        let state = client.rotate_ca(member.id, AuthorityStep::Status).await;
        found.push((member.name, state?));
    }
    Ok(found)
}

/// Sends a rotation step to every member, and waits until `is_done` holds for all of them.
async fn apply_step(
    client: &Client,
    step: &AuthorityStep,
    is_done: impl Fn(&Authorities) -> bool,
) -> Result {
    for member in client.current_members().await? {
        client.rotate_ca(member.id, step.clone()).await?;
    }
    let deadline = Instant::now() + RELOAD_TIMEOUT;
    loop {
        let members = members(client).await?;
        let Some((name, _)) = members.iter().find(|(_, state)| !is_done(state)) else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            let text = format!(
                "{name} has not loaded its new certificates yet: run the same command again"
            );
            return Err(Failure::refused(text));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Rotation<'_> {
    async fn add(&self) -> Result<String> {
        let Rotation { client, certs, .. } = *self;
        let (id, certificate) = pki::next_authority(certs)?;
        let step = AuthorityStep::Trust { certificate: certificate.clone() };
        apply_step(client, &step, |state| find(state, &id).is_some()).await?;
        pki::trust(certs, &certificate)?;
        eprint_line(format_args!(
            "Clients that enrolled with a token receive the new CA when they renew their \
             certificates. Copy the updated {} to all other clients, including etcd clients. \
             Next: `quicraft ca use`.",
            certs.join("ca.crt").display()
        ));
        Ok(format!("all nodes now also trust CA {id}"))
    }

    async fn use_next(&self, skip_wait: bool) -> Result<String> {
        let Rotation { client, ref members, certs, .. } = *self;
        let (id, [certificate, key]) = pki::newest_signer(certs)?;
        let is_done = members.iter().all(|(_, state)| state.own == id);
        if is_done && !pki::has_next(certs) {
            return Err(Failure::refused(format!(
                "all nodes already use CA {id}: run `quicraft ca add` to create a new one"
            )));
        }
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
            if !is_done {
                check_renewal_period(next.made_s, state.life_s, skip_wait)?;
            }
        }
        // Skip switching the nodes to the new CA if an interrupted earlier run already did so.
        if !is_done {
            let step = AuthorityStep::Sign { certificate, key };
            apply_step(client, &step, |state| state.own == id).await?;
        }
        self.renew().await?;
        pki::promote_next(certs)?;
        eprint_line(
            "Each node now holds an intermediate CA key that can issue certificates: \
             certs/signer.ca.key. Next: `quicraft ca drop`, which invalidates all certificates \
             issued by the old CA.",
        );
        Ok(format!("CA {id} now issues all certificates"))
    }

    async fn drop_old(&self, skip_wait: bool) -> Result<String> {
        let Rotation { client, ref members, certs, name } = *self;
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
        if !old.is_empty() {
            for (_, state) in members {
                check_renewal_period(
                    state.signs_since_s.unwrap_or_default(),
                    state.life_s,
                    skip_wait,
                )?;
            }
            self.renew().await?;
            let credentials = Credentials::load(certs, name)?;
            let trusted = pki::trusted(certs, &credentials)?;
            if !trusted.iter().any(|authority| authority.is_own && authority.id == own) {
                return Err(Failure::refused(format!(
                    "the certificate of {name} was issued by the old CA, so you would lose \
                     access: run `quicraft cert renew {name}` on the machine that has ca.key"
                )));
            }
        }
        for id in old {
            let step = AuthorityStep::Drop { id: id.to_owned() };
            apply_step(client, &step, |state| find(state, id).is_none()).await?;
        }
        // Always remove old CAs from the local ca.crt: an interrupted run may have left them there.
        let credentials = Credentials::load(certs, name)?;
        for known in pki::trusted(certs, &credentials)? {
            if known.id != own {
                pki::distrust(certs, name, &known.id)?;
            }
        }
        Ok(format!("only CA {own} is trusted now"))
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

fn find<'a>(state: &'a Authorities, id: &str) -> Option<&'a TrustedAuthority> {
    state.trusted.iter().find(|authority| authority.id == id)
}

/// Fails unless one certificate lifetime has passed since the last step, so clients have renewed.
fn check_renewal_period(since_s: u64, life_s: u64, skip_wait: bool) -> Result {
    let from = SystemTime::UNIX_EPOCH + Duration::from_secs(since_s.saturating_add(life_s));
    if skip_wait || SystemTime::now() >= from {
        return Ok(());
    }
    Err(Failure::refused(format!(
        "some clients may not have renewed their certificates since the previous step: wait until \
         {}, or add --now to lock out those that have not",
        date(from)
    )))
}

fn date(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}

const COLUMNS: [Column; 4] = [("NODE", 0), ("TRUSTS", 0), ("ISSUED BY", 0), ("SIGNS SINCE", 1)];

fn status(members: &Members, output: &Output) -> Result {
    if output.is_json() {
        let each = members.iter().map(|(name, state)| json!({"name": name, "authorities": state}));
        return print_line(output.json(&json!({"nodes": each.collect::<Vec<_>>()})));
    }
    let rows: Vec<Vec<String>> = members
        .iter()
        .map(|(name, state)| {
            let trusted: Vec<&str> = state.trusted.iter().map(|it| &*it.id).collect();
            let since =
                state.signs_since_s.map(|it| SystemTime::UNIX_EPOCH + Duration::from_secs(it));
            let since = since.map_or_else(|| "-".to_owned(), date);
            vec![name.clone(), trusted.join(" "), state.own.clone(), since]
        })
        .collect();
    print_line(table(&COLUMNS, COLUMNS.len(), &rows, terminal_width()).trim_end())?;
    let revoked = members.first().map_or(&[][..], |(_, state)| &state.revoked);
    revoked.iter().try_for_each(|it| {
        let kind = if it.owner.is_node { "node" } else { "client" };
        let before = SystemTime::UNIX_EPOCH + Duration::from_millis(it.before_ms);
        print_line(format!("revoked: {kind} {}, issued before {}", it.owner.name, date(before)))
    })
}

/// How long to wait for the nodes to reload their certificates, which takes a few seconds.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
