//! Decides when the members of an etcd cluster stop etcd for a takeover.
//!
//! A *supervisor* runs etcd as its child. It checks that the member can be taken over, and polls
//! the other supervisors on the UDP side of the peer port, which etcd does not use. The first one
//! that finds all members ready starts a countdown, which the other supervisors adopt, so that all
//! of them stop etcd at the same time and become standbys. A member is ready once it has a recent
//! copy of its data (`etcd_check::copy`), which it starts when all members have a supervisor.
//!
//! # Invariants
//!
//! - Nothing here changes etcd's files, and no error here stops etcd.
//! - Only availability depends on these messages. To the agreement of the standbys, a supervisor
//!   is an operator who may stop etcd at any time, and start it on any unfenced directory.

mod checks;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};

use self::checks::Checks;
pub(crate) use self::checks::Inspector;
use super::etcd_check::survey::name_of;
use super::import::memberships;
use crate::lock::Mutex;
use crate::migration::{EtcdMember, MemberState};
use crate::pki::{Credentials, Identity};
use crate::proto::peer::{StartRequest, StartResponse};
use crate::proto::standby::{Readiness, StandbyQuery, StandbyStage};
use crate::random;
use crate::server::{Settings, StandbyPort, StartClient};
use crate::startup::error::Result;
use crate::text;

/// One supervisor's part in the rollout.
pub(crate) struct Rollout {
    settings: Settings,
    checks: Checks,
    started: Instant,
    /// The minimum time from the start to a takeover.
    backoff: Duration,
    logged: String,
    reason: watch::Sender<String>,
}

/// What a supervisor reports.
#[derive(Clone)]
enum Report {
    Waiting(Readiness),
    StoppingAt(Instant),
}

/// The result of a query to one member.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PeerState {
    Absent(String),
    Blocked(String),
    Checking,
    Ready,
    StoppingAt(Instant),
    Unfenced,
    Fenced,
    /// Fenced, and able to support only this member, which is not known to be ready.
    Voted(u64),
    TakenOver,
}

/// The state of each other member.
struct Round(Vec<(EtcdMember, PeerState)>);

impl Rollout {
    /// `state` is the member's state before etcd was started, if it was readable.
    pub(crate) fn new(
        settings: Settings,
        inspector: Arc<dyn Inspector>,
        state: Option<MemberState>,
        backoff: Duration,
    ) -> Rollout {
        let checks = Checks::new(inspector, state);
        let started = Instant::now();
        let reason = watch::Sender::new(CHECKING.to_owned());
        Rollout { settings, checks, started, backoff, logged: String::new(), reason }
    }

    /// What the takeover is waiting for.
    pub(crate) fn reason(&self) -> watch::Receiver<String> {
        self.reason.subscribe()
    }

    /// Completes when etcd must be stopped.
    pub(crate) async fn decide(&mut self) {
        loop {
            self.checks.advance(false).await;
            match self.checks.state.clone() {
                Some(state) => match self.meet(state).await {
                    Ok(()) => return,
                    Err(error) => self.log(&format!("cannot open the peer port: {error}")),
                },
                None => self.explain(&self.checks.readiness(), &Round(Vec::new())),
            }
            sleep(ABSENT_INTERVAL).await;
        }
    }

    /// Whether a member reports within this many rounds that it has taken over the cluster.
    pub(crate) async fn is_taken_over(&mut self, rounds: usize) -> bool {
        // A source that remains from a cancelled takeover would admit an outdated log position.
        self.checks.read_state().await;
        let connect = |it| StartClient::with_credentials(&self.settings, &it).ok();
        let client = credentials().ok().and_then(connect);
        let (Some(state), Some(client)) = (&self.checks.state, client) else { return false };
        let client = client.with_log_end(state.log_end());
        for _ in 0..rounds {
            if Round::poll(&client, state).await.has(&PeerState::TakenOver) {
                return true;
            }
            sleep(ABSENT_INTERVAL).await;
        }
        false
    }

