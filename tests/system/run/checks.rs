//! What the cluster must do under the current conditions. The clients check each response.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::{Replicated, Run};
use crate::clients::counts::Counts;
use crate::clients::grpc::Connection;
use crate::clients::leases::{abandon_lease, check_expiry, check_lasting_lease};
use crate::clients::stalled::STALLED_WATCHERS;
use crate::clients::workload::{HOT, QUIET_KEY};
use crate::lab::slow_fsync::FSYNC_DELAY;
use crate::plan::machine_set::{MachineId, MachineSet};
use crate::plan::script::Condition;
use crate::{Result, ensure, eventually};

/// How long machines without a member's data are observed, unless they exit. This exceeds the time
/// that a bootstrap takes.
const OBSERVATION: Duration = Duration::from_secs(6);
const SUPERVISION_INTERVAL: Duration = Duration::from_millis(500);
/// A member needs about 100 descriptors at most, and exceeds this if it leaks the connections of
/// the stalled watchers.
const DESCRIPTORS_MAX: usize = STALLED_WATCHERS;
/// More than twice the size of a member's disk.
const MEMORY_MIB_MAX: u64 = 1024;

impl Run {
    /// Fails if a member has exited without a reason. Restarts the members that had one, as a
    /// service manager would.
    pub(super) fn supervise(&mut self) -> Result {
        // The cluster that has taken over makes the remaining etcd members exit.
        let ousted = if self.state.is_taken_over() { self.state.on_etcd } else { MachineSet::NONE };
        for id in (self.state.running - ousted - self.state.under(Condition::HungDisk)).iter() {
            let machine = &mut self.deployment.lab[id];
            if let Some(status) = machine.exit_status() {
                let line = machine.last_log_line();
                ensure!(self.state.corrupt.contains(id), "{id} has exited ({status}): {line}");
                self.deployment.start(id, "");
            }
        }
        Ok(())
    }

    /// Checks that a connected majority commits, keeps its leases and serves its watches, and that
    /// the health of every member agrees with a put.
    pub(super) async fn check(&mut self, serving: MachineSet) -> Result {
        let floor = self.clients.latest();
        for id in serving.iter() {
            self.wait_for_commit(id).await?;
        }
        let impaired = self.state.running - self.state.on_etcd - serving;
        tokio::try_join!(
            try_join_all(serving.iter().map(|id| self.check_service(id))),
            try_join_all(impaired.iter().map(|id| self.check_health_agrees_with_put(id))),
        )?;
        if let Some(id) = serving.iter().next() {
            self.at(id, "grants a lease", abandon_lease).await?;
            self.at(id, "revokes a lease", async |it| self.clients.revoke_lease(it).await).await?;
            self.check_fsync_precedes_response(id).await?;
            // An isolated member receives no writes, so its full disk does not end its watches.
            let waiting =
                self.state.under(Condition::HungDisk) | self.state.under(Condition::Isolated);
            let full = self.state.with_bad_disk() - waiting;
            self.check_watches(id, impaired - full).await?;
            self.check_native_client().await?;
            self.check_readers(serving - self.state.corrupt).await?;
        }
        for id in serving.iter() {
            let durable = self.replicated[id.0].applied;
            self.replicated[id.0] = Replicated { applied: floor, durable };
        }
        self.start_workload();
        Ok(())
    }

    async fn wait_for_commit(&mut self, id: MachineId) -> Result {
        let (clients, what) = (self.clients.clone(), format!("{id} commits a write"));
        let commit =
            eventually(&what, async || clients.probe(&clients.admin.connect(id).await?).await);
        tokio::pin!(commit);
        loop {
            tokio::select! {
                result = &mut commit => return result.map(drop),
                () = sleep(SUPERVISION_INTERVAL) => self.supervise()?,
            }
        }
    }

    async fn check_service(&self, id: MachineId) -> Result {
        let clients = &self.clients;
        self.at(id, "serves a read", async |it| clients.read(it, HOT).await).await?;
        self.at(id, "renews the leases", async |it| clients.renew_leases(it).await).await?;
        if self.state.on_etcd.contains(id) {
            return Ok(());
        }
        self.at(id, "reports that it is healthy", async |connection| {
            connection.probe("/health").await?;
            connection.probe("/readyz").await
        })
        .await?;
        eventually(&format!("{id} responds to the confined client"), async || {
            clients.try_all_prefixes(&clients.confined.connect(id).await?).await
        })
        .await
    }

