//! The steps that grant and deny prefixes, and the checks of the readers that lose a prefix.

use super::Run;
use crate::clients::CONFINED;
use crate::clients::grpc::Connection;
use crate::clients::revoked::{Outcome, RevokedReader, Target};
use crate::plan::machine_set::MachineSet;
use crate::plan::script::Prefix;
use crate::plan::state::State;
use crate::{Result, ensure, eventually};

impl Run {
    /// Grants or denies a prefix. The first grant also withdraws all other prefixes.
    pub(super) async fn change_access(&mut self, prefix: Prefix, next: &State) -> Result {
        let is_withdrawn = |it: &Prefix| self.state.access.allows(*it) && !next.access.allows(*it);
        let withdrawn: Vec<_> = Prefix::ALL.iter().copied().filter(is_withdrawn).collect();
        for &prefix in &withdrawn {
            self.start_readers(prefix).await?;
        }

        self.grant_or_deny(prefix, next.access.allows(prefix)).await?;
        self.clients.access.borrow_mut().push(next.access.clone());

        for &prefix in &withdrawn {
            let put = async |it: &Connection| self.clients.put_secret(it, prefix).await;
            self.at(self.endpoint(), "commits a write", put).await?;
        }
        Ok(())
    }

    async fn grant_or_deny(&self, prefix: Prefix, is_granted: bool) -> Result {
        let verb = if is_granted { "grant" } else { "deny" };
        let words = format!("client {verb} {CONFINED} --prefix {prefix}");
        // A forced cluster may lack an earlier grant, and `client deny` then fails.
        eventually(&format!("`quicraft {words}` takes effect"), async || {
            let result = self.deployment.quicraft(self.state.serving(), &words).await;
            let connection = self.clients.confined.connect(self.endpoint()).await?;
            let has_access = self.clients.has_access(&connection, prefix).await?;
            ensure!(has_access == is_granted, "the access is unchanged after {result:?}");
            if is_granted { result.map(drop) } else { Ok(()) }
        })
        .await
    }

    /// Starts readers at all members, and waits for those whose member must respond.
    async fn start_readers(&mut self, prefix: Prefix) -> Result {
        let mut readers = Vec::new();
        for machine in self.state.survivors().iter() {
            for &port in self.ports() {
                let target = Target { machine, port, prefix };
                readers.push(RevokedReader::start(&self.clients, &self.deployment.pki, target));
            }
        }

        let what = format!("the confined client reads and watches {prefix}");
        eventually(&what, async || self.check_started(&mut readers, prefix).await).await?;
        self.revoked_readers.append(&mut readers);
        Ok(())
    }

    async fn check_started(&self, readers: &mut [RevokedReader], prefix: Prefix) -> Result {
        let (clients, via) = (&self.clients, self.endpoint());
        // A forced cluster may lack an earlier grant.
        if !clients.has_access(&clients.confined.connect(via).await?, prefix).await? {
            return Ok(());
        }
        // Each attempt writes, because a watch misses a value that is compacted before it starts.
        clients.put_secret(&clients.admin.connect(via).await?, prefix).await?;

        let current = self.state.serving() - self.state.corrupt;
        for reader in readers {
            if current.contains(reader.target.machine) {
                reader.check_outcomes(Outcome::Permitted)?;
            } else if self.state.serving_stale_reads().contains(reader.target.machine) {
                reader.check_response()?;
            }
        }
        Ok(())
    }

    /// Stops the readers whose prefix a step makes accessible again, or whose member it removes.
    pub(super) fn retain_readers(&mut self, next: &State) {
        self.revoked_readers.retain(|RevokedReader { target, .. }| {
            !next.access.allows(target.prefix) && next.survivors().contains(target.machine)
        });
    }

    /// Checks that the readers at members which have caught up are denied, and stops them.
    pub(super) async fn check_readers(&mut self, serving: MachineSet) -> Result {
        // The native client addresses its member by name.
        if !self.state.resolves_names() {
            return Ok(());
        }
        let due = self.revoked_readers.extract_if(.., |it| serving.contains(it.target.machine));
        let mut due: Vec<_> = due.collect();
        due.iter().for_each(RevokedReader::forget_outcomes);

        eventually("the confined client is denied", async || {
            due.iter_mut().try_for_each(|reader| reader.check_outcomes(Outcome::Denied))
        })
        .await?;
        due.iter().for_each(|reader| self.clients.counts(reader.target.port).revoked += 1);
        Ok(())
    }
}
