//! The steps in which a client that can reach a member of the quorum, and that keeps renewing, must
//! keep its lease: in the cluster, and according to its library.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};

use super::Run;
use crate::clients::grpc::Connection;
use crate::clients::holders::{Assignment, Holder, LOADED_KEY, Margin, VALUE_LENGTH};
use crate::clients::messages::{StatusRequest, StatusResponse};
use crate::clients::workload::QUIET_KEY;
use crate::plan::machine_set::{MachineId, MachineSet};
use crate::plan::script::{Condition, Library, Role, Work};
use crate::{Result, ensure, eventually};

const TTLS: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(10)];
/// Longer than a lease lasts without a renewal.
const DURATION: Duration = Duration::from_secs(12);
/// The number of holders of each library and TTL. They start evenly spread over a renewal period.
const PHASES: u32 = 4;
/// The longest outages of the majority that a short lease must outlast, with and without an
/// election. Go's client has 3 s left when it sends a keep-alive, and needs 1.75 s of them to move
/// to another member. A split vote or an overloaded host can exceed these limits.
const FAILOVER_MAX: Duration = Duration::from_millis(2500);
const STALL_MAX: Duration = Duration::from_millis(750);
const READ_INTERVAL: Duration = Duration::from_millis(100);
/// The events fill the flow-control window of a native watch within 3 s.
const EVENT_PAUSE: Duration = Duration::from_millis(400);

/// The least margin among the holders of each library.
pub(super) type Margins = BTreeMap<Library, Margin>;

impl Run {
    /// Repeats the isolation if a lease was lost while the majority was itself unavailable.
    pub(super) async fn isolate_holders(&mut self, role: Role) -> Result<Margins> {
        eventually("the majority stays available to the holders", async || {
            let member = self.find_member(role).await?;
            let witness = (self.state.members - member).iter().next().unwrap();
            let connection = self.clients.admin.connect(witness).await?;
            let holders = self.start_holders(member).await?;

            self.deployment.lab.set(Condition::Isolated, member.into(), true);
            let outage = self.longest_outage(&connection).await;
            self.deployment.lab.set(Condition::Isolated, member.into(), false);

            self.at(member, "commits a write", async |it| self.clients.probe(it).await).await?;
            let verdict = self.stop_holders(holders, witness).await;
            if let Err(error) = &verdict {
                let limit = if role == Role::Leader { FAILOVER_MAX } else { STALL_MAX };
                ensure!(outage <= limit, "{witness} was unavailable for {outage:.1?}: {error}");
            }
            Ok(verdict)
        })
        .await?
    }

    async fn find_member(&self, role: Role) -> Result<MachineId> {
        for id in self.state.members.iter() {
            let connection = self.clients.admin.connect(id).await?;
            let status: StatusResponse =
                connection.call("Maintenance/Status", StatusRequest {}).await?;
            let is_leader = status.leader == status.header.unwrap_or_default().member_id;
            if status.leader != 0 && is_leader == (role == Role::Leader) {
                return Ok(id);
            }
        }
        Err(format!("there is no {role}").into())
    }

    /// Each holder has one lease, because a member treats all leases of a stream like the shortest
    /// one. It sends no other requests, which would make Go's client choose the member for its next
    /// keep-alive stream at random, and possibly the isolated member every time.
    async fn start_holders(&self, member: MachineId) -> Result<Vec<Holder>> {
        let others = self.state.members - member;
        let start = async |library, ttl: Duration, phase| {
            sleep(ttl / 3 * phase / PHASES).await;
            let assignment = Assignment { library, member, others, ttls: vec![ttl], work: None };
            self.start_holder(assignment).await
        };
        let mut starts = Vec::new();
        for &library in self.state.libraries() {
            for ttl in TTLS {
                starts.extend((0..PHASES).map(|phase| start(library, ttl, phase)));
            }
        }
        try_join_all(starts).await
    }

    /// Reads at a fixed rate for `DURATION`, and returns the longest time without a response.
    async fn longest_outage(&self, connection: &Connection) -> Duration {
        let (served_at, longest) = (Cell::new(Instant::now()), Cell::new(Duration::ZERO));
        let end_outage =
            || longest.update(|it| it.max(served_at.replace(Instant::now()).elapsed()));
        let reads = (0..DURATION.div_duration_f64(READ_INTERVAL) as u32).map(async |index| {
            sleep(index * READ_INTERVAL).await;
            if self.clients.read(connection, QUIET_KEY).await.is_ok() {
                end_outage();
            }
        });
        join_all(reads).await;
        end_outage();
        longest.get()
    }

    pub(super) async fn run_busy_holder(
        &mut self,
        library: Library,
        work: Work,
        member: MachineId,
    ) -> Result<Margins> {
        // The other clients would share the holder's link.
        self.workload.shutdown().await;
        // Unread streams need a fast link to fill their windows.
        self.deployment.lab.set_narrow_client_link(matches!(work, Work::Puts | Work::Gets));

        let (others, ttls) = (MachineSet::NONE, TTLS.into());
        let assignment = Assignment { library, member, others, ttls, work: Some(work) };
        let holder = self.start_holder(assignment).await?;
        if work == Work::Watches {
            self.write_events(member).await?;
        } else {
            sleep(DURATION).await;
        }
        let margins = self.stop_holders(vec![holder], member).await?;

        self.deployment.lab.set_narrow_client_link(false);
        self.compact().await?;
        Ok(margins)
    }

    /// Replaces the value that a busy holder watches, for `DURATION`.
    async fn write_events(&self, via: MachineId) -> Result {
        let end = Instant::now() + DURATION;
        while Instant::now() < end {
            let put = async |it: &Connection| self.clients.put(it, LOADED_KEY, VALUE_LENGTH).await;
            self.at(via, "commits a write", put).await?;
            sleep(EVENT_PAUSE).await;
        }
        Ok(())
    }

    async fn start_holder(&self, assignment: Assignment) -> Result<Holder> {
        let start = async || Holder::start(&self.deployment, assignment.clone()).await;
        eventually(&format!("{assignment} starts"), start).await
    }

    /// Fails if a holder has failed, or if the member `via` reports that its lease has expired.
    async fn stop_holders(&self, holders: Vec<Holder>, via: MachineId) -> Result<Margins> {
        let (mut margins, mut failures) = (Margins::new(), Vec::new());
        for mut holder in holders {
            let query = async |connection: &Connection| holder.has_leases(connection).await;
            let has_leases = self.at(via, "shows a lease", query).await?;
            match holder.stop().await {
                Ok(margin) if has_leases => {
                    let least = margins.entry(holder.assignment.library).or_insert(margin);
                    *least = least.min(margin);
                }
                Ok(_) => failures.push(format!("{}: a lease has expired", holder.assignment)),
                Err(error) => failures.push(format!("{}: {error}", holder.assignment)),
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(margins)
    }
}
