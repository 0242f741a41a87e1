//! The model of the cluster: which steps are possible, and which members must serve.
//!
//! A step is allowed only if the manual determines its outcome, so the state depends on the script
//! alone, and never on timing.

use super::access::Access;
use super::machine_set::{MACHINES, MachineId, MachineSet};
use super::script::Condition::{self, *};
use super::script::{BackupTool, FileFault, Library, Mode, Procedure, Setup, Step};

/// The conditions that may keep a member from serving. Clients must not notice the other ones.
const DISRUPTIVE: [Condition; 5] = [Isolated, Undialable, NoDns, FullDisk, HungDisk];
/// More would fill the disks.
const LOADS_MAX: usize = 3;
const FILLS_MAX: usize = 2;

#[derive(Clone)]
pub(crate) struct State {
    pub(crate) setup: Setup,
    pub(crate) members: MachineSet,
    pub(crate) running: MachineSet,
    /// The members that have lost their data directory.
    pub(crate) wiped: MachineSet,
    /// The former members that still have their data directory.
    removed: MachineSet,
    /// The members with a lost or damaged file. No quorum is expected to rely on them, because they
    /// may detect the fault at any later time.
    pub(crate) corrupt: MachineSet,
    /// The members whose process has been in contact with all other members.
    connected: MachineSet,
    /// The member whose flags list no other member. It would bootstrap again if it were wiped.
    sole_initial: MachineSet,
    /// The members that run etcd.
    pub(crate) on_etcd: MachineSet,
    /// The members of `on_etcd` whose etcd is the child of a supervisor.
    pub(crate) supervised: MachineSet,
    conditions: [MachineSet; Condition::ALL.len()],
    pub(crate) access: Access,
    /// The access that each machine's log may grant, if the machine lags.
    access_at: [Access; MACHINES],
    pub(crate) backups: Vec<Backup>,
    /// The number of restores and forced clusters so far.
    pub(crate) epoch: usize,
    pub(crate) loads: usize,
    pub(crate) fills: usize,
    had_bad_disk: bool,
    /// Whether all members have served since their last check, without a `fill`.
    is_caught_up: bool,
}

#[derive(Clone)]
pub(crate) struct Backup {
    pub(crate) tool: BackupTool,
    pub(crate) access: Access,
    /// Whether the store had filled its disks.
    pub(crate) is_full: bool,
}

impl State {
    pub(crate) fn new(setup: Setup) -> State {
        let members = MachineSet::first(setup.members);
        let members_if = |condition| if condition { members } else { MachineSet::NONE };
        State {
            setup,
            members,
            running: members,
            wiped: MachineSet::NONE,
            removed: MachineSet::NONE,
            corrupt: MachineSet::NONE,
            connected: members,
            sole_initial: members_if(setup.members == 1),
            on_etcd: members_if(setup.mode == Mode::Etcd),
            supervised: MachineSet::NONE,
            conditions: Default::default(),
            access: Access::default(),
            access_at: Default::default(),
            backups: Vec::new(),
            epoch: 0,
            loads: 1,
            had_bad_disk: false,
            is_caught_up: true,
            fills: 0,
        }
    }

    pub(crate) fn under(&self, condition: Condition) -> MachineSet {
        self.conditions[condition as usize]
    }

    pub(crate) fn has_etcd_flags(&self) -> bool {
        self.setup.mode != Mode::Tokens
    }

    /// Whether Quicraft holds the data. Otherwise, the members that run Quicraft are in standby.
    pub(crate) fn is_taken_over(&self) -> bool {
        (self.members - self.on_etcd).is_majority_of(self.members)
    }

    /// The members that have their data directory.
    pub(crate) fn survivors(&self) -> MachineSet {
        self.members - self.wiped
    }

    pub(crate) fn with_bad_disk(&self) -> MachineSet {
        self.under(FullDisk) | self.under(HungDisk)
    }

