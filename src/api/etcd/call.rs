//! The context of one etcd request: its caller, its deadline, and helpers that all methods use.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use super::errors::{self, Result};
use super::messages::etcdserverpb::ResponseHeader;
use super::shared::Shared;
use super::tokens::TokenDigests;
use super::wire::open_requests::ConnectionBudget;
use super::{NOT_SENT, long_reads};
use crate::auth::{Access, Verb, accesses};
use crate::batch_size::INLINE_READ_KEYS;
use crate::node::{ReadView, permissions_of};
use crate::pki::token_digest;
use crate::proto::client::Consistency;
use crate::proto::command::{Op, Outcome, Revision};
use crate::proto::txn::{Select, Step, Txn};
use crate::proto::usage::Load;
use crate::proto::users::{Login, MetadataOp, Secret};
use crate::raft::Term;
use crate::server::{Caller, Outage, Service, retry_until};
use crate::store::{ClusterMetadata, TxnOutcome};

/// The context of one etcd request.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) shared: Arc<Shared>,
    pub(super) caller: Arc<Caller>,
    /// The memory budget of the request's connection.
    pub(super) budget: Arc<ConnectionBudget>,
    /// The time at which the request arrived.
    pub(super) started: Instant,
    /// The deadline for the response.
    pub(super) deadline: Instant,
    /// Whether the response is a stream of messages.
    pub(super) is_stream: bool,
    /// Whether the JSON gateway converts the response, which it can only do with whole messages.
    pub(super) is_json: bool,
    /// The authenticated etcd user (`None` if auth is disabled), or the authentication error.
    pub(super) user: Result<Option<User>>,
    /// Whether this node's copy of the users and roles was up to date at authentication.
    pub(super) auth_is_current: bool,
    /// Whether the client asked for its stream to fail when there is no leader (`hasleader`).
    pub(super) requires_leader: bool,
    /// The node's outage when the call arrived. Such a call is served only from local data.
    pub(super) outage: Option<Outage>,
}

/// The etcd user on whose behalf a request is made.
#[derive(Clone)]
pub(super) struct User {
    pub(super) name: String,
    proof: Proof,
    /// The auth revision at which the call was authenticated.
    login_revision: u64,
    /// The auth revision from which the user's permissions were computed.
    auth_revision: u64,
}

/// What has identified a user.
#[derive(Clone)]
pub(super) enum Proof {
    Certificate,
    Token(TokenDigests),
    /// A JWT, and the user's password hash at the time of the call.
    Jwt(String, Option<Secret>),
}

impl User {
    pub(super) fn of(metadata: &ClusterMetadata, name: String, proof: Proof) -> User {
        User { name, proof, login_revision: metadata.revision, auth_revision: metadata.revision }
    }

    /// Whether the login is not revoked, as it is by a password change.
    fn is_logged_in(&self, metadata: &ClusterMetadata) -> bool {
        match &self.proof {
            Proof::Certificate => true,
            Proof::Token(digests) => metadata.user_of(&digests.id) == Some(&*self.name),
            Proof::Jwt(_, hash) => {
                metadata.users.get(&self.name).is_some_and(|it| it.password == *hash)
            }
        }
    }

    /// What the leader needs to authorize the user's requests.
    fn login(&self) -> Login {
        let token = match &self.proof {
            Proof::Certificate => None,
            Proof::Token(digests) => Some(digests.id),
            // This digest is not replicated, so the leader rejects it at any later auth revision.
            Proof::Jwt(token, _) => Some(token_digest(token)),
        };
        Login::User { name: self.name.clone(), token, auth_revision: self.auth_revision }
    }
}

/// An applied transaction, and a read view from which to read its results.
type AppliedTxn<'a> = (Txn<'a>, ReadView, TxnOutcome);

impl Call {
    pub(super) fn new(
        shared: Arc<Shared>,
        caller: Arc<Caller>,
        budget: Arc<ConnectionBudget>,
    ) -> Call {
        let started = Instant::now();
        Call {
            shared,
            caller,
            budget,
            started,
            deadline: started + REQUEST_TIMEOUT,
            is_stream: false,
            is_json: false,
            user: Ok(None),
            auth_is_current: false,
            requires_leader: false,
            outage: None,
        }
    }

