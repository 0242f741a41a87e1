//! Faults with disk images: clones, rollbacks, and salvage after the loss of an early entry. None
//! of them may start a second history.
//!
//! A rolled-back node runs in the cluster, and a clone runs next to its original (`clones`).
//! Salvaged disks and images from before the joins are only opened.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use quicraft::disk::MemDisk;
use quicraft::node::{self, Admission, Node, OpenOptions, Opening, PeerRejection};
use quicraft::proto::handshake::{TailWith, VERSIONS};
use quicraft::proto::peer::PeerHello;
use quicraft::raft::{Index, NodeId, Term};
use quicraft::wal::{self, Item, RecordContent};

use crate::clones::RunningClone;
use crate::commit_recovery::CommitBounds;
use crate::event::Event;
use crate::host::{Host, bootstrap_config};
use crate::oracle::Violation;
use crate::world::World;

type Vote = (Term, Option<NodeId>);

/// The disk images of one host.
#[derive(Default)]
pub(crate) struct Images {
    /// An image from when this node was the only member.
    first: Option<MemDisk>,
    /// An image to restore, and the node's term and vote in it.
    older: Option<(MemDisk, Vote)>,
    /// The node's term, vote and last index when it stopped.
    stopped_at: Option<(Vote, Index)>,
    was_restored: bool,
    pub(crate) clone: Option<Box<RunningClone>>,
}

impl Images {
    pub(crate) fn on_stop(&mut self, node: &Node) {
        self.stopped_at = Some((vote(node), node.core().last_index()));
    }

    /// Discards the images of a wiped host. A leader may still report its earlier rollback.
    pub(crate) fn on_wipe(&mut self) {
        *self = Images { was_restored: self.was_restored, ..Images::default() };
    }
}

fn vote(node: &Node) -> Vote {
    (node.term(), node.core().hard_state().voted_for)
}

impl Host {
    /// The durable content of the disk.
    pub(crate) fn image(&self) -> MemDisk {
        let image = self.disk.fork();
        image.crash();
        image.set_capacity(None);
        image
    }

    /// The node, if it is running and everything that it has written is durable.
    fn idle_node(&self) -> Option<&Node> {
        let process =
            self.process.as_ref().filter(|it| it.writing.is_empty() && it.work.is_empty());
        let node = &process?.node;
        let is_durable = node.core().durable_index() == node.core().last_index();
        (is_durable && !self.may_be_full() && !self.is_corrupt).then_some(node)
    }

    /// The segment of a durable entry, and the offset of a byte in its record.
    fn locate_entry(&self, wanted: Index) -> Result<Option<(PathBuf, usize)>, Violation> {
        let (mut segment, mut found) = (None, None);
        wal::dump(&self.image(), &self.dir.join("wal"), &mut |item| match item {
            Item::Segment { path, .. } => segment = Some(path),
            Item::Record { offset, content: RecordContent::Entry { index, .. }, .. }
                if index == wanted =>
            {
                found = segment.clone().map(|path| (path, offset as usize + 20));
            }
            Item::Record { .. } | Item::Corruption(_) => {}
        })
        .map_err(|error| error.to_string())?;
        Ok(found)
    }

    /// Whether a later record attests that an entry is durable. Otherwise the entry is in the last
    /// batch, where corruption can look like a torn write, however long that batch is.
    fn is_attested(&self, wanted: Index) -> Result<bool, Violation> {
        let (mut found, mut attested) = (None, 0);
        wal::dump(&self.image(), &self.dir.join("wal"), &mut |item| {
            let Item::Record { ordinal, durable, content, .. } = item else { return };
            attested = durable.max(attested);
            if matches!(content, RecordContent::Entry { index, .. } if index == wanted) {
                found = Some(ordinal);
            }
        })
        .map_err(|error| error.to_string())?;
        Ok(found.is_some_and(|ordinal| ordinal <= attested))
    }
}

impl World {
    pub(crate) fn options_on(&self, node: usize, image: &MemDisk) -> OpenOptions {
        OpenOptions {
            disk: Arc::new(image.clone()),
            ..self.hosts[node].open_options(&self.options)
        }
    }

    /// Keeps an image of the first node from before the first join.
    pub(crate) fn keep_first_image(&mut self) {
        if self.hosts[0].images.first.is_none() {
            self.hosts[0].images.first = Some(self.hosts[0].image());
        }
    }