    pub(crate) fn resolves_names(&self) -> bool {
        self.under(NoDns).is_empty()
    }

    fn is_undisrupted(&self) -> bool {
        DISRUPTIVE.iter().all(|&condition| self.under(condition).is_empty())
    }

    fn is_complete(&self) -> bool {
        self.running == self.members && self.is_undisrupted()
    }

    /// Whether fsyncs are slow, and nothing else can make a write fail.
    pub(crate) fn has_only_slow_fsyncs(&self) -> bool {
        let mut imposed = Condition::ALL.iter().filter(|&&it| !self.under(it).is_empty());
        !self.under(SlowFsync).is_empty()
            && imposed.all(|it| [SlowFsync, StalledReader, Delay].contains(it))
            && self.connected - self.corrupt - self.on_etcd == self.members
    }

    /// Whether a step may take minutes.
    pub(crate) fn is_slow(&self, step: Step) -> bool {
        match step {
            // Supervisors wait 210 s in total after three failed takeovers.
            Step::Interrupt { procedure, .. } => procedure == Procedure::Supervised,
            Step::FailAt(..) | Step::Defragment(_) => true,
            // These rewrite or copy a store that fills its disk.
            Step::Fill => true,
            Step::Add(_) | Step::BackUp(_) | Step::Restore(_) | Step::Force(_) => self.fills > 0,
            // A member may have to fetch a snapshot of such a store first.
            _ => self.fills > 0 && !(self.is_caught_up && self.corrupt.is_empty()),
        }
    }

    /// The members that must serve reads and writes: a connected majority, or none.
    pub(crate) fn serving(&self) -> MachineSet {
        let voters = if self.is_taken_over() { self.members - self.on_etcd } else { self.on_etcd };
        let mut able = (self.running & voters) - self.under(Isolated) - self.with_bad_disk();
        if !self.resolves_names() {
            // A restarted member knows no addresses. If it cannot be dialed either, it may become
            // a leader that only some members reach.
            if (able - self.connected).intersects(self.under(Undialable)) {
                return MachineSet::NONE;
            }
            able = able & self.connected;
        }
        if !(able - self.corrupt).is_majority_of(self.members) {
            MachineSet::NONE
        } else if self.is_complete() {
            able
        } else {
            able - self.corrupt
        }
    }

    /// The isolated members that must still respond to serializable reads.
    pub(crate) fn serving_stale_reads(&self) -> MachineSet {
        (self.under(Isolated) & self.connected) - self.with_bad_disk() - self.corrupt
    }

    /// Whether Quicraft's commands must succeed. They address the members by name.
    fn accepts_commands(&self) -> bool {
        !self.serving().is_empty() && self.on_etcd.is_empty() && self.resolves_names()
    }