    /// Returns a copy with a fresh deadline, for long-running calls such as `Lock`.
    pub(super) fn with_new_deadline(&self) -> Call {
        Call { deadline: Instant::now() + REQUEST_TIMEOUT, ..self.clone() }
    }

    /// Restarts the request timeout, after a wait that does not depend on the cluster.
    pub(super) fn reset_deadline(&mut self) {
        self.deadline = Instant::now() + REQUEST_TIMEOUT;
    }

    /// Returns a copy with the frontend's own admin permissions, for internal operations that the
    /// client is not allowed to perform directly.
    pub(super) fn as_frontend(&self) -> Call {
        let caller = Arc::clone(&self.shared.frontend);
        Call { caller, user: Ok(None), auth_is_current: true, ..self.clone() }
    }

    pub(super) fn service(&self) -> &Service {
        &self.shared.service
    }

    /// Counts a response as load on the prefix of `key`.
    pub(super) fn count_response(&self, key: &[u8], bytes: usize) {
        self.service().monitoring.prefixes.record(key, Load::response(bytes));
    }

    /// Counts a request as load on the prefix of `key`.
    pub(super) fn count_request(&self, key: &[u8], is_write: bool, request: &impl Message) {
        let prefixes = &self.service().monitoring.prefixes;
        if prefixes.is_measuring() {
            prefixes.record(key, Load::request(is_write, request.encoded_len()));
        }
    }

    /// Authorizes a read and returns a view of the store. A `serializable` read may be stale.
    pub(super) async fn read_view(
        &self,
        accesses: &[Access<'_>],
        serializable: bool,
    ) -> Result<ReadView> {
        let consistency = if serializable { Consistency::Local } else { Consistency::Linearizable };
        if !serializable {
            self.confirm_auth().await?;
        }
        let view =
            retry_until(self.deadline, || self.service().read(&self.caller, accesses, consistency));
        let view = view.await.map_err(errors::of_read)?;
        // The view may hold newer users and roles than those that authorized this request.
        self.check_auth(&view.metadata)?;
        Ok(view)
    }

    /// Like a serializable [`Call::read_view`], but fails at once if there is no readable state.
    pub(super) fn read_now(&self, accesses: &[Access<'_>]) -> Result<ReadView> {
        let view = self.service().read_now(&self.caller, accesses).map_err(errors::of_read)?;
        self.check_auth(&view.metadata)?;
        Ok(view)
    }

    /// Returns the header for a response that has no revision of its own. Its revision covers every
    /// write acknowledged before the call; even the leader needs a linearizable read for that,
    /// because it may have been replaced without knowing.
    pub(super) async fn header(&self) -> Result<ResponseHeader> {
        Ok(self.shared.header(self.read_view(&[], false).await?.at))
    }

    /// Runs a request that the leader confirms with a quorum. Unless this node is that leader, it
    /// also runs `catch_up`, at the same time if possible, so that the local revision covers every
    /// write acknowledged before the call.
    pub(super) async fn with_catch_up<T, F: Future<Output = Result<()>>>(
        &self,
        request: impl Future<Output = Result<T>>,
        catch_up: impl FnOnce() -> F,
    ) -> Result<T> {
        let Some(term) = self.leader_term() else {
            return Ok(tokio::try_join!(request, Box::pin(catch_up()))?.0);
        };
        let response = request.await?;
        if self.leader_term() != Some(term) {
            Box::pin(catch_up()).await?;
        }
        Ok(response)
    }

    /// The current term, if this node is its leader.
    fn leader_term(&self) -> Option<Term> {
        let (leader, term) = self.service().membership.leader()?;
        (leader.0 == self.service().node_id()).then_some(term)
    }

    /// Waits briefly until the local store has every write acknowledged before the call. For
    /// methods that describe this member, and so must respond even if it has no quorum or lags.
    pub(super) async fn try_catch_up(&self) {
        self.catches_up_within(CATCH_UP_TIMEOUT).await;
    }

    pub(super) async fn catches_up_within(&self, limit: Duration) -> bool {
        let service = self.service();
        let read = || service.read(&self.shared.frontend, &[], Consistency::Linearizable);
        !service.outage().is_some_and(Outage::is_lasting)
            && retry_until(Instant::now() + limit, read).await.is_ok()
    }

    /// Applies an operation exactly once, and waits until the local store has applied it.
    pub(super) async fn apply(&self, op: &Op<'_>) -> Result<Outcome> {
        if !Arc::ptr_eq(&self.caller, &self.shared.frontend) {
            self.caller.load.add(Load { writes: 1, ..Load::default() });
        }
        self.confirm_auth().await?;
        let applied = self.service().apply(&self.caller, op, self.deadline).await;
        let outcome = applied.map_err(errors::of_write)?;
        if let Outcome::Written { revision, .. } = outcome {
            self.wait_for_revision(Revision(revision)).await?;
        }
        Ok(outcome)
    }

    /// Applies an operation that creates no revision, and waits until local reads reflect it.
    pub(super) async fn apply_without_revision(&self, op: &Op<'_>) -> Result<()> {
        let term = self.leader_term();
        let outcome = self.apply(op).await?;
        if outcome != Outcome::Done {
            return Err(errors::of_outcome(outcome));
        }
        if term.is_some() && term == self.leader_term() {
            return Ok(());
        }
        let caught_up = self.service().catch_up(&self.shared.frontend, self.deadline).await;
        caught_up.map_err(|_| errors::UNKNOWN_OUTCOME.into())
    }

    /// Applies a put, a delete or a lease revocation. Returns the response header, and whether the
    /// key existed.
    pub(super) async fn write(&self, op: &Op<'_>) -> Result<(Option<ResponseHeader>, bool)> {
        match self.apply(op).await? {
            Outcome::Written { revision, existed } => {
                Ok((Some(self.shared.header(Revision(revision))), existed))
            }
            outcome => Err(errors::of_outcome(outcome)),
        }
    }

    /// Applies a transaction exactly once, and returns a read view for its results.
    pub(super) async fn transact<'a>(&self, txn: Txn<'a>) -> Result<AppliedTxn<'a>> {
        self.try_transact(txn).await?.map_err(errors::of_outcome)
    }

