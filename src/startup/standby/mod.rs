//! Replaces a running etcd cluster one member at a time.
//!
//! A node that starts on the directory of an etcd member with peers is a *standby*. It checks that
//! it could take the data over, forwards its clients to the remaining etcd members, and exchanges
//! reports with the other standbys (`peers`). Once they are a majority, they choose the log to
//! continue (`agreement`, which has the safety argument), and start as one cluster (`successor`).
//! A member that is restarted later finds that cluster and joins it.
//!
//! # Invariants
//!
//! - A standby writes only unnamed temporary files until it has seen a majority in standby, or the
//!   new cluster.
//! - A standby that fails its check is never ready, and never counts towards a majority. The check
//!   is not repeated after a vote, which the source may need.

mod agreement;
mod peers;
mod status;
mod successor;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tracing::{info, warn};

pub use self::agreement::{Step, next_step};
use self::peers::{Peers, Responses};
use super::error::{Error, Result};
use super::etcd_check::rollout_warning;
use super::takeover::{Takeover, memberships, refusal};
use crate::api::standby::{OwnMember, Proxy};
use crate::datadir::MemberFile;
use crate::migration::{EtcdMember, Imported, MemberState};
use crate::pki::{Credentials, Identity};
use crate::proto::peer::StartResponse;
use crate::proto::standby::{StandbyQuery, StandbyReport, StandbyStage, Successor};
use crate::server::{self, Overview, Phase, Settings};
use crate::{task, text};

/// A takeover that needs the agreement of other members.
pub(super) struct Standby {
    pub(super) takeover: Arc<Takeover>,
    /// The member as its flags define it.
    pub(super) file: MemberFile,
}

/// How a standby becomes a member.
enum Outcome {
    /// `term` is the highest etcd term that any standby has seen.
    Source {
        imported: Box<Imported>,
        term: u64,
    },
    Join(Successor),
}

impl Standby {
    /// Runs until the directory holds a member of the new cluster. Returns the settings of its
    /// node, whose ports are free again.
    pub(super) async fn run(self, settings: &Settings, overview: &Overview) -> Result<Settings> {
        overview.activity().enter(Phase::Joining);
        server::check_writable(settings)?;
        let MemberFile { cluster, name, secret, .. } = &self.file;
        let hosts = settings.etcd_member.as_ref().map_or(&[][..], |member| &member.hosts);
        let identity = Identity::node(cluster, name);
        let credentials = Arc::new(Credentials::self_signed(identity, hosts, secret.as_bytes())?);
        let &MemberState { cluster_id, member_id, commit_index, .. } = self.takeover.state();
        let state = self.takeover.state();
        let own = memberships(state).flatten().filter(|it| it.id == member_id).last();
        let peer_urls = own.map(|own| own.peer_urls.join(",")).unwrap_or_default();
        let query =
            StandbyQuery { cluster: cluster_id, member: member_id, commit_index, peer_urls };
        let mut peers = Peers::start(settings, &credentials, query)?;
        rollout_warning(state).iter().for_each(|warning| warn!("{warning}"));
        let is_learner =
            state.members_at(commit_index).iter().any(|it| it.id == member_id && it.is_learner);
        let proxy = Proxy::open(settings, credentials, OwnMember { id: member_id, is_learner });
        let mut proxy = proxy.map_err(|error| Error::Invalid(error.to_string()))?;
        let outcome = self.agree(settings, overview, &mut peers, &mut proxy).await?;
        proxy.set_step("The member is joining the new cluster");
        overview.activity().start_takeover();
        let (Standby { takeover, file }, settings) = (self, settings.clone());
        let create = blocking(move || match outcome {
            Outcome::Source { imported, term } => {
                successor::create(&takeover, file, &settings, *imported, term)
            }
            Outcome::Join(cluster) => successor::join(&takeover, file, &settings, cluster),
        });
        let (created, ()) = tokio::join!(create, peers.close());
        proxy.close().await;
        overview.activity().enter(Phase::Reading);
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
        let mut imported = None;
        if !agreement::has_voted(&own) {
            proxy.set_step("The member is checking etcd's data");
            match self.check(settings, peers).await? {
                ControlFlow::Continue(checked) => imported = Some(Box::new(checked)),
                ControlFlow::Break(successor) => return Ok(Outcome::Join(successor)),
            }
        }
        let state = self.takeover.state();
        let others = state.members_at(state.last_index).iter().filter(|it| it.id != own.member);
        proxy.forward_to(state.cluster_id, others.flat_map(|member| &member.client_urls));
        let mut logged = String::new();
        loop {
            peers.publish(&own);
            let responses = peers.responses();
            if let Some(successor) = self.successor(&responses)? {
                return Ok(Outcome::Join(successor));
            }
            let others = reports(&responses);
            peers.discover(others.iter().flat_map(|report| report.peer_urls.clone()));
            peers.discover(responses.keys().cloned());
            match next_step(&own, &others) {
                Step::TakeOver => {
                    let term = others.iter().map(|report| report.term).fold(own.term, u64::max);
                    let imported = imported.expect("the source has not voted");
                    return Ok(Outcome::Source { imported, term });
                }
                Step::Enter(stage) => {
                    self.record(stage).await?;
                    own.stage = stage;
                    if let Some(unused) = imported.take_if(|_| agreement::has_voted(&own)) {
                        task::spawn_blocking(move || drop(unused));
                    }
                }
                Step::Wait => {
                    overview.activity().enter(Phase::Standby);
                    let status = status::describe(state, &own, &others, &responses);
                    let line = status::log_line(&status);
                    proxy.set_status(status);
                    // The intermediate states of a takeover need no action by the operator, but a
                    // recovery from the loss of the source needs the position of each voter.
                    let is_first = logged.is_empty() && agreement::has_voted(&own);
                    if is_first || timeout(LOG_DELAY, peers.changed()).await.is_err() {
                        if line != logged {
                            warn!("{line}");
                            logged = line;
                        }
                        peers.changed().await;
                    }
                }
            }
        }
    }