    pub(crate) fn allows(&self, step: Step) -> bool {
        let is_quicraft = self.on_etcd.is_empty();
        // A process cannot exit while it waits for its disk.
        let movable = MachineSet::ALL - self.under(HungDisk);
        match step {
            // A nearly full disk has no space for more keys, or for a copy in etcd's format.
            Step::Load | Step::GoBack if self.fills > 0 => false,
            Step::Fill => {
                is_quicraft
                    && self.accepts_commands()
                    && self.is_undisrupted()
                    && self.under(NarrowLink).is_empty()
                    && self.fills < FILLS_MAX
            }
            Step::Start(set) if self.survivors().contains(set) => {
                (movable - self.running).contains(set)
            }
            Step::Start(set) => is_quicraft && set.iter().all(|id| self.must_not_serve(id)),
            Step::ShutDown(_, set) => (self.running & movable).contains(set),
            Step::Wipe(set) => is_quicraft && (self.survivors() & movable).contains(set),
            Step::Add(id) => self.accepts_commands() && self.allows_add(id),
            Step::Remove(id) => {
                self.accepts_commands() && movable.contains(id) && self.allows_removal(id)
            }
            Step::Transfer(id) => self.accepts_commands() && self.serving().contains(id),
            Step::Deny(prefix) => {
                self.accepts_commands() && self.access.is_confined && self.access.allows(prefix)
            }
            Step::BackUp(BackupTool::Archive) => self.accepts_commands() && self.is_complete(),
            Step::Grant(_) | Step::BackUp(_) => self.accepts_commands(),
            Step::Load => !self.serving().is_empty() && self.loads < LOADS_MAX,
            Step::Compact => !self.serving().is_empty(),
            Step::StallWatchers(id) => {
                is_quicraft
                    && (self.serving() - self.corrupt - self.under(FewDescriptors)).contains(id)
            }
            Step::BulkWrites(id) => is_quicraft && self.allows_bulk_writes(id),
            Step::IsolateHolders(_) => self.allows_holders() && self.members.len() >= 3,
            Step::BusyHolder(library, _, id) => {
                self.allows_holders()
                    && self.libraries().contains(&library)
                    && self.members.contains(id)
            }
            Step::Restore(index) => {
                is_quicraft && self.is_undisrupted() && index < self.backups.len()
            }
            Step::Force(id) => {
                let candidates = self.survivors() - self.corrupt;
                is_quicraft && self.is_undisrupted() && candidates.contains(id)
            }
            Step::FailAt(..) | Step::Defragment(_) => self.allows_complete_rollout(),
            Step::TakeOver(_) | Step::Supervise(_) | Step::Undo(_) | Step::Interrupt { .. } => {
                self.allows_rollout(step)
            }
            Step::GoBack => {
                let is_intact = self.corrupt.is_empty() && self.connected == self.members;
                is_quicraft && self.has_etcd_flags() && self.is_complete() && is_intact
            }
            Step::Impose(..) | Step::Heal(_) if !movable.contains(self.restarted_by(step)) => false,
            Step::Impose(condition, set) => self.allows_condition(condition, set),
            Step::Heal(condition) => !self.under(condition).is_empty(),
            Step::Corrupt(fault, set) => is_quicraft && self.allows_corruption(fault, set),
            Step::Quiet | Step::Pause { .. } | Step::Check => true,
            Step::Verify => is_quicraft && self.is_complete(),
        }
    }

    /// Nothing but the load may cause an election, or make a request fail.
    fn allows_bulk_writes(&self, id: MachineId) -> bool {
        let mut imposed = Condition::ALL.iter().filter(|&&it| !self.under(it).is_empty());
        // TCP takes 200 ms to retransmit, and `quicraft node` has an election timeout of 300 ms.
        let has_tcp_losses = !self.under(NarrowLink).is_empty() && !self.under(NoUdp).is_empty();
        imposed.all(|it| [NarrowLink, NoUdp, Delay].contains(it))
            && (self.has_etcd_flags() || !has_tcp_losses)
            && self.serving().contains(id)
            && self.corrupt.is_empty()
            && self.fills == 0
    }

    /// A short lease outlasts only one fault, so all members must have passed a check, and nothing
    /// but the step may delay a keep-alive by more than a few round trips.
    fn allows_holders(&self) -> bool {
        Condition::ALL.iter().all(|&it| it == Delay || self.under(it).is_empty())
            && self.connected - self.corrupt - self.on_etcd == self.members
            && self.is_caught_up
            && self.fills == 0
    }

