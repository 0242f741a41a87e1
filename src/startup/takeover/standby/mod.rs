//! Replaces a running etcd cluster one member at a time.
//!
//! A node that starts on the directory of an etcd member is a *standby*. It checks that it could
//! take the data over, forwards its clients to the remaining etcd members, and exchanges reports
//! with the other standbys (`peers`). Once they are a majority, they choose the log to continue
//! (`agreement`), extend their own data to its end (`offer`), and start as one cluster
//! (`successor`). A member that is restarted later finds that cluster and joins it. A single,
//! forced or newly restored member skips the agreement.
//!
//! # Invariants
//!
//! - A standby writes only unnamed temporary files until it has seen a majority in standby, or the
//!   new cluster.
//! - A standby that fails its check is never ready, and never counts towards a majority. A vote
//!   is reported regardless of the check, because the source may need it.
//! - A standby fences its directory only after it has checked its disk and keys again (`checks`),
//!   and only with standbys that have connected to it and have the same data (`comparison`).

mod agreement;
mod checks;
mod comparison;
mod offer;
mod peers;
mod status;
mod successor;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::timeout;
use tracing::{info, warn};

pub use self::agreement::{NewCluster, Step, View, next_step};
use self::checks::Checks;
use self::comparison::Verdict;
use self::peers::{Offers, Peers, Responses, report_in};
use super::etcd_check::copy::MemberData;
use super::etcd_check::{hashes, query_version, rollout_warning, survey};
use super::import::{Takeover, memberships, refusal};
use crate::api::standby::{OwnMember, Proxy};
use crate::datadir::MemberFile;
use crate::migration::{EtcdMember, MemberState};
use crate::pki::{Credentials, Identity};
use crate::proto::peer::StartResponse;
use crate::proto::standby::{
    ALREADY_BOUND, Offer, StandbyQuery, StandbyReport, StandbyStage, Successor,
};
use crate::raft::NodeId;
use crate::server::{self, Overview, Phase, Settings};
use crate::startup::error::{Error, Result};
use crate::startup::existing_cluster;
use crate::store::Store;
use crate::{task, text};

/// A takeover, during which the member responds to probes.
pub(crate) struct Standby {
    pub(crate) takeover: Arc<Takeover>,
    /// The member as its flags define it.
    pub(crate) file: MemberFile,
    pub(crate) is_forced: bool,
    /// Whether this process has just stopped etcd, and may have left a copy of the data.
    pub(crate) is_supervised: bool,
}

/// How a standby becomes a member.
enum Outcome {
    Create(Arc<Offer>, NodeId, Box<Store>),
    Join(Successor),
}

impl Standby {
    /// Runs until the directory holds a member of the new cluster. Returns the settings of its
    /// node, whose ports are free again.
    pub(crate) async fn run(self, settings: &Settings, overview: &Overview) -> Result<Settings> {
        server::check_writable(settings)?;
        if !self.is_supervised {
            self.takeover.dir.abandon_takeover()?;
        }
        let MemberFile { cluster, name, secret, .. } = &self.file;
        let hosts = settings.etcd_member.as_ref().map_or(&[][..], |member| &member.hosts);
        let identity = Identity::node(cluster, name);
        let credentials = Arc::new(Credentials::self_signed(identity, hosts, secret.as_bytes())?);
        let (state, id) = (self.takeover.state(), self.takeover.state().member_id);
        let is_learner =
            state.members_at(state.commit_index).iter().any(|it| it.id == id && it.is_learner);
        let proxy = Proxy::open(settings, Arc::clone(&credentials), OwnMember { id, is_learner });
        let mut proxy = proxy.map_err(|error| Error::Invalid(error.to_string()))?;
        proxy.set_step("The member is checking etcd's data");
        let created = if self.takeover.needs_agreement {
            self.run_with_peers(settings, overview, &credentials, &mut proxy).await?
        } else {
            if !self.is_forced {
                existing_cluster::check_restored(&self.file, settings).await?;
            }
            let settings = settings.clone();
            run_step(move || self.takeover.run(&self.file, &settings).map(|()| settings)).await?
        };
        proxy.close().await;
        overview.activity().enter(Phase::Reading);
        Ok(created)
    }

