//! `quicraft node --join --token`: exchanges a join token for this node's certificate.
//!
//! The token is redeemed last. Before that, the node verifies that its files do not belong to
//! another cluster, that its name and ports are available, and that it and the members can reach
//! each other. `node.toml` is written only after the token has been redeemed.

use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use super::directory::{check_working_directory, preview};
use super::error::{Error, Result};
use super::first_start::{
    TOKEN_SIGNER, certificate_hosts, check_host, first_config, host_name, placeholder_id,
    remember_signer, write_config,
};
use super::join::removal::give_up_signer_key;
use super::plan::Intent;
use super::retry::RETRY_INTERVAL;
use super::token_source::{TokenSource, check_token_kind};
use super::{listeners, native_peers};
use crate::client::directory::client_file;
use crate::config::{Config, ConfigArgs};
use crate::disk::OsDisk;
use crate::enrollment::{
    self, EnrollResponse, JoinPlan, Listeners, NodeReply, NodeRequest, NodeResponse, Request, Step,
    enroll_node,
};
use crate::pki::{self, JoinKind, JoinToken, NewKey, signer_certificate};
use crate::proto::address::host_of;
use crate::server::{Member, PathError, PathProbe, Settings};
use crate::{datadir, wal};

/// The command line of a node that joins with a token.
pub struct TokenJoin<'a> {
    pub flags: &'a ConfigArgs,
    pub host: Option<&'a str>,
    pub via: &'a str,
    pub token: TokenSource<'a>,
    pub rejoins: bool,
    /// Shows a warning to the operator. The node does not log yet.
    pub warn: fn(String),
}

/// An enrollment in progress.
struct Enrollment<'a> {
    via: &'a str,
    token: JoinToken,
    key: NewKey,
    request: NodeRequest,
    /// The node's settings, with a provisional name unless the operator chose one.
    settings: Settings,
    warn: fn(String),
}

/// Obtains this node's certificate with a join token and returns `true`, or returns `false` if the
/// node already has one and the command only restarts it.
pub async fn enroll(command: TokenJoin<'_>) -> Result<bool> {
    let TokenJoin { flags, host, via, token: source, rejoins, warn } = command;
    let (file, exists) = flags.file();
    let given = if exists { flags.load()? } else { flags.load_without_file()? };
    let Settings { certs, name, .. } = &given.settings;
    let is_enrolled = exists && certs.join(format!("{name}.crt")).exists();
    let token = match source.read() {
        // The operator may have blanked out the used token in a service, or deleted its file.
        Err(error) if is_enrolled => {
            if matches!(source, TokenSource::File(path) if path.exists()) {
                warn(format!("warning: {name} keeps its certificate, and ignores {error}"));
            }
            return check_host(flags, host).map(|()| false);
        }
        token => token?,
    };
    check_token_kind(&token, JoinKind::Node)?;
    let has_fixed_data = exists || given.is_given("data");
    if !is_enrolled {
        check_working_directory(&given)?;
        if has_fixed_data {
            preview(&given.settings.data, &intent(rejoins))?;
        }
    }
    let (host_given, host) = (host, own_host(&given.settings, is_enrolled, host, via)?);
    let render = |name: &str, it: &_| first_config(&given, name, &host, placeholder_id(name), it);
    let settings = if exists {
        given.settings.clone()
    } else {
        Config::parse(&file, &render(name, &Listeners::default())?)?.settings
    };
    let own = own_member(&settings);
    // A restart must write nothing, because the disk may be full or read-only.
    let key = NewKey::in_memory()?;
    let request = NodeRequest {
        request: Request {
            name: (exists || given.is_given("name")).then(|| name.clone()),
            host_name: host_name(),
            hosts: certificate_hosts(&host),
            ..Request::new(&token, key.public.clone())
        },
        rejoins,
        peer_address: own.peer_address,
        client_address: own.client_address,
        step: Step::Query,
    };
    let mut enrollment = Enrollment { via, token, key, request, settings, warn };
    if is_enrolled {
        let is_new = enrollment.is_new_token().await?;
        check_host(flags, host_given)?;
        if !is_new {
            return Ok(false);
        }
    }
    enrollment.use_key(NewKey::load_or_generate(certs)?);
    let checked = async {
        listeners::check_free(&given.settings, &[])?;
        let model = enrollment.check(has_fixed_data).await?.listeners;
        if !exists {
            // The adopted listeners may conflict with the flags.
            Config::parse(&file, &render(name, &model)?)?;
        }
        Ok::<_, Error>(model)
    };
    let model = checked.await.inspect_err(|_| enrollment.key.discard())?;
    let name = enrollment.redeem().await?;
    if !exists {
        write_config(&file, &render(&name, &model)?)?;
    }
    enrollment.key.remove();
    Ok(true)
}