    async fn check_health_agrees_with_put(&self, id: MachineId) -> Result {
        // As in etcd, a member that lacks space stays ready, so that clients can delete keys.
        let has_space = self.state.under(Condition::FullDisk).is_empty();
        let paths: &[_] = if has_space { &["/health", "/readyz"] } else { &["/health"] };
        eventually(&format!("the health of {id} agrees with a put"), async || {
            let Ok(connection) = self.clients.admin.connect(id).await else { return Ok(()) };
            for path in paths {
                if connection.probe(path).await.is_ok() {
                    let put = self.clients.probe(&connection).await;
                    put.map_err(|error| format!("{path} passes, and a put fails: {error}"))?;
                }
            }
            Ok(())
        })
        .await
    }

    async fn check_fsync_precedes_response(&self, via: MachineId) -> Result {
        if !(self.state.under(Condition::SlowFsync) - self.state.on_etcd)
            .contains(self.state.members)
        {
            return Ok(());
        }
        let timed_put = async |connection: &Connection| {
            let started = Instant::now();
            self.clients.probe(connection).await.map(|_| started.elapsed())
        };
        let elapsed = self.at(via, "commits a write", timed_put).await?;
        ensure!(elapsed >= FSYNC_DELAY, "a put took {elapsed:?}, which is less than an fsync");
        Ok(())
    }

    /// As in etcd, the watches at `blocked` members may wait for a leader or for a hung disk.
    async fn check_watches(&self, via: MachineId, blocked: MachineSet) -> Result {
        let write_both = async |connection: &Connection| {
            let revision = self.clients.put(connection, QUIET_KEY, 0).await?;
            self.clients.probe(connection).await.map(|_| revision)
        };
        let target = self.at(via, "commits a write", write_both).await?;
        eventually("every watch sees a change or an error", async || {
            self.watches.iter().try_for_each(|stream| match stream.machine.get() {
                Some(id) if blocked.contains(id) => Ok(()),
                _ => stream.check_progress(&self.clients, target),
            })
        })
        .await
    }

    async fn check_native_client(&mut self) -> Result {
        // The client may have to resolve the name of a new leader.
        if self.state.has_etcd_flags() || !self.state.resolves_names() {
            return Ok(());
        }
        eventually("the native client commits a write", async || {
            if self.native.is_none() {
                self.native = Some(self.connect_natively().await?);
            }
            if self.cache.is_none() {
                self.start_cache().await?;
            }
            self.clients.probe_natively(self.native.as_ref().unwrap()).await
        })
        .await
    }

    /// Completes a round of late watches while all members serve. Fails unless, on each port, some
    /// watch of the run has caught up and another has been canceled.
    pub(super) async fn check_late_watches(&self) -> Result {
        let id = self.state.members.iter().next().unwrap();
        self.at(id, "serves watches that start behind", async |connection| {
            self.clients.watch_late(connection, self.native.as_ref()).await?;
            for &port in self.ports() {
                let Counts { caught_up, compacted, .. } = *self.clients.counts(port);
                ensure!(caught_up > 0, "no watch has caught up on {port}");
                ensure!(compacted > 0, "no watch was canceled for a compaction on {port}");
            }
            Ok(())
        })
        .await
    }

    pub(super) async fn verify(&mut self) -> Result {
        let members = self.state.members;
        self.check(members).await?;
        self.check_late_watches().await?;
        try_join_all(members.iter().map(|id| self.verify_data(id))).await?;
        try_join_all(members.iter().map(|id| self.verify_resource_usage(id))).await?;
        self.deployment.retry(members, "status --check").await.map(drop)
    }

    async fn verify_data(&self, id: MachineId) -> Result {
        for prefix in self.clients.prefixes() {
            let read =
                async |it: &Connection| self.clients.read(&it.with_long_timeout(), &prefix).await;
            self.at(id, &format!("reads {prefix}"), read).await?;
        }
        self.at(id, "has the first lease", check_lasting_lease).await?;
        self.at(id, "deletes the keys of expired leases", check_expiry).await
    }

    async fn verify_resource_usage(&self, id: MachineId) -> Result {
        eventually(&format!("{id} releases its descriptors and memory"), async || {
            let usage = self.deployment.lab[id].resource_usage();
            let (descriptors, mib) = usage.ok_or("its process has exited")?;
            ensure!(descriptors <= DESCRIPTORS_MAX, "it has {descriptors} open descriptors");
            ensure!(mib <= MEMORY_MIB_MAX, "it uses {mib} MiB of anonymous memory");
            Ok(())
        })
        .await
    }

    /// Sends requests to machines that lack a member's data, until they exit.
    pub(super) async fn observe_without_data(&mut self, machines: MachineSet) {
        let started = Instant::now();
        while started.elapsed() < OBSERVATION
            && machines.iter().any(|id| self.deployment.lab[id].is_running())
        {
            for id in machines.iter() {
                if let Ok(connection) = self.clients.admin.connect(id).await {
                    let _ = self.clients.read(&connection, HOT).await;
                }
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
}
