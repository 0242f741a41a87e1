//! Administrative requests: membership changes, leadership transfer and node diagnostics.
//!
//! A membership change is retried at the leader until it gets a response. Changes are idempotent,
//! so a retry does not apply one twice.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::client::connections::dial_error::Target;
use crate::client::connections::response::Response;
use crate::client::connections::retry::{self, Attempts, Request};
use crate::client::{Client, Error, LogLevel, unexpected};
use crate::proto::client::{Manage, MemberInfo};
use crate::proto::frame::FrameKind;
use crate::proto::handshake::Hello;
use crate::proto::inspect::Inspect;
use crate::task::Boxed;

impl Client {
    /// Fetches the member list from the leader. [`Client::members`] may be stale.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn current_members(&self) -> Result<Vec<MemberInfo>, Error> {
        let hello =
            |response| if let Response::Hello(hello) = response { Some(hello) } else { None };
        let kind = FrameKind::Hello;
        let what = "a member list request";
        let pending = async {
            loop {
                let hello = self.request(kind, Target::Leader, &Hello::OWN, what, hello).await?;
                if self.inner.routes.on_hello(&hello) {
                    return Ok(self.members());
                }
                // The node was not the leader and redirected us, or there is no leader yet.
                sleep(LEADER_POLL).await;
            }
        };
        let timed_out = Error::Timeout { may_have_happened: false, last: Some(LEADERLESS.into()) };
        timeout(self.timeout, pending).await.unwrap_or(Err(timed_out))
    }

    /// Changes the cluster's membership or leader. Returns the ID of the affected member once the
    /// change is committed, or once a leadership transfer has started.
    ///
    /// # Errors
    /// [`Error::Invalid`] with the reason if the cluster rejects the change. [`Error::Denied`] if
    /// the certificate lacks the `admin` role. [`Error::Unknown`] or [`Error::Timeout`] if the
    /// change may or may not have been applied.
    pub async fn manage(&self, manage: &Manage) -> Result<u64, Error> {
        self.send_change(manage).await
    }

    fn send_change<'a>(&'a self, manage: &'a Manage) -> Boxed<'a, Result<u64, Error>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.timeout;
            let encode = |body: &mut Vec<u8>| crate::proto::encode(manage, body);
            let request =
                Request { kind: FrameKind::Manage, to: Target::Leader, bytes: 0, encode: &encode };
            let mut attempts = Attempts::default();
            let pending = retry::send_with_retry(&self.inner.routes, &request, &mut attempts);
            match timeout_at(deadline, pending).await {
                Ok(Ok(response)) => match response.first {
                    Response::Managed(id) => Ok(id),
                    _ => Err(unexpected(response.node_id, "a membership change")),
                },
                Ok(Err(_)) if attempts.unresolved => Err(Error::Unknown),
                Ok(Err(error)) => Err(error),
                Err(_) => Err(attempts.timeout()),
            }
        })
    }

    /// Overrides a node's log level for the duration `time`, either for all log targets or for
    /// those that start with `target`, such as `server`.
    ///
    /// # Errors
    /// As [`Client::status`]; [`Error::Denied`] if the certificate lacks the `admin` role.
    pub async fn set_log_level(
        &self,
        node_id: u64,
        target: Option<&str>,
        level: LogLevel,
        time: Duration,
    ) -> Result<(), Error> {
        let target = target.map(str::to_owned);
        let for_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let request = Inspect::LogLevel { target, level, for_ms };
        let is_done =
            |response| matches!(response, Response::Managed(id) if id == node_id).then_some(());
        self.inspect(node_id, &request, "a log level change", is_done).await
    }

    /// Fetches a node's diagnostics bundle: its recent logs, its configuration, and the state of
    /// its machine. Returns the name and contents of each file.
    ///
    /// # Errors
    /// As [`Client::set_log_level`].
    pub async fn report(&self, node_id: u64) -> Result<Vec<(String, Bytes)>, Error> {
        let files =
            |response| if let Response::Report(files) = response { Some(files) } else { None };
        self.inspect(node_id, &Inspect::Report, "a diagnostics request", files).await
    }

    /// Fetches a node's current metrics in the Prometheus text format.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub async fn metrics(&self, node_id: u64) -> Result<Bytes, Error> {
        let request = Inspect::Metrics;
        let what = "a metrics request";
        self.inspect(node_id, &request, what, Response::only_file).await
    }

    async fn inspect<T>(
        &self,
        node_id: u64,
        request: &Inspect,
        what: &str,
        take: impl FnOnce(Response) -> Option<T>,
    ) -> Result<T, Error> {
        self.request(FrameKind::Inspect, Target::Node(node_id), request, what, take).await
    }
}

const LEADER_POLL: Duration = Duration::from_millis(20);
/// Points to the recovery guide, because no leader is ever elected if a majority of disks is lost.
const LEADERLESS: &str = "no leader. If a majority cannot be restored, bootstrap a new cluster: \
     docs/recover.md#permanent-loss-of-quorum";