fn own_member(settings: &Settings) -> Member {
    let own = settings.members.iter().find(|member| member.name == settings.name);
    own.expect("a valid configuration lists this node").clone()
}

impl Enrollment<'_> {
    fn use_key(&mut self, key: NewKey) {
        self.request.request.public_key.clone_from(&key.public);
        self.key = key;
    }

    async fn send(&self, step: Step) -> Result<NodeReply, (String, bool)> {
        let request = NodeRequest { step, ..self.request.clone() };
        enroll_node(self.via, &self.token, &request, &self.key).await
    }

    /// For a node that already has a certificate: whether the token is an unused one that lets it
    /// rejoin. Fails if the token belongs to another cluster, or the node was removed and the token
    /// does not admit it. A restart must succeed even if the other nodes are down.
    async fn is_new_token(&self) -> Result<bool> {
        let certs = &self.settings.certs;
        let is_current = signer_certificate(certs).is_ok_and(|signer| self.token.pins(&signer));
        let earlier = fs::read(certs.join(TOKEN_SIGNER)).ok();
        let is_earlier = earlier.as_ref().is_some_and(|signer| self.token.pins(signer));
        if is_current && !is_earlier {
            remember_signer(certs);
        }
        let reply = tokio::time::timeout(QUERY_TIMEOUT, self.send(Step::Query)).await;
        let Ok(Ok(NodeReply { cluster, response })) = reply else {
            if !is_current && !is_earlier {
                if earlier.is_some() {
                    return Err(foreign(certs));
                }
                (self.warn)(format!(
                    "warning: ignoring the token, which belongs to another cluster or predates a \
                     CA rotation; starting with the files in {}",
                    certs.display()
                ));
            }
            return Ok(false);
        };
        self.check_certificates(&cluster)?;
        match response {
            NodeResponse::Plan(_) => Ok(self.request.rejoins || self.is_revoked().await),
            NodeResponse::Removed(why) => {
                give_up_signer_key(&self.settings).await.into_iter().for_each(self.warn);
                Err(Error::Rejected(why))
            }
            NodeResponse::Refused(_) | NodeResponse::Enrolled(_) => Ok(false),
        }
    }

    /// Whether the cluster has revoked this node's certificate, as a restore does.
    async fn is_revoked(&self) -> bool {
        let probed = native_peers::probe(&self.settings, vec![self.via.to_owned()]).await;
        if let Ok(client) = &probed {
            client.close().await;
        }
        probed.is_err_and(|error| error.is_revoked())
    }

    /// Runs all checks.
    async fn check(&self, has_fixed_data: bool) -> Result<JoinPlan> {
        drop(self.settings.client_listen.map(PathProbe::open).transpose()?);
        let probe = PathProbe::open(self.settings.peer_listen)?;
        let mut deadline = None;
        loop {
            let step = Step::Check { nonce: probe.nonce };
            let NodeReply { cluster, response } =
                with_retries(self.warn, async || self.send(step).await).await?;
            self.check_certificates(&cluster)?;
            let NodeResponse::Plan(plan) = response else { return Err(refusal(response)) };
            let by_name = PathBuf::from(format!("data/{}", plan.name));
            let data = if has_fixed_data { &self.settings.data } else { &by_name };
            check_data(data, &cluster)?;
            preview(data, &intent(self.request.rejoins))?;
            let Err(PathError { why, is_permanent }) = self.check_paths(&probe, &plan).await?
            else {
                return Ok(plan);
            };
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + PATH_TIMEOUT);
            if is_permanent || Instant::now() >= deadline {
                let text =
                    format!("cannot join: {why}. Nothing was changed, and the token is unused");
                return Err(Error::Failed(text));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Checks that the node at `via` reaches this node, and that this node reaches the members.
    async fn check_paths(
        &self,
        probe: &PathProbe,
        plan: &JoinPlan,
    ) -> Result<Result<(), PathError>> {
        let Enrollment { via, request, settings, .. } = self;
        if plan.send_error.is_some() || !probe.receives_nonce().await {
            let why = format!(
                "the node at {via} cannot reach this node at {}: {}. Specify a reachable address \
                 with --host, or allow traffic to that address",
                request.peer_address,
                plan.send_error.as_deref().unwrap_or("nothing arrived over UDP or TCP")
            );
            return Ok(Err(PathError { why, is_permanent: false }));
        }
        if let Err(error) = PathProbe::ephemeral()?.reach(via, None).await {
            let why = format!("this node cannot reach the client port {}", error.why);
            return Ok(Err(PathError { why, ..error }));
        }
        Ok(native_peers::reach_peers(settings, probe, &plan.peers).await)
    }

    fn check_certificates(&self, cluster: &str) -> Result {
        let certs = &self.settings.certs;
        if pki::is_foreign(certs, cluster) { Err(foreign(certs)) } else { Ok(()) }
    }

    /// Redeems the token and writes the certificates. Returns the node's name.
    async fn redeem(&self) -> Result<String> {
        let Enrollment { key, request, settings, .. } = self;
        let reply = with_retries(self.warn, async || self.send(Step::Redeem).await).await?;
        let NodeResponse::Enrolled(enrolled) = reply.response else {
            key.discard();
            return Err(refusal(reply.response));
        };
        enrolled.files.write(&settings.certs, key)?;
        remember_signer(&settings.certs);
        client_file::create(&settings.certs, enrolled.endpoints, &request.client_address)?;
        Ok(enrolled.files.name)
    }
}

fn intent(rejoins: bool) -> Intent {
    if rejoins { Intent::Rejoin } else { Intent::Join }
}

fn refusal(response: NodeResponse) -> Error {
    match response {
        NodeResponse::Refused(why) | NodeResponse::Removed(why) => Error::Refused(why),
        NodeResponse::Plan(_) | NodeResponse::Enrolled(_) => {
            Error::Failed("cannot join: the node sent an unexpected response".to_owned())
        }
    }
}

/// Rejects a data directory that belongs to a cluster other than the token's.
fn check_data(data: &Path, cluster: &str) -> Result {
    match wal::identity(&OsDisk, &datadir::wal_dir(data)) {
        Ok(identity) if identity.cluster != pki::cluster_id(cluster) => Err(foreign(data)),
        // Startup reports or repairs an unreadable WAL.
        Ok(_) | Err(_) => Ok(()),
    }
}

fn foreign(dir: &Path) -> Error {
    let text = format!(
        "{} belongs to another cluster. Nothing was changed. To join the token's \
         cluster, run this command in an empty directory. To start the existing node, run \
         `quicraft node`",
        dir.display()
    );
    Error::Rejected(text)
}

/// The host at which other machines reach this node.
fn own_host(
    settings: &Settings,
    is_enrolled: bool,
    host: Option<&str>,
    via: &str,
) -> Result<String> {
    let own = settings.members.iter().find(|it| is_enrolled && it.name == settings.name);
    let configured = own.map(|own| host_of(&own.peer_address));
    host.or(configured).map_or_else(|| local_address(via), |host| Ok(host.to_owned()))
}

/// Returns the local IP address that this machine uses to reach `via`.
fn local_address(via: &str) -> Result<String> {
    let bad = |error: io::Error| {
        Error::Invalid(format!(
            "no route to {via}: {error}. Specify this machine's address with --host"
        ))
    };
    let to = via.to_socket_addrs().map_err(bad)?.next();
    let to = to.ok_or_else(|| bad(io::ErrorKind::NotFound.into()))?;
    Ok(listeners::source_ip(to).map_err(bad)?.to_string())
}

/// Verifies that the node at `address` belongs to the token's cluster, and returns its name.
pub async fn cluster_of_token(
    address: &str,
    token: &JoinToken,
    warn: fn(String),
) -> Result<String> {
    with_retries(warn, async || enrollment::cluster_name(address, token).await).await
}

/// Sends an enrollment request to a node, retrying transient failures until a timeout.
pub async fn request_certificate(
    address: &str,
    token: &JoinToken,
    request: &Request,
    key: &NewKey,
    warn: fn(String),
) -> Result<EnrollResponse> {
    with_retries(warn, async || enrollment::enroll(address, token, request, key).await).await
}

/// Repeats an enrollment exchange until a timeout, as long as it fails with a transient error.
async fn with_retries<T>(
    warn: fn(String),
    exchange: impl AsyncFn() -> Result<T, (String, bool)>,
) -> Result<T> {
    let deadline = Instant::now() + ENROLL_TIMEOUT;
    let mut is_reported = false;
    loop {
        let (why, is_transient) = match exchange().await {
            Ok(response) => return Ok(response),
            Err(failed) => failed,
        };
        if !is_transient {
            return Err(Error::Refused(why));
        }
        if Instant::now() >= deadline {
            return Err(Error::Unavailable(why));
        }
        if !std::mem::replace(&mut is_reported, true) {
            warn(format!("{why} Retrying for up to {} seconds.", ENROLL_TIMEOUT.as_secs()));
        }
        tokio::time::sleep(ENROLL_INTERVAL).await;
    }
}

const ENROLL_TIMEOUT: Duration = Duration::from_secs(30);
const ENROLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a restarting node waits to learn whether its token is a new one.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to retry a failed path check, because a new DNS name may not resolve immediately.
const PATH_TIMEOUT: Duration = Duration::from_secs(5);
