//! Performs each kind of step as the manual describes it.

use std::io::Write;
use std::time::{Duration, Instant};
use std::{fs, future};

use tokio::time::sleep;

use super::Run;
use crate::clients::workload::HOT;
use crate::lab::machine::{DATA, FEW_DESCRIPTORS};
use crate::plan::machine_set::{MachineId, MachineSet};
use crate::plan::script::{Condition, Procedure, Shutdown, Step};
use crate::plan::state::State;
use crate::{Result, ensure, eventually, wait};

impl Run {
    pub(super) async fn perform(&mut self, step: Step) -> Result {
        let (next, serving) = (self.state.after(step), self.state.serving());
        self.clients.access.borrow_mut().push(self.state.access.union(&next.access));
        self.clients.tolerance.update(|it| it.during(step, &self.state));
        self.clients.has_etcd_members.set(!(self.state.on_etcd | next.on_etcd).is_empty());
        self.retain_readers(&next);
        wait::IS_SLOW_STEP.set(self.state.is_slow(step));
        match step {
            Step::Start(set) => self.start(set).await,
            Step::ShutDown(how, set) => self.shut_down(how, set).await?,
            Step::Wipe(set) => set.iter().for_each(|id| self.deployment.lab[id].wipe()),
            Step::Add(id) => self.add(id, &next).await?,
            Step::Remove(id) => self.remove(id).await?,
            Step::Transfer(id) => {
                drop(self.deployment.retry(serving, &format!("transfer {id}")).await?)
            }
            Step::Grant(prefix) | Step::Deny(prefix) => self.change_access(prefix, &next).await?,
            Step::Load => self.load(self.state.loads).await?,
            Step::Fill => self.fill(&next).await?,
            Step::Compact => self.compact().await?,
            Step::StallWatchers(id) => self.stall_watchers(id).await?,
            Step::BulkWrites(id) => self.bulk_writes(id).await?,
            Step::IsolateHolders(role) => {
                let margins = self.isolate_holders(role).await?;
                self.margins.push((step, margins));
            }
            Step::BusyHolder(library, work, id) => {
                let margins = self.run_busy_holder(library, work, id).await?;
                self.margins.push((step, margins));
            }
            Step::BackUp(tool) => self.back_up(tool).await?,
            Step::Restore(index) => self.restore(index).await?,
            Step::Force(id) => self.force(id).await?,
            Step::TakeOver(set) => self.take_over(set, &next).await?,
            Step::Supervise(set) | Step::Undo(set) => self.replace(set, &next).await?,
            Step::Interrupt { procedure, how, victims, ms } => {
                self.start_takeover(procedure).await?;
                sleep(Duration::from_millis(ms)).await;
                self.shut_down(how, victims).await?;
                self.start(victims).await;
                self.wait_for_takeover(&next).await?;
            }
            Step::FailAt(phase, how) => self.fail_at(phase, how, &next).await?,
            Step::Defragment(compaction) => self.defragment(compaction, &next).await?,
            Step::GoBack => self.go_back().await?,
            Step::Impose(Condition::StalledReader, _) => self.stall_readers(&next).await?,
            Step::Heal(Condition::StalledReader) => self.unread_lists.clear(),
            Step::Impose(condition, set) => self.set(condition, set, true),
            Step::Heal(condition) => self.set(condition, self.state.under(condition), false),
            Step::Corrupt(fault, set) => {
                for path in set.iter().filter_map(|id| self.deployment.lab[id].corrupt(fault)) {
                    let path = path.strip_prefix(&self.deployment.lab.dir)?;
                    writeln!(self.transcript, "# {}", path.display())?;
                }
            }
            Step::Quiet => self.workload.shutdown().await,
            Step::Pause { ms } => sleep(Duration::from_millis(ms)).await,
            Step::Check => self.check(serving).await?,
            Step::Verify => self.verify().await?,
        }
        if matches!(step, Step::Check | Step::Verify) {
            self.clients.tolerance.update(|it| it.after_check(&self.state, self.clients.latest()));
        }
        self.connections = Default::default();
        self.state.restarted_by(step).iter().for_each(|id| self.deployment.start(id, ""));
        self.clients.access.borrow_mut().push(next.access);
        Ok(())
    }

    /// A member that must serve, and has no corrupt file.
    pub(super) fn endpoint(&self) -> MachineId {
        (self.state.serving() - self.state.corrupt).iter().next().unwrap()
    }

    pub(super) async fn start(&mut self, machines: MachineSet) {
        machines.iter().for_each(|id| self.deployment.start(id, ""));
        if !self.state.survivors().contains(machines) {
            self.observe_without_data(machines).await;
            machines.iter().for_each(|id| self.deployment.lab[id].kill());
        }
    }

    pub(super) async fn shut_down(&mut self, how: Shutdown, machines: MachineSet) -> Result {
        let lab = &mut self.deployment.lab;
        for id in machines.iter() {
            match how {
                Shutdown::Stop => lab[id].terminate(),
                Shutdown::Kill => lab[id].kill(),
                Shutdown::PowerCut => lab[id].cut_power(),
            }
        }
        eventually("the members exit", async || {
            let running: MachineSet = machines.iter().filter(|&id| lab[id].is_running()).collect();
            ensure!(running.is_empty(), "still running: {running}");
            Ok(())
        })
        .await
    }