    async fn meet(&mut self, mut state: MemberState) -> Result {
        let credentials = credentials()?;
        let mut client = StartClient::with_credentials(&self.settings, &credentials)?;
        let port = StandbyPort::bind_udp(&self.settings, &credentials)?;
        let report = Arc::new(Mutex::new(Report::Waiting(Readiness::Checking)));
        let (published, cluster, member) = (Arc::clone(&report), state.cluster_id, state.member_id);
        let mut server = JoinSet::new();
        server.spawn(port.serve(move |query, _| {
            if query.cluster != cluster {
                return StartResponse::Unavailable("cluster ID mismatch".to_owned());
            }
            StartResponse::Supervisor { member, readiness: published.lock().readiness() }
        }));
        loop {
            client = client.with_log_end(state.log_end());
            let round = Round::poll(&client, &state).await;
            let is_due = self.started.elapsed() >= self.backoff / URGENT_BACKOFF_DIVISOR;
            if is_due && round.has(&PeerState::TakenOver) && self.is_taken_over(1).await {
                info!("stopping etcd, because Quicraft has taken over the cluster");
                return Ok(());
            }
            let own = self.readiness(&round, &state).await;
            if let Some(at) = round.stop_time(&own, &state) {
                *report.lock() = Report::StoppingAt(at);
                info!("the members are ready; stopping etcd for the takeover");
                sleep_until(at).await;
                server.shutdown().await;
                return Ok(());
            }
            self.explain(&own, &round);
            *report.lock() = Report::Waiting(own);
            let is_present = round.has_enough(&state, |it| !matches!(it, PeerState::Absent(_)));
            sleep(if is_present { PRESENT_INTERVAL } else { ABSENT_INTERVAL }).await;
            state = self.checks.state.clone().unwrap_or(state);
        }
    }

    async fn readiness(&mut self, round: &Round, state: &MemberState) -> Readiness {
        let has_started = round.has_takeover_started(state);
        let backoff =
            if has_started { self.backoff / URGENT_BACKOFF_DIVISOR } else { self.backoff };
        let is_due = self.started.elapsed() >= backoff;
        let is_near = round.has_enough(state, |it| it.is_ready() || *it == PeerState::Checking);
        self.checks.advance(is_due && is_near).await;
        if !is_due {
            let seconds = backoff.as_secs();
            return Readiness::Blocked(format!("waiting {seconds} s after a failed takeover"));
        }
        if has_started {
            // The check needs a healthy etcd. The standby still checks the member and its data.
            return Readiness::Ready;
        }
        let members = |state: &MemberState| state.members_at(state.last_index).to_vec();
        if self.checks.state.as_ref().is_some_and(|latest| members(latest) != members(state)) {
            // The round may have missed a member.
            return Readiness::Checking;
        }
        self.checks.readiness()
    }

    /// Logs what prevents the takeover. Checks that are still running appear only in the status.
    fn explain(&mut self, own: &Readiness, round: &Round) {
        let obstacle = match own {
            Readiness::Blocked(why) => Some(why.clone()),
            _ => self.checks.copy_obstacle(),
        };
        let reasons = describe(obstacle, round);
        if reasons.is_empty() {
            self.reason.send_replace(describe_checks(round));
        } else {
            self.log(&reasons);
        }
    }

    fn log(&mut self, why: &str) {
        self.reason.send_replace(why.to_owned());
        if why != self.logged {
            warn!("etcd keeps running, and the takeover is waiting: {why}");
            why.clone_into(&mut self.logged);
        }
    }
}

impl Report {
    fn readiness(&self) -> Readiness {
        match self {
            Report::Waiting(readiness) => readiness.clone(),
            Report::StoppingAt(at) => {
                let left = at.saturating_duration_since(Instant::now());
                Readiness::Stopping { after_ms: left.as_millis() as u64 }
            }
        }
    }
}

impl PeerState {
    fn of(id: u64, response: StartResponse) -> PeerState {
        match response {
            StartResponse::Supervisor { member, readiness } if member == id => match readiness {
                Readiness::Blocked(why) => PeerState::Blocked(why),
                Readiness::Checking => PeerState::Checking,
                Readiness::Ready => PeerState::Ready,
                Readiness::Stopping { after_ms } => {
                    let left = Duration::from_millis(after_ms).min(COUNTDOWN);
                    PeerState::StoppingAt(Instant::now() + left)
                }
            },
            StartResponse::Standby(report) if report.member == id => match report.stage {
                StandbyStage::Unfenced => PeerState::Unfenced,
                StandbyStage::Fenced => PeerState::Fenced,
                StandbyStage::Voted(candidate) => PeerState::Voted(candidate),
            },
            // The standby explains a rejection.
            StartResponse::Successor(_) | StartResponse::Rejected(_) => PeerState::TakenOver,
            StartResponse::Unavailable(why) => PeerState::Blocked(why),
            _ => PeerState::Blocked("another member responds at its URLs".to_owned()),
        }
    }

    fn is_ready(&self) -> bool {
        matches!(
            self,
            PeerState::Ready | PeerState::StoppingAt(_) | PeerState::Unfenced | PeerState::Fenced
        )
    }
}

impl Round {
    async fn poll(client: &StartClient, state: &MemberState) -> Round {
        let &MemberState { cluster_id: cluster, member_id: member, commit_index, .. } = state;
        let own = memberships(state).flatten().filter(|it| it.id == member).last();
        let peer_urls = own.map(|own| own.peer_urls.join(",")).unwrap_or_default();
        let request =
            &StartRequest::Standby(StandbyQuery { cluster, member, commit_index, peer_urls });
        let others = state.members_at(state.last_index).iter().filter(|it| it.id != member);
        let queries = others.map(|other| async move {
            let urls = other.peer_urls.join(",");
            let state = match timeout(QUERY_TIMEOUT, client.send(request, &urls)).await {
                Ok(Ok(response)) => PeerState::of(other.id, response),
                Ok(Err(error)) => PeerState::Absent(error.to_string()),
                Err(_) => PeerState::Absent("timed out".to_owned()),
            };
            (other.clone(), state)
        });
        Round(join_all(queries).await).resolve_votes(member)
    }

