//! Backups, restores and forced clusters, on the disks that held the store.

use std::fs;

use super::Run;
use crate::clients::compaction::Compactions;
use crate::clients::grpc::Connection;
use crate::clients::history::{RecoveryPoint, Revision};
use crate::clients::workload::HOT;
use crate::plan::machine_set::{MachineId, MachineSet};
use crate::plan::script::BackupTool;
use crate::{Result, eventually};

impl Run {
    pub(super) async fn back_up(&mut self, tool: BackupTool) -> Result {
        let (id, serving, deployment) = (self.endpoint(), self.state.serving(), &self.deployment);
        let commit =
            async || self.at(id, "commits a write", async |it| self.clients.probe(it).await).await;
        let path = format!("{}/backup{}", crate::lab::SCRATCH, self.backups.len());
        let (save, before) = (format!("snapshot save {path}"), commit().await?);
        let (source, revisions) = match tool {
            BackupTool::Quicraft => {
                deployment.retry(serving, &save).await?;
                (path, before..=commit().await?)
            }
            BackupTool::Etcdctl => {
                let attempt = async || deployment.etcdctl(id.into(), &save).await;
                eventually("etcdctl saves a snapshot", attempt).await?;
                (path, before..=commit().await?)
            }
            BackupTool::Archive => {
                let target = deployment.lab.dir.join(&path);
                fs::create_dir(&target)?;
                deployment.retry(serving, &format!("backup enable {}", target.display())).await?;
                deployment.retry(serving, "backup now").await?;
                let revision = commit().await?;
                deployment.retry(serving, "backup disable").await?;
                (format!("{path} --revision {revision}"), revision..=revision)
            }
        };
        self.backups.push((source, RecoveryPoint { epoch: self.state.epoch, revisions }));
        Ok(())
    }

    pub(super) async fn restore(&mut self, index: usize) -> Result {
        let ((source, point), members) = (self.backups[index].clone(), self.state.members);
        self.abandon_cluster(MachineSet::NONE).await;
        self.deployment.restore(members, &source).await?;
        self.check_recovery(members, &point).await?;
        if self.state.backups[index].tool == BackupTool::Archive {
            self.deployment.retry(members, "backup disable").await?;
        }
        Ok(())
    }

    pub(super) async fn force(&mut self, id: MachineId) -> Result {
        let revisions = self.replicated[id.0].durable..=Revision::MAX;
        self.abandon_cluster(id.into()).await;
        self.deployment.start(id, "--force-new-cluster");
        self.deployment.wait_for_recovery(id).await?;
        self.check_recovery(id.into(), &RecoveryPoint { epoch: self.state.epoch, revisions })
            .await?;
        // The flag takes effect again only after a start without it.
        self.deployment.start(id, "");
        self.at(id, "restarts", async |it| self.clients.read(it, HOT).await).await.map(drop)
    }

    /// Kills all members, and empties all machines but `kept`. Only the watches keep running.
    async fn abandon_cluster(&mut self, kept: MachineSet) {
        self.workload.shutdown().await;
        self.compactor.shutdown().await;
        self.revoked_readers.clear();
        if let Some(native) = self.native.take() {
            native.close().await;
        }
        kept.iter().for_each(|id| self.deployment.lab[id].kill());
        (MachineSet::ALL - kept).iter().for_each(|id| self.deployment.lab[id].reinstall());
        self.clients.history.borrow_mut().start_epoch();
        // The first revision is unknown until the new cluster serves.
        self.clients.compactions.replace(Compactions::starting_at(Revision::MAX - 1));
        self.clients.leases.borrow_mut().clear();
        self.replicated = Default::default();
    }

    async fn check_recovery(&mut self, members: MachineSet, point: &RecoveryPoint) -> Result {
        // Each member reads the hot keys, and some of the other prefixes.
        let prefixes =
            self.clients.prefixes().into_iter().chain(members.iter().map(|_| HOT.to_owned()));
        for (prefix, id) in prefixes.zip(members.iter().collect::<Vec<_>>().into_iter().cycle()) {
            let read = async |it: &Connection| {
                self.clients.read_recovered(&it.with_long_timeout(), &prefix, point).await
            };
            self.at(id, "serves the recovered data", read).await?;
        }
        self.check_cache(members.iter().next().unwrap()).await?;
        self.start_compactor(self.clients.latest());
        Ok(())
    }

    /// Checks that the native watch reports the keys that the recovery has reverted.
    async fn check_cache(&self, id: MachineId) -> Result {
        let Some(cache) = &self.cache else { return Ok(()) };
        if !self.state.resolves_names() {
            return Ok(());
        }
        let rows =
            self.at(id, "serves a read", async |it| self.clients.read(it, HOT).await).await?;
        eventually("the cache has the recovered keys", async || cache.compare(&rows)).await
    }
}
