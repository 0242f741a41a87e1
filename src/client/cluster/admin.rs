//! Changes of the cluster itself, for administrators and for nodes that join: members and
//! leadership. And an administrator's look into a single node.
//!
//! **Always:** each change is sent to the leader until it is answered. A change that is sent twice
//! is made once.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::client::connections::answer::Answer;
use crate::client::connections::dial_error::To;
use crate::client::connections::retry::{self, Attempts, Request};
use crate::client::{Client, Error, LogLevel, unexpected};
use crate::proto::client::{Manage, MemberInfo};
use crate::proto::frame::FrameKind;
use crate::proto::greeting::Hello;
use crate::proto::inspect::Inspect;
use crate::task::Boxed;

impl Client {
    /// The members as the leader has them. Those of [`Client::members`] may be older.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn current_members(&self) -> Result<Vec<MemberInfo>, Error> {
        let hello = |answer| if let Answer::Hello(hello) = answer { Some(hello) } else { None };
        let (kind, what) = (FrameKind::Hello, "a question for the members");
        let asked = async {
            loop {
                let hello = self.question(kind, To::Leader, &Hello::OWN, what, hello).await?;
                if self.inner.routes.hear(&hello) {
                    return Ok(self.members());
                }
                // It does not lead and has named the leader, or there is no leader yet.
                sleep(LEADER_POLL).await;
            }
        };
        let late = Error::Timeout { may_have_happened: false, last: Some(LEADERLESS.into()) };
        timeout(self.timeout, asked).await.unwrap_or(Err(late))
    }

    /// Changes the cluster. Returns the id of the changed member once the change is committed. A
    /// transfer of leadership returns when it has begun.
    ///
    /// # Errors
    /// [`Error::Invalid`] with the reason if the cluster refuses the change. [`Error::Denied`] for
    /// a certificate without the role `admin`. [`Error::Unknown`] or [`Error::Timeout`] if the
    /// change may or may not have been made.
    pub async fn manage(&self, manage: &Manage) -> Result<u64, Error> {
        self.send_change(manage).await
    }

    fn send_change<'a>(&'a self, manage: &'a Manage) -> Boxed<'a, Result<u64, Error>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.timeout;
            let encode = |body: &mut Vec<u8>| crate::proto::encode(manage, body);
            let request =
                Request { kind: FrameKind::Manage, to: To::Leader, bytes: 0, encode: &encode };
            let mut attempts = Attempts::default();
            let asked = retry::ask(&self.inner.routes, &request, &mut attempts);
            match timeout_at(deadline, asked).await {
                Ok(Ok(answered)) => match answered.first {
                    Answer::Managed(id) => Ok(id),
                    _ => Err(unexpected(answered.node_id, "a change of the cluster")),
                },
                Ok(Err(_)) if attempts.unresolved => Err(Error::Unknown),
                Ok(Err(error)) => Err(error),
                Err(_) => Err(attempts.timeout()),
            }
        })
    }

    /// Lets a node log messages up to another level for a while: all, or those whose target begins
    /// with `target`, such as `server`. Then its configured level holds again.
    ///
    /// # Errors
    /// As [`Client::status`]; [`Error::Denied`] for a certificate without the role `admin`.
    pub async fn set_log_level(
        &self,
        node_id: u64,
        target: Option<&str>,
        level: LogLevel,
        time: Duration,
    ) -> Result<(), Error> {
        let target = target.map(str::to_owned);
        let for_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let question = Inspect::LogLevel { target, level, for_ms };
        let is_done = |answer| matches!(answer, Answer::Managed(id) if id == node_id).then_some(());
        self.inspect(node_id, &question, "a change of its log level", is_done).await
    }

    /// Fetches a node's report for the search of a fault: its newest log lines, its configuration,
    /// and the state of its machine. Returns the names and contents of the report's files.
    ///
    /// # Errors
    /// As [`Client::set_log_level`].
    pub async fn report(&self, node_id: u64) -> Result<Vec<(String, Bytes)>, Error> {
        let files = |answer| if let Answer::Report(files) = answer { Some(files) } else { None };
        self.inspect(node_id, &Inspect::Report, "a request for a report", files).await
    }

    /// Fetches a node's present metrics, as Prometheus reads them.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub async fn metrics(&self, node_id: u64) -> Result<Bytes, Error> {
        let (question, what) = (Inspect::Metrics, "a request for metrics");
        self.inspect(node_id, &question, what, Answer::only_file).await
    }

    async fn inspect<T>(
        &self,
        node_id: u64,
        question: &Inspect,
        what: &str,
        take: impl FnOnce(Answer) -> Option<T>,
    ) -> Result<T, Error> {
        self.question(FrameKind::Inspect, To::Node(node_id), question, what, take).await
    }
}

const LEADER_POLL: Duration = Duration::from_millis(20);
/// If the disks of a majority are lost, this stays so.
const LEADERLESS: &str = "nobody leads. If a majority cannot come back, a new cluster begins: \
                          docs/recover.md#the-disks-of-a-majority-are-lost";