    /// Counts a voter as ready if its chain of votes ends at the member `own` or at a ready one.
    fn resolve_votes(mut self, own: u64) -> Round {
        let ready = self.0.iter().filter(|(_, state)| state.is_ready());
        let mut candidates: Vec<_> = ready.map(|(member, _)| member.id).chain([own]).collect();
        while let Some(candidate) = candidates.pop() {
            for (member, state) in &mut self.0 {
                if *state == PeerState::Voted(candidate) {
                    *state = PeerState::Fenced;
                    candidates.push(member.id);
                }
            }
        }
        self
    }

    fn has(&self, wanted: &PeerState) -> bool {
        self.0.iter().any(|(_, state)| state == wanted)
    }

    /// Whether etcd has lost its quorum to standbys, or may never regain it because of a fence.
    fn has_takeover_started(&self, state: &MemberState) -> bool {
        self.0.iter().any(|(_, it)| matches!(it, PeerState::Fenced | PeerState::Voted(_)))
            || !self.is_minority(state, |it| *it == PeerState::Unfenced)
    }

    /// Whether all other members meet a condition. Once the takeover has started, a majority with
    /// this member is enough.
    fn has_enough(&self, state: &MemberState, condition: impl Fn(&PeerState) -> bool) -> bool {
        self.0.iter().all(|(_, it)| condition(it))
            || self.has_takeover_started(state) && self.is_minority(state, |it| !condition(it))
    }

    /// Whether the other voters that meet a condition are fewer than half of all voters.
    fn is_minority(&self, state: &MemberState, condition: impl Fn(&PeerState) -> bool) -> bool {
        let voters = state.members_at(state.last_index).iter().filter(|it| !it.is_learner).count();
        let found = self.0.iter().filter(|(member, it)| !member.is_learner && condition(it));
        2 * found.count() < voters.max(1)
    }

    /// When this member stops etcd, if it does.
    fn stop_time(&self, own: &Readiness, state: &MemberState) -> Option<Instant> {
        if matches!(own, Readiness::Blocked(_)) {
            return None;
        }
        let announced = self.0.iter().filter_map(|(_, state)| match state {
            PeerState::StoppingAt(at) => Some(*at),
            _ => None,
        });
        let is_ready = *own == Readiness::Ready && self.has_enough(state, PeerState::is_ready);
        announced.min().or_else(|| is_ready.then(|| Instant::now() + COUNTDOWN))
    }
}

/// Lists what prevents the takeover, except for checks that are still running.
fn describe(own_obstacle: Option<String>, round: &Round) -> String {
    let mut reasons = Vec::new();
    if let Some(why) = own_obstacle {
        reasons.push(format!("this member: {why}"));
    }
    for (member, state) in &round.0 {
        let name = name_of(member);
        reasons.push(text::sanitize_line(&match state {
            PeerState::Blocked(why) => format!("{name}: {why}"),
            PeerState::Absent(why) => {
                format!("{name} does not run Quicraft, or is unreachable over UDP ({why})")
            }
            PeerState::Voted(id) => format!("{name} has voted for {id:x}, which is not ready"),
            _ => continue,
        }));
    }
    reasons.join("; ")
}

/// Lists the other members that are checking, because only their own status has any details.
fn describe_checks(round: &Round) -> String {
    let checking = round.0.iter().filter(|(_, state)| *state == PeerState::Checking);
    let names = Vec::from_iter(checking.map(|(member, _)| name_of(member))).join(", ");
    if names.is_empty() { CHECKING.to_owned() } else { format!("{CHECKING} (not ready: {names})") }
}

/// The certificate for peer URLs without etcd's certificates, which nobody verifies.
fn credentials() -> Result<Credentials> {
    let identity = Identity::node("etcd-00000000-00000000", "supervisor");
    Ok(Credentials::self_signed(identity, &[], &random::bytes::<16>())?)
}

const CHECKING: &str = "the members are loading and checking their data";
/// Long enough for several queries of each other member. etcd serves in the meantime.
const COUNTDOWN: Duration = Duration::from_secs(1);
/// Shortens the backoff when etcd may have no quorum.
const URGENT_BACKOFF_DIVISOR: u32 = 10;
const PRESENT_INTERVAL: Duration = Duration::from_millis(200);
/// A member that runs only etcd may log each attempt.
const ABSENT_INTERVAL: Duration = Duration::from_secs(1);
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