    /// Checks that a clone knows where to ask for the original, and that an image from before the
    /// joins is recognized as soon as a member connects to it.
    pub(crate) fn clone_disk(&mut self, node: usize) -> Result<(), Violation> {
        self.start_clone(node)?;
        let host = &self.hosts[node];
        // A membership is recorded before its entry is durable, so a learner whose log is empty
        // after a crash may still have that record.
        let has_joined = |it: &&Node| it.leader().is_some() && it.core().last_index() > Index(0);
        if let Some(original) = host.idle_node().filter(has_joined) {
            let OpenOptions { disk, dir, identity, .. } = self.options_on(node, &host.image());
            let known =
                node::known_membership(&disk, &dir, identity).map_err(|it| it.to_string())?;
            let mut known: BTreeSet<NodeId> = known.contacts.into_keys().collect();
            // With etcd's flags, the member file has the node's own initial URLs.
            let own = original.core().id();
            if self.options.has_peer_urls() && original.core().membership().is_member(own) {
                known.insert(own);
            }
            if known != original.core().membership().members() {
                return Err(format!("a clone of n{} has addresses only for {known:?}", node + 1));
            }
            self.coverage.count("image: clone knows the members");
        }
        let Some(first) = self.hosts[0].images.first.take() else { return Ok(()) };
        let Ok(Opening::Ready(copy)) = node::open(self.options_on(0, &first)) else {
            return Err("the first image of n1 does not open".to_owned());
        };
        let hello = PeerHello {
            versions: VERSIONS,
            tail: TailWith::default(),
            from: NodeId(2),
            data: self.hosts[1].data(),
            to: NodeId(1),
            to_data: Some(self.hosts[0].data()),
            bootstrap: Some(bootstrap_config(&self.options)),
            peer_address: String::new(),
            client_address: String::new(),
            level: self.hosts[1].levels.highest,
        };
        self.coverage.count("image: copy from before the joins detected");
        match Admission::of(&copy.node).authorize(&hello, "n2") {
            Err(PeerRejection::Outgrown) => Ok(()),
            other => Err(format!("the first image of n1 responds to n2 with {other:?}")),
        }
    }

    /// Takes an image of a node. The rollback follows soon, because only the leader of the same
    /// term can detect it. A seed always uses the same node.
    pub(crate) fn take_older_image(&mut self) {
        let node = self.options.restored_node;
        let host = &self.hosts[node];
        let Some(idle) = host.idle_node().filter(|_| self.oracle.is_bootstrapped()) else { return };
        self.hosts[node].images.older = Some((host.image(), vote(idle)));
        let wait = self.rng.between(10_000, 300_000);
        self.schedule(wait, Event::RollBack);
    }

    /// Stops the node, so that its image may be restored, unless it has voted since.
    pub(crate) fn roll_back(&mut self) {
        let node = self.options.restored_node;
        let host = &self.hosts[node];
        let Some(now) = host.process.as_ref().map(|process| vote(&process.node)) else { return };
        if !self.is_healed && host.images.older.as_ref().is_some_and(|(_, then)| *then == now) {
            self.crash(node, false);
            self.restart_later(node);
        }
    }

    /// Restores the image of a stopped node if the cluster can tolerate that: the node forgets no
    /// vote, did not campaign in its term, and a majority of intact nodes has all of its entries.
    pub(crate) fn maybe_restore_image(&mut self, node: usize) {
        let host = &self.hosts[node];
        let (Some((_, then)), Some((now, last))) = (&host.images.older, host.images.stopped_at)
        else {
            return;
        };
        let is_stopped = host.process.is_none() && host.repair.is_none() && !host.is_superseded;
        let has_entries = |other: &&Host| {
            let core = other.process.as_ref().map(|process| process.node.core());
            let has = core.map(|core| core.hard_state().commit_index.min(core.durable_index()));
            has >= Some(last) && !other.is_corrupt && !other.was_wiped
        };
        let holders = self.hosts.iter().filter(has_entries).count();
        let is_tolerated = *then == now
            && now.1 != Some(NodeId(node as u64 + 1))
            && holders > self.options.nodes / 2
            && self.may_lose(node);
        if !is_stopped || !is_tolerated || host.is_corrupt || host.is_dead || self.is_healed {
            return;
        }
        self.coverage.count("image: restored");
        let host = &mut self.hosts[node];
        (host.disk, _) = host.images.older.take().expect("checked above");
        host.commit_bounds = CommitBounds::default();
        (host.was_wiped, host.images.was_restored) = (true, true);
    }