    /// Like `transact`, but returns the outcome if the store rejected the transaction.
    pub(super) async fn try_transact<'a>(
        &self,
        txn: Txn<'a>,
    ) -> Result<Result<AppliedTxn<'a>, Outcome>> {
        let op = Op::Transact(txn);
        let outcome = self.apply(&op).await?;
        let Outcome::Transacted { revision, has_changed, .. } = outcome else {
            return Ok(Err(outcome));
        };
        let done = TxnOutcome { revision: Revision(revision), has_changed };
        let view = self.wait_for_revision(done.revision).await?;
        let Op::Transact(txn) = op else { unreachable!("the operation must be a transaction") };
        Ok(Ok((txn, view, done)))
    }

    /// Evaluates a read-only transaction.
    pub(super) async fn query(
        &self,
        txn: &Txn<'_>,
        serializable: bool,
    ) -> Result<(ReadView, TxnOutcome)> {
        let view = self.read_view(&accesses::of_txn(txn), serializable).await?;
        // Only the revisions requested by the branch that is taken have to be valid.
        let choose = || view.reader.txn_path(txn, view.at);
        // Choosing the branch may be a long read, because comparisons can cover many keys.
        let is_long = view.reader.has_many(long_reads::ranges(txn), INLINE_READ_KEYS.get());
        let scans_values = long_reads::compares_many_values(txn);
        let chosen = long_reads::run_limited(self.service(), is_long, scans_values, choose).await?;
        for index in chosen.steps {
            if let Step::Select(Select { revision: Some(at), .. }) = txn.steps[index] {
                // Revision 0 here means that the client requested a negative revision.
                if at == 0 {
                    return Err(errors::COMPACTED.into());
                }
                revision(&view, at as i64)?;
            }
        }
        let done = TxnOutcome { revision: view.at, has_changed: false };
        Ok((view, done))
    }

    /// Returns etcd's users and roles, including every acknowledged change to them.
    pub(super) async fn metadata(&self) -> Result<Arc<ClusterMetadata>> {
        self.catch_up_all().await?;
        self.local_metadata()
    }

    /// Returns this node's copy of etcd's users and roles, which may be stale.
    pub(super) fn local_metadata(&self) -> Result<Arc<ClusterMetadata>> {
        self.service().metadata().ok_or_else(|| errors::NO_LEADER.into())
    }

    /// The error with which the client repeats this call at another member.
    pub(super) async fn reject(&self, outage: Outage) -> Status {
        sleep(RETRY_DELAY).await;
        if self.is_json { errors::of_outage(outage) } else { Status::unavailable(NOT_SENT) }
    }

    /// Waits until the local store reflects every write acknowledged so far.
    pub(super) async fn catch_up_all(&self) -> Result<()> {
        if let Some(outage) = self.outage {
            // The call has done nothing yet, because this precedes its first request to the leader.
            return Err(Box::pin(self.reject(outage)).await);
        }
        let caught_up = self.service().catch_up(&self.shared.frontend, self.deadline).await;
        caught_up.map_err(errors::of_read)?;
        self.service().auth_is_current.store(true, Ordering::Release);
        Ok(())
    }

    /// Rechecks the caller's permissions if they came from possibly stale auth state, as happens
    /// shortly after startup or after a period without a leader. Every operation that involves the
    /// leader calls this first.
    ///
    /// # Errors
    /// If the permissions have changed, or the node has an outage. The client then retries.
    pub(super) async fn confirm_auth(&self) -> Result<()> {
        if self.auth_is_current && self.outage.is_none() {
            return Ok(());
        }
        // Boxed, so that this rarely used future does not enlarge the future of every call.
        Box::pin(self.catch_up_all()).await?;
        self.recheck_auth()
    }

    /// Gives the call the permissions that `user` has in `users`.
    pub(super) fn act_as(&mut self, mut user: User, metadata: &ClusterMetadata) {
        user.auth_revision = metadata.revision;
        let permissions = metadata.has_auth.then(|| Arc::new(permissions_of(metadata, &user.name)));
        let login = if metadata.has_auth { user.login() } else { Login::Anonymous };
        let mut caller = self.caller.on_behalf_of(login, permissions);
        caller.load = self.budget.load_of_user(&user.name);
        (self.caller, self.user) = (Arc::new(caller), Ok(Some(user)));
    }

    /// Gives a long-lived call its user's current permissions. The handler must then authorize its
    /// accesses again.
    ///
    /// # Errors
    /// If the client must log in: its password has changed, or authentication has been enabled.
    pub(super) fn refresh_auth(&mut self) -> Result<()> {
        self.service().metadata().map_or(Ok(()), |metadata| self.refresh_auth_at(&metadata))
    }

    /// Like [`Call::refresh_auth`], with the users and roles of a read view.
    pub(super) fn refresh_auth_at(&mut self, metadata: &ClusterMetadata) -> Result<()> {
        let is_toggled = metadata.has_auth != self.caller.user().is_some();
        let user = match &self.user {
            Ok(Some(user)) if is_toggled || user.auth_revision != metadata.revision => {
                (!metadata.has_auth || user.is_logged_in(metadata)).then(|| user.clone())
            }
            Ok(None) if is_toggled => {
                let name = self.caller.certificate_user.as_deref();
                name.map(|name| User::of(metadata, name.to_owned(), Proof::Certificate))
            }
            Ok(_) | Err(_) => return Ok(()),
        };
        self.act_as(user.ok_or_else(|| self.auth_changed())?, metadata);
        Ok(())
    }

    /// Counts a request on a stream as a use of its auth token, as etcd does. Returns false if
    /// the token has expired, and the stream may have permissions that the token never had.
    pub(super) fn refresh_token(&self) -> bool {
        let Ok(Some(user)) = &self.user else { return true };
        let is_unchanged =
            user.auth_revision == user.login_revision || self.caller.user().is_none();
        match (&user.proof, &self.shared.jwt) {
            (Proof::Token(digests), _) => self.shared.tokens.refresh(digests) || is_unchanged,
            (Proof::Jwt(token, _), Some(jwt)) => is_unchanged || jwt.verify(token).is_ok(),
            _ => true,
        }
    }

    /// Checks that the user's permissions are unchanged.
    ///
    /// # Errors
    /// If they have changed. The client then retries.
    pub(super) fn recheck_auth(&self) -> Result<()> {
        self.service().metadata().map_or(Ok(()), |metadata| self.check_auth(&metadata))
    }

    /// Checks that the given auth state still grants the permissions that the call started with.
    fn check_auth(&self, metadata: &ClusterMetadata) -> Result<()> {
        let is_same = match &self.user {
            _ if !metadata.has_auth => true,
            Ok(Some(user)) => self.caller.user().is_some_and(|permissions| {
                metadata.revision == user.auth_revision
                    || user.is_logged_in(metadata)
                        && *permissions == permissions_of(metadata, &user.name)
            }),
            Ok(None) => false,
            Err(_) => true,
        };
        if is_same { Ok(()) } else { Err(self.auth_changed().into()) }
    }

    fn auth_changed(&self) -> errors::Error {
        if self.is_stream { errors::PERMISSIONS_CHANGED } else { errors::AUTH_OLD_REVISION }
    }

    /// Checks that the caller may perform this action on all keys.
    pub(super) fn authorize(&self, verb: Verb) -> Result<()> {
        self.caller.authorize(&[Access::all(verb)]).map_err(errors::of_read)
    }

    /// Applies a change to users or roles, and returns them once this node has applied it.
    pub(super) async fn change_users(&self, op: MetadataOp) -> Result<Arc<ClusterMetadata>> {
        self.apply_without_revision(&Op::Users(op)).await?;
        self.local_metadata()
    }

    /// Waits until the local store has reached an acknowledged revision.
    pub(super) async fn wait_for_revision(&self, revision: Revision) -> Result<ReadView> {
        let view = timeout_at(self.deadline, self.service().wait_for_revision(revision));
        view.await.map_err(|_| errors::UNKNOWN_OUTCOME.into())
    }
}