    async fn run_with_peers(
        self,
        settings: &Settings,
        overview: &Overview,
        credentials: &Credentials,
        proxy: &mut Proxy,
    ) -> Result<Settings> {
        overview.activity().enter(Phase::Joining);
        let &MemberState { cluster_id, member_id, commit_index, .. } = self.takeover.state();
        let state = self.takeover.state();
        let own = memberships(state).flatten().filter(|it| it.id == member_id).last();
        let peer_urls = own.map(|own| own.peer_urls.join(",")).unwrap_or_default();
        let query =
            StandbyQuery { cluster: cluster_id, member: member_id, commit_index, peer_urls };
        let mut peers = Peers::start(settings, credentials, query, state.log_end())?;
        rollout_warning(state).iter().for_each(|warning| warn!("{warning}"));
        let outcome = self.agree(settings, overview, &mut peers, proxy).await?;
        proxy.set_step("The member is joining the new cluster");
        overview.activity().start_takeover();
        let (Standby { takeover, file, .. }, settings) = (self, settings.clone());
        let create = run_step(move || match outcome {
            Outcome::Create(offer, id, store) => {
                successor::create(&takeover, file, &settings, &offer, id, *store)
            }
            Outcome::Join(cluster) => successor::join(&takeover, file, &settings, cluster),
        });
        let (created, ()) = tokio::join!(create, peers.close());
        created
    }

    async fn agree(
        &self,
        settings: &Settings,
        overview: &Overview,
        peers: &mut Peers,
        proxy: &mut Proxy,
    ) -> Result<Outcome> {
        let mut own = self.report()?;
        peers.discover(own.peer_urls.clone());
        let state = self.takeover.state();
        let mut checks = match self.check_if_needed(&own, settings, peers).await? {
            Some(ControlFlow::Continue(data)) => Some(Checks::start(state, settings, data)),
            Some(ControlFlow::Break(successor)) => return Ok(Outcome::Join(successor)),
            None => None,
        };
        let others = state.members_at(state.last_index).iter().filter(|it| it.id != own.member);
        proxy.forward_to(state.cluster_id, others.flat_map(survey::client_urls));
        let mut logged = String::new();
        let mut entered = Instant::now();
        loop {
            let responses = peers.responses();
            let comparing = if agreement::has_voted(&own) { None } else { checks.as_mut() };
            let others = exchange(&own, comparing, settings, peers, &responses).await?;
            let offers = peers.offers();
            match self.decide(&own, checks.as_ref(), &others, &offers, &responses)? {
                Step::Wait => {}
                Step::Enter(stage) => {
                    if entered.elapsed() >= self.delay(stage, &own, &others, &offers, &responses) {
                        self.record(stage, peers).await?;
                        own.stage = stage;
                        entered = Instant::now();
                        continue;
                    }
                }
                Step::Offer => {
                    let data = &checks.as_ref().expect("the step requires data").data;
                    let all = Vec::from_iter(others.iter().map(|it| it.0));
                    peers.add_offer(offer::create(&self.takeover, data, &own, &all)?);
                    info!("offering this member's log to the other members");
                    continue;
                }
                Step::Start(source) => {
                    let data = checks.take().expect("the step requires data").data;
                    match self.apply(Arc::clone(&offers[&source]), data, &own, settings).await {
                        // The member keeps reporting its vote, and waits for a node.
                        Err(why) if source != own.member => warn!("{NEEDS_SNAPSHOT}: {why}"),
                        outcome => return outcome,
                    }
                    continue;
                }
                Step::Join => {
                    let successor = self.successor(&responses)?;
                    return Ok(Outcome::Join(successor.expect("the step requires a cluster")));
                }
            }
            overview.activity().enter(Phase::Standby);
            let line = self.show_status(&own, checks.as_ref(), &others, &responses, proxy);
            // The intermediate states of a takeover need no action by the operator, but a
            // recovery from the loss of the source needs the position of each voter.
            let is_first = logged.is_empty() && agreement::has_voted(&own);
            let is_due = is_first || timeout(CHECK_INTERVAL, peers.changed()).await.is_err();
            if is_due && line != logged {
                warn!("{line}");
                logged = line;
            }
        }
    }

    /// Passes what this member knows to the agreement.
    fn decide(
        &self,
        own: &StandbyReport,
        checks: Option<&Checks>,
        others: &[(&StandbyReport, Verdict)],
        offers: &Offers,
        responses: &Responses,
    ) -> Result<Step> {
        let cluster = match self.successor(responses)? {
            Some(successor) => {
                let offer = offers.values().find(|it| it.cluster_name() == successor.cluster);
                NewCluster::Admits { source: offer.map(|it| it.source.member) }
            }
            None if responses.values().any(is_bound) => NewCluster::HasBound,
            None => NewCluster::Unknown,
        };
        let has_fault = checks.is_some_and(|it| it.fault.is_some());
        let step = next_step(&View {
            own,
            has_offered: self.has_offered()?,
            has_data: checks.is_some() && !has_fault,
            others: &Vec::from_iter(others.iter().map(|it| it.0)),
            partners: &comparison::partners(own, others),
            offers: &Vec::from_iter(offers.values().map(|it| &it.source)),
            cluster,
        });
        // A member that fails its check must remain able to return to etcd.
        Ok(if has_fault && step != Step::Join { Step::Wait } else { step })
    }