    /// Stops a node that a leader has found to have lost entries, until it is replaced.
    pub(crate) fn stop_outdated(&mut self, node: usize) -> Result<(), Violation> {
        let host = &self.hosts[node];
        if !host.images.was_restored && !host.is_corrupt {
            return Err(format!("n{} must rejoin, but has lost nothing", node + 1));
        }
        self.coverage.count("image: lost entries detected");
        self.crash(node, false);
        self.hosts[node].is_superseded = true;
        Ok(())
    }

    /// Stops a node, and corrupts one of the first entries of the log. Prefers the first node of a
    /// cluster that has grown, whose configuration lists no peer.
    pub(crate) fn corrupt_early_entry(&mut self, anyone: usize) -> Result<(), Violation> {
        let node = if self.options.starts_alone && self.rng.coin() { 0 } else { anyone };
        let host = &self.hosts[node];
        let Some(running) = host.idle_node() else { return Ok(()) };
        // A salvage knows only the feature levels of this build.
        if self.options.is_rolling {
            return Ok(());
        }
        if running.core().membership().last_id == 1 {
            return self.check_salvage(node);
        }
        let last = running.core().last_index().0.saturating_sub(TAIL_ENTRIES).min(30);
        if !self.may_corrupt(node) || last == 0 || running.newest_snapshot().is_some() {
            return Ok(());
        }
        let chosen = Index(1 + self.rng.below(last));
        let Some((path, offset)) = host.locate_entry(chosen)? else { return Ok(()) };
        self.coverage.count("disk: early entry corrupted");
        self.crash(node, false);
        self.hosts[node].disk.tamper(&path, |bytes| bytes[offset] ^= 1);
        self.hosts[node].is_corrupt = true;
        self.restart_later(node);
        let options = self.options_on(node, &self.hosts[node].image());
        match node::check_truncation(&options.disk, &options.dir) {
            Err(node::Error::HasOtherMembers { .. }) => self.coverage.count("salvage: refused"),
            Ok(kept) if kept.is_lossless => {}
            other => return Err(format!("n{}: salvage ends with {other:?}", node + 1)),
        }
        Ok(())
    }

    /// Checks on a corrupt copy of a single node's disk that `log salvage` reuses no revision, and
    /// that watches can detect it.
    fn check_salvage(&mut self, node: usize) -> Result<(), Violation> {
        let host = &self.hosts[node];
        let Some(running) = host.idle_node() else { return Ok(()) };
        let chosen = Index(running.core().last_index().0.saturating_sub(TAIL_ENTRIES));
        if chosen <= Index(1) || !host.is_attested(chosen)? {
            return Ok(());
        }
        let Some((path, offset)) = host.locate_entry(chosen)? else { return Ok(()) };
        let image = host.image();
        image.tamper(&path, |bytes| bytes[offset] ^= 1);
        let options = self.options_on(node, &image);
        let kept = node::truncate_log(&options.disk, &options.dir, options.log, self.now)
            .map_err(|error| format!("the salvage fails: {error}"))?;
        let opened = match node::open(options) {
            Ok(Opening::Ready(opened)) => opened,
            Ok(Opening::Repair(_)) => return Err("the salvaged node needs a repair".to_owned()),
            Err(error) => return Err(format!("the salvaged node does not start: {error}")),
        };
        let (oldest, used) = (opened.node.reader().oldest(), running.reader().revision());
        if kept.last >= running.core().last_index() {
            return Ok(());
        }
        if oldest <= used {
            return Err(format!("after a salvage, a watch can resume at revision {used}"));
        }
        // A resynchronizing watch learns from this record that keys may have been reverted.
        let recorded = opened.node.metadata().last_restore.as_ref().map(|it| it.revision);
        if recorded <= Some(used) {
            return Err(format!("a salvage after revision {used} is recorded as {recorded:?}"));
        }
        self.coverage.count("salvage: accepted");
        Ok(())
    }
}

/// The entries at the end of the WAL, whose corruption could look like a torn write.
const TAIL_ENTRIES: u64 = 40;