/// [`Call::try_catch_up`] for the request batches of one stream. After a failure it pauses, so that
/// a lagging node does not hold up keep-alives and watch events.
#[derive(Default)]
pub(super) struct StreamCatchUp {
    failed_at: Option<Instant>,
}

impl StreamCatchUp {
    pub(super) async fn run(&mut self, call: &Call) {
        let is_paused = self.failed_at.is_some_and(|at| at.elapsed() < STREAM_CATCH_UP_PAUSE);
        if !is_paused && !call.catches_up_within(STREAM_CATCH_UP_TIMEOUT).await {
            self.failed_at = Some(Instant::now());
        }
    }
}

/// Validates the revision that a request wants to read; 0 means the latest.
pub(super) fn revision(view: &ReadView, wanted: i64) -> Result<Revision> {
    match u64::try_from(wanted).unwrap_or(0) {
        0 => Ok(view.at),
        wanted if wanted > view.at.0 => Err(errors::FUTURE_REVISION.into()),
        wanted if wanted < view.reader.oldest().0 => Err(errors::COMPACTED.into()),
        wanted => Ok(Revision(wanted)),
    }
}

/// How long a request waits for a leader or a quorum, as in etcd.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// How long [`Call::try_catch_up`] waits.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long [`StreamCatchUp`] waits. A lease with the minimum TTL outlasts this delay.
const STREAM_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const STREAM_CATCH_UP_PAUSE: Duration = Duration::from_secs(10);
/// Spreads the 100 retries of an etcd client with one endpoint over a request timeout.
const RETRY_DELAY: Duration = Duration::from_millis(50);