    /// How long to wait before `stage`, so that each member can keep its data, and none is needed.
    fn delay(
        &self,
        stage: StandbyStage,
        own: &StandbyReport,
        others: &[(&StandbyReport, Verdict)],
        offers: &Offers,
        responses: &Responses,
    ) -> Duration {
        let trusted = comparison::trusted(others);
        let will_offer = |id| {
            let can_offer = |it: &StartResponse| match it {
                StartResponse::StandbyContent(it, _) => it.member == id,
                _ => false,
            };
            agreement::allows_early_offer(own, &trusted) && responses.values().any(can_offer)
        };
        let expects_more = self.is_supervised && trusted.len() + 1 < own.peer_urls.len();
        match stage {
            StandbyStage::Fenced if expects_more => ARRIVAL_TIMEOUT,
            StandbyStage::Voted(id) if will_offer(id) && !offers.contains_key(&id) => OFFER_TIMEOUT,
            _ => Duration::ZERO,
        }
    }

    /// Derives the new cluster's initial state from this member's data.
    async fn apply(
        &self,
        offer: Arc<Offer>,
        data: Box<MemberData>,
        own: &StandbyReport,
        settings: &Settings,
    ) -> Result<Outcome> {
        let stage = own.stage;
        let takeover = Arc::clone(&self.takeover);
        let settings = settings.clone();
        let apply = move || {
            if let StandbyStage::Voted(member) = stage
                && offer::recorded(&takeover.dir).as_ref() != Some(&*offer)
            {
                offer::record_vote(&takeover.dir, member, Some(&offer))?;
            }
            let (id, store) = offer::apply(&takeover, *data, &offer, &settings)?;
            Ok(Outcome::Create(offer, id, Box::new(store)))
        };
        run_step(apply).await
    }

    /// Updates what probes and `quicraft status` see, and returns it as a line for the log.
    fn show_status(
        &self,
        own: &StandbyReport,
        checks: Option<&Checks>,
        others: &[(&StandbyReport, Verdict)],
        responses: &Responses,
        proxy: &mut Proxy,
    ) -> String {
        let state = self.takeover.state();
        let mut obstacles = status::conflicts(state, others, responses);
        obstacles.extend(checks.into_iter().flat_map(Checks::obstacles));
        proxy.set_checks_passed(checks.is_none_or(Checks::has_surveyed) && obstacles.is_empty());
        let status =
            status::describe(state, own, others, responses, &obstacles, self.is_supervised);
        let line = status::log_line(&status);
        proxy.set_status(status);
        line
    }

    fn has_offered(&self) -> Result<bool> {
        let dir = &self.takeover.dir;
        Ok(dir.is_fenced()? && dir.vote()? == Some(self.takeover.state().member_id))
    }

    /// Loads etcd's data, and compares it with the members that run etcd.
    async fn load(&self, settings: &Settings) -> Result<MemberData> {
        let Takeover { dir, files, .. } = &*self.takeover;
        let (takeover, mut limits) = (Arc::clone(&self.takeover), settings.clone());
        // A fenced member cannot return to etcd, so a refusal would preserve nothing.
        let (is_fenced, has_copy) = (dir.is_fenced()?, dir.staged_node().exists());
        limits.etcd.has_v2_flag &= !is_fenced;
        if let Some(warning) = query_version(files, settings).await {
            warn!("{warning}");
        }
        let load = run_step(move || takeover.check(&limits));
        // A supervisor copies the data only when the other members are about to stop etcd too.
        if is_fenced || has_copy {
            return load.await;
        }
        let (data, running) =
            tokio::join!(load, hashes::running_members(files, settings, PROBE_TIMEOUT));
        let data = data?;
        let compared = hashes::compare(files, settings, &data.imported, &running).await;
        compared.map_err(|why| refusal(dir.root(), &why))?.iter().for_each(|it| warn!("{it}"));
        Ok(data)
    }

    /// A member that has voted needs its data only to apply the offer that it has recorded.
    async fn check_if_needed(
        &self,
        own: &StandbyReport,
        settings: &Settings,
        peers: &mut Peers,
    ) -> Result<Option<ControlFlow<Successor, MemberData>>> {
        if !agreement::has_voted(own) {
            return self.check(settings, peers).await.map(Some);
        }
        let Some(offer) = offer::recorded(&self.takeover.dir) else { return Ok(None) };
        peers.publish(StartResponse::Standby(own.clone()));
        peers.add_offer(offer);
        let checked = self.check(settings, peers).await;
        if let Ok(ControlFlow::Continue(_)) = checked {
            // The other members may have cancelled this takeover, and completed another.
            peers.first_round().await;
        }
        Ok(checked.inspect_err(|why| warn!("{NEEDS_SNAPSHOT}: {why}")).ok())
    }

