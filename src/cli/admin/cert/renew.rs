//! `quicraft cert renew`: renews certificates once, or one certificate whenever it is due.
//!
//! The cluster renews a client certificate that it has issued. Any other certificate is signed with
//! the CA key in the certificate directory.
//!
//! # Invariants
//!
//! - The private key is unchanged unless `--new-key` is given, and each file is replaced
//!   atomically, so a concurrent reader always finds a matching certificate and key.
//! - A revocation also covers the renewed certificate, even if the cluster was unreachable. Only
//!   `--new-key` for a single certificate or for a member admits its owner again.
//! - With `--watch`, the reload command follows every change of the files, even one by another
//!   process, and a slow or failing reload command never delays a renewal.

use std::cell::LazyCell;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::reload::ReloadCommand;
use super::revocations::ClusterRevocations;
use super::{YEAR_DAYS, certificates_in, read, short_validity_warning};
use crate::cli::console::{ClientFlags, Failure, Output, Result, Signals, eprint_line, runtime};
use crate::client::{self, Client};
use crate::config::count;
use crate::pki::{
    self, AUTHORITY_DAYS, Authority, CA_CERT_FILE, CA_KEY_FILE, Credentials, IssueParams, Problem,
    Stamp,
};
use crate::proto::certificates::{Authorities, AuthorityStep, CertificateRequest};
use crate::proto::client::Denial;
use crate::text::{counted, sanitize_line};

/// Arguments of `quicraft cert renew`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RenewArgs {
    /// Name of the node or client [default: as for --name]
    name: Option<String>,
    /// Renew every manually issued certificate in the --certs directory; needs the CA key
    #[arg(long, conflicts_with_all = ["name", "watch"])]
    all: bool,
    /// Keep running, and renew the certificate whenever it is due
    #[arg(long)]
    watch: bool,
    /// Days until the new certificate expires; needs the CA key [default: until the CA expires;
    /// --all keeps a lifetime that --days has set]
    #[arg(long, value_parser = count(1, AUTHORITY_DAYS))]
    days: Option<u32>,
    /// Also generate a new private key; needs the CA key. Once a node runs with it, the node's
    /// earlier certificates are revoked
    #[arg(long, conflicts_with = "watch")]
    new_key: bool,
    /// Command to run after each renewal, without a shell; it is retried if it fails
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    cluster: ClientFlags,
}

pub(super) fn run(args: &RenewArgs) -> Result {
    args.cluster.require_ca()?;
    let renewals =
        if args.all { Renewal::all(args)? } else { vec![Renewal::new(args)?.after_revocation()?] };
    let mut reload = ReloadCommand::new(&args.command);
    runtime()?.block_on(async {
        let mut signals = Signals::new()?;
        let work = async {
            if args.watch {
                let changed = Notify::new();
                return tokio::select! {
                    failure = renewals[0].watch(&changed) => Err(failure),
                    never = reload.follow(&changed) => match never {},
                };
            }
            let mut printed = Ok(());
            for renewal in &renewals {
                renewal.renew().await?;
                printed = printed.and_then(|()| renewal.print());
            }
            renewals[0].print_advice();
            renewals.iter().filter_map(Renewal::lifetime_warning).for_each(eprint_line);
            reload.run_with_retries().await.and(printed)
        };
        let done = tokio::select! {
            done = Box::pin(work) => done,
            () = signals.next() => if args.watch { Ok(()) } else { Err(Failure::interrupted()) },
        };
        reload.stop().await;
        done
    })
}

/// The certificate to renew, and who signs it.
struct Renewal<'a> {
    args: &'a RenewArgs,
    name: String,
    is_by_cluster: bool,
    /// The lifetime of a certificate that is signed with the CA key; `None` until the CA expires.
    days: Option<u32>,
    /// The parameters of a certificate that admits its owner again, if they are known in advance.
    readmission: Option<IssueParams>,
}