    async fn add(&mut self, id: MachineId, next: &State) -> Result {
        self.replicated[id.0] = Default::default();
        self.deployment.add(id, next.members, self.state.serving()).await?;
        self.at(id, "serves after joining", async |it| self.clients.read(it, HOT).await)
            .await
            .map(drop)
    }

    async fn remove(&mut self, id: MachineId) -> Result {
        let (words, serving) = (format!("member remove {id}"), self.state.serving());
        if self.state.rejects_removal(id) {
            let result = self.deployment.quicraft(serving, &words).await;
            ensure!(result.is_err(), "the cluster accepted a removal that leaves no quorum");
            return Ok(());
        }
        eventually(&format!("{id} is removed"), async || {
            match self.deployment.quicraft(serving, &words).await {
                // An earlier attempt may have succeeded without a response.
                Err(error) if self.deployment.member(serving - id, id).await?.is_some() => {
                    Err(error)
                }
                _ => Ok(()),
            }
        })
        .await?;
        self.deployment.lab[id].kill();
        Ok(())
    }

    pub(super) async fn compact(&self) -> Result {
        self.at(self.endpoint(), "compacts the history", async |connection| {
            // A put would fail on full disks.
            self.clients.read(connection, HOT).await?;
            self.clients.compact(connection, self.clients.latest()).await
        })
        .await
    }

    async fn take_over(&mut self, machines: MachineSet, next: &State) -> Result {
        self.replace(machines, next).await?;
        self.wait_for_takeover(next).await
    }

    /// Restarts machines with the programs that they have in the next state.
    pub(super) async fn replace(&mut self, machines: MachineSet, next: &State) -> Result {
        self.shut_down(Shutdown::Stop, machines).await?;
        self.deployment.on_etcd = next.on_etcd;
        self.deployment.supervised = next.supervised;
        self.start(machines).await;
        Ok(())
    }

    /// Replaces all etcd members, and returns when the takeover starts.
    async fn start_takeover(&mut self, procedure: Procedure) -> Result {
        let State { on_etcd, supervised, running, .. } = self.state;
        let mut next = self.state.after(Step::TakeOver(on_etcd));
        if procedure == Procedure::Standby {
            return self.replace(on_etcd, &next).await;
        }
        next.supervised = on_etcd;
        let first = on_etcd.iter().next().unwrap();
        let stops = |run: &Run| {
            let log = fs::read_to_string(run.deployment.lab[first].dir.with_extension("log"));
            let log = log.unwrap_or_default();
            let lines = ["stopping etcd for", "stopping etcd, because", "stopped etcd, because"];
            lines.iter().flat_map(|line| log.matches(line)).count()
        };
        let (before, started) = (stops(self), Instant::now());
        self.replace(on_etcd - (supervised & running), &next).await?;
        // The interval of `eventually` would soon be longer than a takeover.
        while stops(self) == before || self.deployment.lab[first].has_child() {
            ensure!(started.elapsed() < wait::timeout(), "{first} does not stop etcd");
            sleep(Duration::from_millis(25)).await;
        }
        Ok(())
    }

    /// An unfinished takeover needs particular members, so the next step waits for its end.
    pub(super) async fn wait_for_takeover(&self, next: &State) -> Result {
        for id in (next.serving() - next.on_etcd).iter() {
            let node_dir = self.deployment.lab[id].dir.join(DATA).join("member/quicraft");
            self.at(id, "serves after the takeover", async |connection| {
                ensure!(node_dir.exists(), "it still has etcd's data");
                self.clients.probe(connection).await
            })
            .await?;
        }
        Ok(())
    }

    async fn go_back(&mut self) -> Result {
        let members = self.state.members;
        // The conversion refuses a member that has stopped in the middle of a compaction.
        self.compactor.shutdown().await;
        self.check(members).await?;
        self.shut_down(Shutdown::Stop, members).await?;
        self.resume_compactor();
        for id in members.iter() {
            self.deployment.offline(id, &format!("migrate to-etcd {DATA}")).await?;
        }
        self.deployment.on_etcd = members;
        self.deployment.supervised = MachineSet::NONE;
        self.start(members).await;
        for id in members.iter() {
            self.at(id, "serves with etcd", async |it| self.clients.probe(it).await).await?;
        }
        Ok(())
    }

    fn set(&mut self, condition: Condition, machines: MachineSet, is_imposed: bool) {
        self.deployment.lab.set(condition, machines, is_imposed);
        if condition != Condition::IdleClients {
            return;
        }
        self.idle_clients.abort_all();
        for id in machines.iter().filter(|_| is_imposed) {
            let identity = self.clients.admin.clone();
            self.idle_clients.spawn_local(async move {
                let mut connections = Vec::new();
                for _ in 0..FEW_DESCRIPTORS {
                    connections.push(
                        eventually("a connection", async || identity.connect(id).await).await,
                    );
                }
                future::pending().await
            });
        }
    }
}