    /// Loads and checks etcd's data, unless a member reports a cluster that no longer needs it.
    async fn check(
        &self,
        settings: &Settings,
        peers: &mut Peers,
    ) -> Result<ControlFlow<Successor, MemberData>> {
        let mut check = pin!(self.load(settings));
        let checked = loop {
            tokio::select! {
                checked = &mut check => break checked,
                () = peers.changed() => {}
            }
            if let Some(found) = self.successor(&peers.responses()).transpose() {
                self.takeover.files.cancel();
                drop(check.await);
                return found.map(ControlFlow::Break);
            }
        };
        match checked {
            Ok(data) => Ok(ControlFlow::Continue(data)),
            Err(error) => {
                self.successor(&peers.first_round().await)?.map(ControlFlow::Break).ok_or(error)
            }
        }
    }

    fn report(&self) -> Result<StandbyReport> {
        let (dir, state) = (&self.takeover.dir, self.takeover.state());
        let stage = if dir.is_fenced()? {
            let vote = dir.vote()?.filter(|member| *member != state.member_id);
            vote.map_or(StandbyStage::Fenced, StandbyStage::Voted)
        } else {
            StandbyStage::Unfenced
        };
        let voters =
            |all: &[EtcdMember]| all.iter().filter(|it| !it.is_learner).map(|it| it.id).collect();
        let urls = |member: &EtcdMember| (member.id, member.peer_urls.join(","));
        Ok(StandbyReport {
            member: state.member_id,
            term: state.term.max(state.last_term),
            last_term: state.last_term,
            last_index: state.last_index,
            voter_sets: memberships(state).map(voters).collect(),
            peer_urls: memberships(state).flatten().map(urls).collect(),
            stage,
        })
    }

    async fn record(&self, stage: StandbyStage, peers: &Peers) -> Result {
        let dir = self.takeover.dir.clone();
        if let StandbyStage::Voted(member) = stage {
            let offer = peers.offers().remove(&member);
            return run_step(move || offer::record_vote(&dir, member, offer.as_deref())).await;
        }
        info!("a majority of the voters is in standby; fencing the data directory against etcd");
        run_step(move || Ok(dir.fence()?)).await
    }

    /// The cluster that has taken over, if a member has reported it.
    fn successor(&self, responses: &Responses) -> Result<Option<Successor>> {
        let mut found = None;
        for response in responses.values() {
            if let StartResponse::Rejected(why) = response
                && !(is_bound(response) && self.has_offered()?)
            {
                let why = format!(
                    "Quicraft has taken over the cluster, and {}. If that cluster has a quorum, \
                     remove {name} if it is still listed, run `etcdctl member add`, and start \
                     {name} with an empty data directory",
                    text::sanitize_line(why),
                    name = self.file.name
                );
                return Err(refusal(self.takeover.dir.root(), &why));
            }
            if let StartResponse::Successor(successor) = response {
                found = Some(successor.clone());
            }
        }
        Ok(found)
    }
}

/// Whether a node has bound this member to a data directory.
fn is_bound(response: &StartResponse) -> bool {
    matches!(response, StartResponse::Rejected(why) if why == ALREADY_BOUND)
}

/// Repeats the checks and publishes the result. Returns one report of each other standby.
async fn exchange<'a>(
    own: &StandbyReport,
    mut checks: Option<&mut Checks>,
    settings: &Settings,
    peers: &mut Peers,
    responses: &'a Responses,
) -> Result<Vec<(&'a StandbyReport, Verdict)>> {
    if let Some(checks) = &mut checks {
        checks.check_member(own, settings).await;
        // The other standbys can compute their checksums at the same time.
        peers.publish(checks.response(own));
        checks.update_content(responses).await?;
        peers.publish(checks.response(own));
    } else {
        peers.publish(StartResponse::Standby(own.clone()));
    }
    let mut others = BTreeMap::new();
    for response in responses.values() {
        let Some(report) = report_in(response) else { continue };
        let verdict = checks.as_ref().map_or(Verdict::Incomparable, |it| it.verdict(own, response));
        others.insert(report.member, (report, verdict));
        peers.discover(report.peer_urls.clone());
    }
    peers.discover(responses.keys().cloned());
    Ok(others.into_values().collect())
}

/// Runs a step of the takeover on a blocking thread.
async fn run_step<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    task::spawn_blocking(work).await.map_err(|error| Error::Failed(error.to_string()))?
}

const NEEDS_SNAPSHOT: &str = "this member needs a snapshot from the leader";
/// How often the checks are repeated, and how long a changed state must last before it is logged.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a standby waits for the members whose supervisors have stopped etcd at the same time.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Exceeds the time in which the report of a failed member is dropped.
const OFFER_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest that a machine which is down can delay the takeover.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