impl Renewal<'_> {
    fn new(args: &RenewArgs) -> Result<Renewal<'_>> {
        let dir = &args.cluster.certs;
        let name = args.name.clone().map_or_else(|| args.cluster.name(), Ok)?;
        pki::check_name(&name).map_err(pki::Error::from)?;
        let days = args.days;
        let mut renewal = Renewal { args, name, is_by_cluster: false, days, readmission: None };
        let has_ca_key = pki::has_signer(dir) || dir.join(CA_KEY_FILE).exists();
        if has_ca_key && args.name.is_some() && !args.watch {
            return Ok(renewal);
        }
        let name = &renewal.name;
        let certificate = read(&renewal.path())?.swap_remove(0);
        let is_node = certificate.owner().is_some_and(|owner| owner.is_node);
        let is_automatic = certificate.is_auto_renewed();
        if is_automatic && is_node {
            return Err(Failure::usage(format!(
                "{name} is a node, which renews its own certificate: specify the name of a client"
            )));
        }
        if !is_automatic && !has_ca_key {
            return Err(Failure::usage(format!(
                "the certificate of {name} was issued manually, and {}/ca.key does not exist: run \
                 `quicraft cert renew {name}` on the machine that has the CA's private key",
                dir.display()
            )));
        }
        if is_automatic && (args.new_key || days.is_some()) {
            return Err(Failure::usage(format!(
                "--days and --new-key do not apply: the cluster renews the certificate of {name} \
                 for the same key, and certificate_life sets its lifetime"
            )));
        }
        renewal.is_by_cluster = is_automatic;
        Ok(renewal)
    }

    /// Dates a new key after the revocation of its owner's earlier keys.
    fn after_revocation(mut self) -> Result<Self> {
        let RenewArgs { new_key, cluster, .. } = self.args;
        // The renewal reports an unusable certificate.
        if *new_key && let Some(owner) = read(&self.path()).ok().and_then(|chain| chain[0].owner())
        {
            let fetch = |builder| {
                ClusterRevocations::fetch_if_reachable(builder, &cluster.certs, &cluster.endpoints)
            };
            // Without a client, nothing can be fetched.
            let revocations = cluster.builder().map(fetch).unwrap_or_default();
            self.readmission =
                Some(revocations.date_after(&owner, IssueParams::manual(self.days)?));
        }
        Ok(self)
    }

    /// The certificates that the directory's CA has issued manually; at least one. Revoked ones are
    /// omitted, except those of members that get a new key.
    fn all(args: &RenewArgs) -> Result<Vec<Renewal<'_>>> {
        let dir = &args.cluster.certs;
        let files = certificates_in(dir)?;
        let authority = Authority::load(dir)?;
        // `ca.crt` may also hold the certificates of an external CA, which cannot be parsed.
        let authorities = read(&dir.join(CA_CERT_FILE)).unwrap_or_default();
        let revocations = LazyCell::new(|| fetch_revocations(&args.cluster));
        let mut all = Vec::new();
        for file in files {
            let certificate = match read(&file) {
                // The directory may also hold the files of an external CA.
                Err(pki::Error::Certificate { problem: Problem::Uris(_), .. }) => continue,
                certificates => certificates?.swap_remove(0),
            };
            let Ok(identity) = certificate.identity() else { continue };
            let name = identity.name().to_owned();
            let days = args.days.or(certificate.chosen_days(&authorities));
            let mut renewal = Renewal { args, name, is_by_cluster: false, days, readmission: None };
            let shown = file.display();
            if identity.cluster != authority.cluster() || renewal.path() != file {
                eprint_line(format_args!("warning: skipping {shown}: it is {identity}"));
                continue;
            }
            if certificate.is_auto_renewed() {
                continue;
            }

            if authority.is_listed(&certificate)? {
                eprint_line(format_args!("skipping {shown}: crl.pem revokes it"));
                continue;
            }

            let owner = identity.owner();
            let revocation = revocations.of(&owner);
            if !revocation.is_some_and(|it| it.covers(certificate.earliest_issue_ms())) {
                all.push(renewal);
            } else if !revocations.is_member(&owner) {
                eprint_line(format_args!("skipping {shown}: it is revoked"));
            } else if args.new_key {
                let terms = IssueParams::manual(days)?;
                renewal.readmission = Some(revocations.date_after(&owner, terms));
                all.push(renewal);
            } else {
                eprint_line(format_args!(
                    "skipping {shown}: it is revoked, because {} has had a newer key. To issue \
                     another key, add --new-key",
                    owner.name
                ));
            }
        }
        if all.is_empty() {
            return Err(Failure::usage(format!(
                "{} has no manually issued certificates: specify their directory with --certs. \
                 Certificates from join tokens are renewed automatically",
                dir.display()
            )));
        }
        Ok(all)
    }

    fn path(&self) -> PathBuf {
        self.args.cluster.certs.join(format!("{}.crt", self.name))
    }

    fn load(&self) -> Result<Credentials, pki::Error> {
        Credentials::load(&self.args.cluster.certs, &self.name)
    }

    async fn renew(&self) -> Result {
        if !self.is_by_cluster {
            return self.sign();
        }
        let own = self.load()?;
        let client = self.args.cluster.connect_with(own.clone()).await?;
        let renewed = self.request(&client, &own).await;
        client.close().await;
        renewed
    }

    /// Renews the certificate with the CA key in the certificate directory.
    fn sign(&self) -> Result {
        let authority = Authority::load(&self.args.cluster.certs)?;
        let terms = self.readmission.map_or_else(|| IssueParams::manual(self.days), Ok)?;
        if self.args.new_key && self.readmission.is_none() {
            authority.replace_key(&self.name, terms)?;
        } else {
            authority.renew_with(&self.name, terms, self.args.new_key)?;
        }
        Ok(())
    }

    async fn request(&self, client: &Client, own: &Credentials) -> Result {
        let manual = || Failure::usage("the certificate was replaced by a manually issued one");
        let public_key = own.renewable_key().ok_or_else(manual)?;
        let [authorities, certificate] = client.new_certificate(public_key).await?;
        Ok(pki::replace(&self.args.cluster.certs, &self.name, &authorities, &certificate)?)
    }

    /// Prints the result of a single renewal.
    fn print(&self) -> Result {
        let shown = self.path().display().to_string();
        let output = Output::stdout(self.args.cluster.output);
        output.line(|| shown.clone(), || json!({"path": shown})).map_err(Failure::after_change)
    }

    fn print_advice(&self) {
        if self.is_by_cluster {
            return;
        }
        let (each, name) = if self.args.all { ("each ", "NAME") } else { ("", &*self.name) };
        let key = if self.args.new_key { format!(" and {name}.key") } else { String::new() };
        eprint_line(format_args!(
            "Copy {each}{name}.crt{key} to the machine that uses the old certificate. A running \
             node reloads it within seconds, or immediately on SIGHUP."
        ));
        if !self.args.all && !self.args.new_key {
            eprint_line(format_args!(
                "If {name} was revoked, it stays revoked: use --new-key to admit it again."
            ));
        }
    }

    /// A warning if the new certificate expires earlier than the user may expect.
    fn lifetime_warning(&self) -> Option<String> {
        let Renewal { args, name, days, .. } = self;
        if self.is_by_cluster {
            return None;
        }
        if let (None, Some(days @ ..YEAR_DAYS)) = (args.days, days) {
            return Some(format!(
                "{name}.crt keeps its lifetime of {}. To make it last as long as the CA, run \
                 `quicraft cert renew {name}`.",
                counted(u64::from(*days), "day")
            ));
        }
        short_validity_warning(&self.path(), *days)
    }

    /// Keeps the certificate fresh, and notifies `changed` when the files change. Returns only if
    /// the certificate can no longer be renewed.
    async fn watch(&self, changed: &Notify) -> Failure {
        let stamp = || Stamp::of(&self.args.cluster.certs, &self.name);
        let mut loaded = stamp();
        let mut own = match self.load() {
            Ok(own) => own,
            Err(error) => return error.into(),
        };
        self.announce(&own);
        let mut next_check = Instant::now();
        let mut was_due = false;
        let mut last_error = None;
        loop {
            let certificate = own.certificate();
            let is_due = certificate.renewal_in().is_zero();
            if Instant::now() >= next_check || is_due && !was_due {
                was_due = is_due;
                let interval = certificate.renewal_retry_delay();
                let error = match self.check(&own).await {
                    Err(failure) if is_permanent(&failure) => return failure,
                    checked => checked.err().map(|failure| sanitize_line(&failure.to_string())),
                };
                if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                    eprint_line(format_args!("warning: {error}; retrying"));
                }
                next_check = Instant::now()
                    + match error {
                        Some(_) => interval.min(RETRY_DELAY_MAX),
                        None => interval.max(CHECK_INTERVAL_MIN),
                    };
                last_error = error;
            }
            let current = stamp();
            if current != loaded || is_due {
                loaded = current;
                match self.load() {
                    Ok(new) if !new.same_as(&own) => {
                        own = new;
                        self.announce(&own);
                        changed.notify_one();
                    }
                    Err(error @ pki::Error::Expired { .. }) => return error.into(),
                    // Another process may be replacing the files. If they stay unusable, the next
                    // renewal repairs them or reports the problem.
                    Ok(_) | Err(_) => {}
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn announce(&self, own: &Credentials) {
        let [until, next] = [own.not_after(), own.certificate().renewal_at()]
            .map(humantime::format_rfc3339_seconds);
        let path = self.path();
        eprint_line(format_args!(
            "{} is valid until {until}; the next renewal is at {next}",
            path.display()
        ));
    }

    /// Renews the certificate if it is due, or if the cluster's CAs have changed. Connecting also
    /// detects a revocation, and keeps the endpoints in `client.toml` up to date.
    async fn check(&self, own: &Credentials) -> Result {
        let is_due = own.certificate().renewal_in().is_zero();
        if !self.is_by_cluster {
            return if is_due { self.sign() } else { Ok(()) };
        }
        let client = self.args.cluster.connect_with(own.clone()).await?;
        let checked = async {
            if is_due || self.has_other_authorities(&client, own).await? {
                self.request(&client, own).await?;
            }
            Ok(())
        };
        let checked = checked.await;
        client.close().await;
        checked
    }

    async fn has_other_authorities(&self, client: &Client, own: &Credentials) -> Result<bool> {
        let request = CertificateRequest::Authority(AuthorityStep::Status);
        let theirs: Authorities = client.query_leader(request).await?;
        let ours = pki::trusted(own);
        Ok(ours.iter().any(|it| it.is_own && it.id != theirs.own)
            || !ours.iter().map(|it| &it.id).eq(theirs.trusted.iter().map(|it| &it.id)))
    }
}

/// The cluster's revocations. A failure only causes a warning, because the CA may be kept offline,
/// and expired certificates cannot connect.
fn fetch_revocations(cluster: &ClientFlags) -> ClusterRevocations {
    let fetch = |builder| ClusterRevocations::fetch(builder, cluster.timeout);
    cluster.builder().ok().and_then(fetch).unwrap_or_else(|| {
        eprint_line(
            "warning: cannot read the cluster's revocations. Revoked certificates are renewed \
             too, but stay revoked",
        );
        ClusterRevocations::default()
    })
}

/// Whether retrying is futile. Any other rejection may be the fault of a single node.
fn is_permanent(failure: &Failure) -> bool {
    match failure {
        Failure::Connect(it) => {
            it.is_revoked() || matches!(it.error, client::Error::Endpoint { .. })
        }
        Failure::Client(error) => error.denial() == Some(Denial::Revoked),
        _ => false,
    }
}

/// How often the files and the clock are checked. The machine may be suspended in between.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The cluster is contacted every 1/30 of the lifetime, at most hourly, but not more often than
/// this unless a renewal is due.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
