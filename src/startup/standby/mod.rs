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
//! - A standby writes nothing until it has seen a majority in standby, or the new cluster.
//! - A standby that fails its check is never ready, and never counts towards a majority. The check
//!   is not repeated after a vote, which the source may need.

mod agreement;
mod peers;
mod successor;

use std::collections::BTreeMap;
use std::sync::Arc;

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
        proxy.set_status("the standby is becoming a member of the new cluster".to_owned());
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
        let (takeover, limits) = (Arc::clone(&self.takeover), settings.clone());
        let needs_data = !agreement::has_voted(&own);
        let check = move || needs_data.then(|| takeover.check(&limits)).transpose();
        let imported = match blocking(check).await {
            Ok(imported) => imported.map(Box::new),
            // After the takeover, this member's data is no longer needed.
            Err(error) => {
                return self.successor(&peers.first_round().await)?.map(Outcome::Join).ok_or(error);
            }
        };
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
                }
                Step::Wait => {
                    overview.activity().enter(Phase::Standby);
                    let status = describe(state, &own, &others);
                    if status != logged {
                        warn!("{status}");
                        logged.clone_from(&status);
                    }
                    proxy.set_status(status + &describe_absent(state, &responses));
                    peers.changed().await;
                }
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

/// Describes the standby and the operator's next step in one line.
fn describe(state: &MemberState, own: &StandbyReport, others: &[&StandbyReport]) -> String {
    let ids: Vec<u64> = others.iter().chain([&own]).map(|report| report.member).collect();
    let names = ids.iter().map(|&id| name_of(state, id)).collect::<Vec<_>>().join(", ");
    let voters = own.voter_sets.last().expect("a report has the committed voters");
    let etcd = if 2 * ids.iter().filter(|id| voters.contains(id)).count() < voters.len() {
        "etcd tolerates one failure fewer for each voter in standby"
    } else {
        "etcd has no quorum"
    };
    let next = match own.stage {
        StandbyStage::Unfenced => format!(
            "{etcd}. Quicraft takes over when {} of the {} voters are in standby: restart the \
             next member with Quicraft, or start etcd here again to roll back",
            voters.len() / 2 + 1,
            voters.len()
        ),
        StandbyStage::Fenced => "The takeover has started, and is waiting for a majority: start \
                                 the other members with Quicraft"
            .to_owned(),
        StandbyStage::Voted(id) => format!(
            "The takeover has started, and is waiting for {}: start that member and a majority of \
             the voters with Quicraft",
            name_of(state, id)
        ),
    };
    let StandbyReport { last_term, last_index, .. } = own;
    format!(
        "members in standby: {names}. {next}. This member has last term {last_term}, last index \
         {last_index}"
    )
}

/// Explains why each other member is not in standby, as further sentences.
fn describe_absent(state: &MemberState, responses: &Responses) -> String {
    let absent = responses.iter().filter_map(|((id, _), response)| {
        let StartResponse::Unavailable(why) = response else { return None };
        Some(format!(". No standby at {} ({})", name_of(state, *id), text::sanitize_line(why)))
    });
    absent.collect()
}

fn name_of(state: &MemberState, id: u64) -> String {
    let member = memberships(state).flatten().find(|it| it.id == id && !it.name.is_empty());
    member.map_or_else(|| format!("{id:x}"), |it| text::sanitize_fragment(&it.name))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    task::spawn_blocking(work).await.map_err(|error| Error::Failed(error.to_string()))?
}
