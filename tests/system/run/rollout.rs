//! Disturbs a supervised takeover at a chosen phase. The continuous compaction pauses meanwhile,
//! because it would invalidate each copy of etcd's data.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::Run;
use crate::lab::machine::DATA;
use crate::plan::machine_set::{MachineId, MachineSet};
use crate::plan::script::{Compaction, Phase, Shutdown};
use crate::plan::state::State;
use crate::{Result, ensure, eventually, wait};

/// Whether the supervisor of the machine in `dir` has reported that it cannot keep a copy. The
/// manual then tells the operator to suspend the compactions.
pub(super) fn lacks_copy(dir: &Path) -> bool {
    if dir.join(DATA).join("member/quicraft").exists() {
        return false;
    }
    let log = fs::read_to_string(dir.with_extension("log")).unwrap_or_default();
    let later = log.rsplit_once("its copy is discarded repeatedly");
    later.is_some_and(|(_, later)| !later.contains("stopping etcd"))
}

impl Run {
    pub(super) async fn fail_at(&mut self, phase: Phase, how: Shutdown, next: &State) -> Result {
        let line = match phase {
            Phase::Copying => "copying etcd's data",
            Phase::Copied => "copied etcd's data",
            Phase::Loaded => "loaded etcd's",
            Phase::Fencing => "fencing the data directory",
            Phase::Offered => "offering this member's log",
            Phase::Installed => "took over etcd's data",
        };
        let victim = MachineSet::from_iter([self.supervise_until(line, next).await?]);
        self.shut_down(how, victim).await?;
        let others = next.members - victim;
        for id in others.iter().filter(|_| others.is_majority_of(next.members)) {
            self.at(id, "serves without the failed member", async |it| {
                self.clients.probe(it).await
            })
            .await?;
        }
        self.start(victim).await;
        self.finish_rollout(next).await
    }

    pub(super) async fn defragment(&mut self, compaction: Compaction, next: &State) -> Result {
        let (members, copied) = (next.members, self.clients.latest());
        let first = self.supervise_until("stopping etcd for", next).await?;
        members.iter().for_each(|id| self.deployment.lab[id].suspend(true));
        let line = match compaction {
            Compaction::WithinCopy => "changes since the copy",
            Compaction::PastCopy => "discarding the copy",
        };
        let (before, user) = (self.count(first, line), format!("user{copied}"));
        self.at(first, "compacts the history", async |connection| {
            self.clients.probe(connection).await?;
            let is_past = compaction == Compaction::PastCopy;
            self.clients
                .compact(connection, if is_past { self.clients.latest() } else { copied })
                .await
        })
        .await?;
        self.deployment.etcdctl(members, "defrag --command-timeout 60s").await?;
        self.deployment.etcdctl(members, &format!("user add {user}:secret")).await?;
        let granted = self.deployment.etcdctl(members, "lease grant 3600").await?;
        let lease = granted.split(' ').nth(1).ok_or("no lease ID")?;
        members.iter().for_each(|id| self.deployment.lab[id].suspend(false));

        self.finish_rollout(next).await?;
        ensure!(self.count(first, line) > before, "{first} has not logged {line:?}");
        for via in members.iter().map(|id| MachineSet::from_iter([id])) {
            for (words, expected) in [("user list", &*user), ("lease list", lease)] {
                let listed =
                    eventually(words, async || self.deployment.etcdctl(via, words).await).await?;
                ensure!(listed.contains(expected), "`{words}` lacks {expected} at {via}");
            }
        }
        Ok(())
    }

    /// Restarts all members as supervisors, and returns the first one that logs `line`.
    async fn supervise_until(&mut self, line: &str, next: &State) -> Result<MachineId> {
        self.compactor.shutdown().await;
        let before = Vec::from_iter(next.members.iter().map(|id| (id, self.count(id, line))));
        let mut supervised = next.clone();
        supervised.supervised = next.members;
        self.replace(next.members, &supervised).await?;
        let started = Instant::now();
        loop {
            if let Some((id, _)) = before.iter().find(|(id, count)| self.count(*id, line) > *count)
            {
                return Ok(*id);
            }
            ensure!(started.elapsed() < wait::timeout(), "no member has logged {line:?}");
            sleep(Duration::from_millis(10)).await;
        }
    }

    async fn finish_rollout(&mut self, next: &State) -> Result {
        self.wait_for_takeover(next).await?;
        self.resume_compactor();
        Ok(())
    }

    fn count(&self, id: MachineId, line: &str) -> usize {
        let log = fs::read_to_string(self.deployment.lab[id].dir.with_extension("log"));
        log.unwrap_or_default().matches(line).count()
    }
}