    /// With etcd's flags, there is no native port, and a pinned client uses the etcd port.
    pub(crate) fn libraries(&self) -> &'static [Library] {
        if self.has_etcd_flags() { &[Library::Go, Library::Pinned] } else { Library::ALL }
    }

    fn allows_complete_rollout(&self) -> bool {
        self.on_etcd - self.supervised == self.members && self.is_undisrupted()
    }

    /// Supervisors must not start or join a takeover between steps, because the model would not
    /// know when they do.
    fn allows_rollout(&self, step: Step) -> bool {
        let (replaced, next) = (self.members - self.on_etcd, self.after(step));
        let is_stable = next.supervised.is_empty()
            || next.supervised != next.on_etcd && next.on_etcd.is_majority_of(self.members);
        let is_possible = match step {
            Step::TakeOver(set) => self.on_etcd.contains(set) && self.running.contains(replaced),
            Step::Supervise(set) => (self.on_etcd - self.supervised).contains(set),
            Step::Undo(set) => !self.is_taken_over() && (replaced | self.supervised).contains(set),
            Step::Interrupt { procedure, victims, .. } => {
                // etcd has the TCP side of the peer port.
                let has_udp = [NoUdp, NoQuic, SmallMtu].iter().all(|&it| self.under(it).is_empty());
                !self.on_etcd.is_empty()
                    && self.running.contains(replaced)
                    && self.members.contains(victims)
                    && (procedure == Procedure::Standby || has_udp)
            }
            _ => false,
        };
        is_possible && is_stable
    }

    /// Whether a machine without a member's data must find that out: it was removed, or it is in
    /// contact with a survivor in at least one direction.
    fn must_not_serve(&self, id: MachineId) -> bool {
        let reachable = MachineSet::ALL - self.under(Isolated) - self.with_bad_disk();
        let dialable = reachable - self.under(Undialable) - self.under(NoDns);
        let witnesses = (self.connected & reachable) - self.corrupt;
        let has_contact = witnesses
            .iter()
            .any(|witness| dialable.intersects([witness, id].into_iter().collect()));
        let is_wiped = (self.wiped - self.sole_initial).contains(id);
        reachable.contains(id) && (self.removed.contains(id) || is_wiped && has_contact)
    }

    fn allows_add(&self, id: MachineId) -> bool {
        if self.has_etcd_flags() {
            self.is_complete() && !self.members.contains(id)
        } else {
            self.is_undisrupted() && !self.survivors().contains(id)
        }
    }

    fn allows_removal(&self, id: MachineId) -> bool {
        let keeps_quorum = (self.serving() - self.corrupt).is_majority_of(self.members - id);
        self.members.contains(id) && (keeps_quorum || self.rejects_removal(id))
    }

    pub(crate) fn rejects_removal(&self, id: MachineId) -> bool {
        // A corrupt member may have left the voters in order to replace itself.
        self.corrupt.is_empty() && !self.running.is_majority_of(self.members - id)
    }

    fn allows_condition(&self, condition: Condition, set: MachineSet) -> bool {
        let is_tolerated = match condition {
            // Two undialable members would have no link.
            Undialable => self.on_etcd.is_empty() && set.len() == 1,
            NoUdp | NoQuic | SmallMtu | Delay => true,
            // Copying a store that fills its disk would take too long.
            NarrowLink => self.on_etcd.is_empty() && self.fills == 0,
            StalledReader => {
                self.on_etcd.is_empty() && (self.serving() - self.corrupt).contains(set)
            }
            // The test does not examine etcd itself.
            _ => self.on_etcd.is_empty(),
        };
        is_tolerated && self.under(condition).is_empty() && self.members.contains(set)
    }

    /// Everything must stay intact on a majority, except that members may lose different files.
    fn allows_corruption(&self, fault: FileFault, set: MachineSet) -> bool {
        let is_minority = (self.survivors() - self.corrupt - set).is_majority_of(self.members);
        // On a full disk, a snapshot in progress takes the space of the key files' second copies.
        let has_key_copies = self.fills == 0 && !self.had_bad_disk;
        let is_repairable = (fault == FileFault::LoseValues
            || fault == FileFault::LoseKeys && has_key_copies)
            && self.corrupt.is_empty()
            && self.survivors().len() >= 3;
        let candidates = self.survivors() - self.with_bad_disk();
        candidates.contains(set) && (is_minority || is_repairable)
    }

    /// The members that a step restarts in order to change their limit on open files.
    pub(crate) fn restarted_by(&self, step: Step) -> MachineSet {
        match step {
            Step::Impose(FewDescriptors, set) => self.running & set,
            Step::Heal(FewDescriptors) => self.running & self.under(FewDescriptors),
            _ => MachineSet::NONE,
        }
    }

    /// The state after an allowed step.
    pub(crate) fn after(&self, step: Step) -> State {
        let mut next = self.clone();
        next.apply(step);
        next.had_bad_disk |= !next.with_bad_disk().is_empty();
        next.is_caught_up &= next.is_complete() && step != Step::Fill;
        next.connected = (next.connected & next.running) - self.restarted_by(step);
        next.access_at = next.access_at.map(|access| access.union(&next.access));
        next
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Start(set) => self.running.insert(set & self.survivors()),
            Step::ShutDown(_, set) => self.running.remove(set),
            Step::Wipe(set) => {
                self.running.remove(set);
                self.corrupt.remove(set);
                self.wiped.insert(set);
            }
            Step::Add(id) => self.add(id),
            Step::Remove(id) if !self.rejects_removal(id) => self.remove(id),
            Step::Grant(prefix) => {
                self.access.is_confined = true;
                self.access.prefixes.insert(prefix);
            }
            Step::Deny(prefix) => self.access.prefixes.retain(|&other| other != prefix),
            Step::Load => self.loads += 1,
            Step::Fill => self.fills += 1,
            Step::BackUp(tool) => {
                let (access, is_full) = (self.access.clone(), self.fills > 0);
                self.backups.push(Backup { tool, access, is_full });
            }
            Step::Restore(index) => {
                let Backup { access, .. } = self.backups[index].clone();
                self.rewind(self.members, access);
            }
            Step::Force(id) => {
                self.rewind(id.into(), self.access_at[id.0].clone());
            }
            Step::TakeOver(set) => self.take_over(set),
            Step::Interrupt { .. } | Step::FailAt(..) | Step::Defragment(_) => {
                self.take_over(self.on_etcd)
            }
            Step::Supervise(set) => {
                self.supervised.insert(set);
                self.running.insert(set);
            }
            Step::Undo(set) => {
                self.supervised.remove(set);
                self.on_etcd.insert(set);
                self.running.insert(set);
            }
            Step::GoBack => {
                self.on_etcd = self.members;
                self.removed = MachineSet::NONE;
                self.access.is_confined = false;
            }
            Step::Impose(condition, set) => self.conditions[condition as usize] = set,
            Step::Heal(condition) => self.conditions[condition as usize] = MachineSet::NONE,
            Step::Corrupt(_, set) => self.corrupt.insert(set),
            Step::Check | Step::Verify if self.is_complete() && self.serving() == self.members => {
                self.connected = self.members;
                self.is_caught_up = true;
                self.access_at.fill(self.access.clone());
            }
            _ => {}
        }
    }

    fn take_over(&mut self, set: MachineSet) {
        self.on_etcd.remove(set);
        self.supervised.remove(set);
        self.running.insert(set);
        self.connected = MachineSet::NONE;
    }

    fn add(&mut self, id: MachineId) {
        self.members.insert(id);
        self.running.insert(id);
        self.wiped.remove(id);
        self.removed.remove(id);
        self.sole_initial.remove(id);
        self.connected = MachineSet::NONE;
    }

    fn remove(&mut self, id: MachineId) {
        self.removed.insert((self.survivors() - self.corrupt) & id.into());
        for set in [&mut self.members, &mut self.running, &mut self.wiped, &mut self.corrupt] {
            set.remove(id);
        }
    }

    fn rewind(&mut self, members: MachineSet, access: Access) {
        self.members = members;
        self.running = members;
        for set in [&mut self.wiped, &mut self.removed, &mut self.corrupt, &mut self.connected] {
            *set = MachineSet::NONE;
        }
        self.sole_initial = if members.len() == 1 { members } else { MachineSet::NONE };
        self.access_at.fill(access.clone());
        self.access = access;
        self.epoch += 1;
    }
}
