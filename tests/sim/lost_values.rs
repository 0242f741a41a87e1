//! Lost value files, and their repair while a node is running.
//!
//! A frontend fails the reads of lost values. The simulated clients and watches instead receive
//! nothing from a node until it has replaced its corrupt files.

use quicraft::disk::Disk;
use quicraft::proto::peer::FetchSnapshot;
use quicraft::store::Reader;

use crate::event::Event;
use crate::host::Host;
use crate::world::World;

impl Host {
    /// Whether a reader of this host's store has corrupt files.
    pub(crate) fn lacks_values(&self, reader: &Reader) -> bool {
        if self.has_bad_snapshot {
            reader.verify_files();
        }
        reader.has_corrupt_files()
    }
}

impl World {
    /// Deletes, truncates or zeroes a random selection of a node's shared files.
    pub(crate) fn lose_files(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        let permille = *self.rng.pick(&[150, 600]);
        for path in host.disk.files() {
            if path.extension().is_none_or(|it| it != "values") || !self.rng.permille(permille) {
                continue;
            }
            match self.rng.below(3) {
                // Ignore errors: the disk may be failing.
                0 => _ = host.disk.remove(&path),
                1 => host.disk.tamper(&path, |bytes| bytes.truncate(bytes.len() / 4)),
                _ => host.disk.tamper(&path, |bytes| bytes.fill(0)),
            }
            (host.is_corrupt, host.has_bad_snapshot) = (true, true);
        }
    }

    /// Zeroes the main files of a stopped node's snapshots, and their copy.
    fn lose_main_files(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        for path in host.disk.files() {
            if path.extension().is_some_and(|it| it == "snap" || it == "copy") {
                host.disk.tamper(&path, |bytes| bytes.fill(0));
                (host.is_corrupt, host.has_bad_snapshot) = (true, true);
                self.coverage.count("disk: main file lost");
            }
        }
    }

    /// Lets all nodes but one lose files, whether running or stopped. Call this on a settled
    /// cluster, in which that node has every value. Returns false if the run is not suitable.
    pub(crate) fn lose_files_on_majority(&mut self) -> bool {
        let is_unsuitable = |it: &Host| it.is_unreliable() || it.is_dead || it.is_misconfigured;
        // The remaining checks are weaker for corrupt nodes, so half of the runs are spared.
        if self.rng.coin() || self.options.changes_members || self.hosts.iter().any(is_unsuitable) {
            return false;
        }
        let intact = self.rng.below(self.hosts.len() as u64) as usize;
        for node in (0..self.hosts.len()).filter(|node| *node != intact) {
            self.coverage.count("disk: files lost on a majority");
            if self.rng.coin() {
                self.crash(node, false);
                self.schedule(1000, Event::Start { node });
                if self.rng.permille(300) {
                    self.lose_main_files(node);
                }
            }
            self.lose_files(node);
        }
        true
    }

    /// Fetches a node's lost values from a random peer, or else a snapshot if an entry needs one.
    pub(crate) fn repair_values(&mut self, at: usize) -> Option<()> {
        let node = &self.hosts[at].process.as_ref()?.node;
        let (reader, blocked) = (node.reader(), node.blocked_entry());
        (reader.has_corrupt_files() && self.rng.permille(200)).then_some(())?;
        let peer = self.rng.below(self.hosts.len() as u64) as usize;
        (peer != at && self.reaches(at, peer)).then_some(())?;
        let source = self.hosts[peer].process.as_ref()?.node.reader();
        let lost: Vec<_> = reader.lost_values().collect();
        for value in &lost {
            source.clone().export(&value.want)?.send(|fetched| !value.supply(fetched));
        }
        if lost.is_empty() || lost.iter().any(|value| value.is_supplied()) {
            self.coverage.count("repair: values replaced");
            self.hosts[at].process.as_mut()?.input.snapshot_is_corrupt = true;
        } else {
            self.fetch_snapshot(at, peer, FetchSnapshot { at_least: blocked? })?;
            self.coverage.count("repair: snapshot fetched for a blocked entry");
            self.crash(at, false);
            self.restart_later(at);
        }
        Some(())
    }
}