    /// Loads and checks etcd's data, unless a member reports a cluster that no longer needs it.
    async fn check(
        &self,
        settings: &Settings,
        peers: &mut Peers,
    ) -> Result<ControlFlow<Successor, Imported>> {
        let (takeover, limits) = (Arc::clone(&self.takeover), settings.clone());
        let mut check = pin!(blocking(move || takeover.check(&limits)));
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
            Ok(imported) => Ok(ControlFlow::Continue(imported)),
            Err(error) => {
                self.successor(&peers.first_round().await)?.map(ControlFlow::Break).ok_or(error)
            }
        }
    }

    fn report(&self) -> Result<StandbyReport> {
        let (dir, state) = (&self.takeover.dir, self.takeover.state());
        let stage = if dir.is_fenced()? {
            dir.vote()?.map_or(StandbyStage::Fenced, StandbyStage::Voted)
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

    async fn record(&self, stage: StandbyStage) -> Result {
        let dir = self.takeover.dir.clone();
        if let StandbyStage::Voted(member) = stage {
            return blocking(move || Ok(dir.record_vote(member)?)).await;
        }
        info!("a majority of the voters is in standby; fencing the data directory against etcd");
        blocking(move || Ok(dir.fence()?)).await
    }

    /// The cluster that has taken over, if a member has reported it.
    fn successor(&self, responses: &Responses) -> Result<Option<Successor>> {
        let mut found = None;
        for response in responses.values() {
            if let StartResponse::Rejected(why) = response {
                let why = format!(
                    "Quicraft has taken over the cluster, and {}. Remove the member if it is still \
                     listed, run `etcdctl member add`, and start it with an empty data directory",
                    text::sanitize_line(why)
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

/// One report of each member that is in standby.
fn reports(responses: &Responses) -> Vec<&StandbyReport> {
    let by_member = responses.values().filter_map(|response| match response {
        StartResponse::Standby(report) => Some((report.member, report)),
        _ => None,
    });
    by_member.collect::<BTreeMap<_, _>>().into_values().collect()
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    task::spawn_blocking(work).await.map_err(|error| Error::Failed(error.to_string()))?
}

/// How long a changed state must last before it is logged.
const LOG_DELAY: Duration = Duration::from_millis(500);
