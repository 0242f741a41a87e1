//! Derives a script from a seed.
//!
//! Each seed uses only a few themes, so that their steps meet often (swarm testing, Groce et al.
//! 2012). Every script ends with the steps by which an operator would recover the cluster.

use harness::rng::Rng;

use super::machine_set::{MachineId, MachineSet};
use super::script::Condition::{self, *};
use super::script::{
    BackupTool, Cache, FileFault, Memory, Mode, Prefix, Procedure, Role, Script, Setup, Shutdown,
    Step, Work,
};
use super::state::State;

const MANY_LEASES: usize = 200;
/// The number of random steps, without pauses, checks and recoveries.
const STEPS: usize = 14;
/// Limits the search in a state that allows few steps.
const ATTEMPTS_MAX: usize = 1000;

/// Proposes a step, which the current state may not allow.
type Theme = fn(&mut Generator) -> Step;

const COMMANDS: [Theme; 7] = [
    Generator::restarts,
    Generator::wipes,
    Generator::membership,
    Generator::backups,
    Generator::migration,
    Generator::file_faults,
    Generator::maintenance,
];
const CONDITIONS: [&[Condition]; 6] = [
    &[Isolated, NoDns],
    &[Undialable, NoDns, Delay],
    &[NoUdp, NoQuic, SmallMtu, Delay],
    &[FullDisk, HungDisk],
    &[FewDescriptors, IdleClients],
    &[SlowFsync, StalledReader],
];

pub(crate) fn generate(seed: u64) -> Script {
    let mut rng = Rng::new(seed);
    let setup = Setup {
        mode: *rng.pick(&[
            Mode::Tokens,
            Mode::Tokens,
            Mode::EtcdFlags,
            Mode::EtcdFlags,
            Mode::Etcd,
        ]),
        members: *rng.pick(&[1, 3, 3, 3, 3, 3, 3, 5]),
        cache: *rng.pick(Cache::ALL),
        leases: *rng.pick(&[10, MANY_LEASES]),
        memory: *rng.pick(Memory::ALL),
    };
    let themes = [*rng.pick(&COMMANDS), *rng.pick(&COMMANDS), Generator::conditions];
    let mut generator = Generator {
        conditions: [*rng.pick(&CONDITIONS), *rng.pick(&CONDITIONS)].concat(),
        last_set: MachineSet::NONE,
        rng,
        plan: Plan { state: State::new(setup), steps: Vec::new() },
    };
    for _ in 0..STEPS {
        generator.add_step(&themes);
    }
    generator.plan = generator.plan.recovered().expect("every step keeps a recovery");
    if generator.rng.permille(300) {
        generator.add_bulk_writes();
    }
    if generator.rng.permille(500) {
        generator.add_holders();
    }
    let mut steps = generator.plan.steps;
    steps.push(Step::Verify);
    Script { setup, steps }
}

struct Generator {
    rng: Rng,
    plan: Plan,
    conditions: Vec<Condition>,
    /// The machines of the latest step that had a set.
    last_set: MachineSet,
}

impl Generator {
    fn add_step(&mut self, themes: &[Theme]) {
        if self.plan.state.serving().is_empty() && self.rng.permille(200) {
            self.plan = self.plan.recovered().expect("every step keeps a recovery");
            self.plan.push(Step::Check);
        }
        for _ in 0..ATTEMPTS_MAX {
            let step = self.propose(themes);
            let mut plan = self.plan.clone();
            if plan.push(step).is_some() && plan.recovered().is_some() {
                self.plan = plan;
                if let Step::ShutDown(_, set) | Step::Wipe(set) | Step::Impose(_, set) = step {
                    self.last_set = set;
                }
                break;
            }
        }
        let ms = *self.rng.pick(&[0, 0, 0, 0, 200, 200, 200, 5000]);
        if ms > 0 {
            self.plan.push(Step::Pause { ms });
        }
        if self.rng.coin() {
            self.plan.push(Step::Check);
        }
    }

    /// Bulk writes need a cluster without other faults, so they follow the recovery.
    fn add_bulk_writes(&mut self) {
        let (mut plan, members) = (self.plan.clone(), self.plan.state.members);
        plan.push(Step::Verify);
        let unpowered = self.subset(members);
        if (members - unpowered).is_majority_of(members) {
            plan.push(Step::ShutDown(Shutdown::PowerCut, unpowered));
        }
        for condition in [NarrowLink, *self.rng.pick(&[NoUdp, Delay])] {
            if self.rng.permille(700) {
                plan.push(Step::Impose(condition, self.subset(members)));
            }
        }
        plan.push(Step::Check);
        if plan.push(Step::BulkWrites(self.one(plan.state.serving()))).is_some() {
            self.plan = plan.recovered().expect("a minority can be restarted");
        }
    }

    /// Holders also need a cluster without other faults.
    fn add_holders(&mut self) {
        let (mut plan, members) = (self.plan.clone(), self.plan.state.members);
        if self.rng.permille(300) {
            plan.push(Step::Impose(Delay, self.subset(members)));
        }
        plan.push(Step::Check);
        let library = *self.rng.pick(plan.state.libraries());
        let busy = Step::BusyHolder(library, *self.rng.pick(Work::ALL), self.one(members));
        plan.push(Step::IsolateHolders(*self.rng.pick(Role::ALL)));
        if plan.push(busy).is_some() {
            self.plan = plan.recovered().expect("a delay can be healed");
        }
    }

    fn propose(&mut self, themes: &[Theme]) -> Step {
        if !self.plan.state.on_etcd.is_empty() && self.rng.permille(400) {
            return self.migration();
        }
        if self.plan.state.fills > 0 && self.plan.state.epoch == 0 && self.rng.permille(250) {
            return self.recovery_of_full_store();
        }
        let themes = if self.rng.permille(150) { &COMMANDS } else { themes };
        self.rng.pick(themes)(self)
    }

    fn restarts(&mut self) -> Step {
        let stopped = self.plan.state.survivors() - self.plan.state.running;
        if !stopped.is_empty() && self.rng.permille(700) {
            return Step::Start(self.subset(stopped));
        }
        Step::ShutDown(*self.rng.pick(Shutdown::ALL), self.subset(self.plan.state.running))
    }

    fn wipes(&mut self) -> Step {
        let wiped = self.plan.state.wiped;
        match self.rng.below(4) {
            _ if wiped.is_empty() => Step::Wipe(self.subset(self.plan.state.members)),
            0 => Step::Remove(self.one(wiped)),
            1 => self.membership(),
            _ => Step::Start(wiped),
        }
    }

    fn membership(&mut self) -> Step {
        let members = self.plan.state.members;
        match self.rng.below(10) {
            0..4 => Step::Add(self.one(MachineSet::ALL - self.plan.state.survivors())),
            4..7 => Step::Remove(self.one(members)),
            7 => Step::Start(self.subset(MachineSet::ALL - members)),
            8 => Step::Force(self.one(members)),
            _ => self.restarts(),
        }
    }

    fn backups(&mut self) -> Step {
        match self.rng.below(7) {
            0..2 => Step::BackUp(*self.rng.pick(BackupTool::ALL)),
            2..5 => Step::Restore(self.rng.below(self.plan.state.backups.len() as u64) as usize),
            _ => self.permissions(),
        }
    }

    fn recovery_of_full_store(&mut self) -> Step {
        match self.plan.state.backups.iter().position(|backup| backup.is_full) {
            Some(index) => Step::Restore(index),
            None if self.rng.permille(200) => Step::Force(self.one(self.plan.state.members)),
            None => Step::BackUp(*self.rng.pick(BackupTool::ALL)),
        }
    }

    fn permissions(&mut self) -> Step {
        let prefix = *self.rng.pick(Prefix::ALL);
        let is_granted = self.plan.state.access.prefixes.contains(&prefix);
        if is_granted { Step::Deny(prefix) } else { Step::Grant(prefix) }
    }

    fn migration(&mut self) -> Step {
        let State { members, on_etcd, supervised, .. } = self.plan.state;
        if on_etcd.is_empty() {
            return Step::GoBack;
        }
        match self.rng.below(8) {
            0..3 => Step::TakeOver(self.subset(on_etcd)),
            3 | 4 => Step::Supervise(self.subset(on_etcd - supervised)),
            5 => Step::Undo(self.subset((members - on_etcd) | supervised)),
            _ => {
                let range_ms = *self.rng.pick(&[100, 400, 1600]);
                Step::Interrupt {
                    procedure: *self.rng.pick(Procedure::ALL),
                    how: *self.rng.pick(Shutdown::ALL),
                    victims: self.subset(members),
                    ms: self.rng.below(range_ms),
                }
            }
        }
    }

    fn file_faults(&mut self) -> Step {
        match self.rng.below(6) {
            0 => Step::Load,
            1 | 2 => self.restarts(),
            _ => {
                Step::Corrupt(*self.rng.pick(FileFault::ALL), self.subset(self.plan.state.members))
            }
        }
    }

    fn maintenance(&mut self) -> Step {
        match self.rng.below(5) {
            0 if self.rng.below(6) == 0 => Step::Fill,
            0 => Step::Load,
            1 if self.rng.coin() => Step::StallWatchers(self.one(self.plan.state.members)),
            1 => Step::Compact,
            2 => Step::Quiet,
            3 => Step::Transfer(self.one(self.plan.state.members)),
            _ => self.permissions(),
        }
    }

    fn conditions(&mut self) -> Step {
        let condition = *self.rng.pick(&self.conditions);
        match self.plan.state.under(condition) {
            MachineSet::NONE => Step::Impose(condition, self.subset(self.plan.state.members)),
            // These conditions have the most effect during bulk writes.
            _ if matches!(condition, SlowFsync | StalledReader) && self.rng.permille(300) => {
                *self.rng.pick(&[Step::Load, Step::Fill])
            }
            _ => Step::Heal(condition),
        }
    }

    /// One of the candidates, or any machine if there is no candidate.
    fn one(&mut self, candidates: MachineSet) -> MachineId {
        let candidates = if candidates.is_empty() { MachineSet::ALL } else { candidates };
        *self.rng.pick(&candidates.iter().collect::<Vec<_>>())
    }

    /// At least one machine. Faults interact most on the same machines, or on complementary ones.
    fn subset(&mut self, candidates: MachineSet) -> MachineSet {
        let set = match self.rng.below(6) {
            0 => candidates,
            1 => candidates & self.last_set,
            2 => candidates - self.last_set,
            3 => candidates.iter().filter(|_| self.rng.coin()).collect(),
            _ => MachineSet::NONE,
        };
        if set.is_empty() { self.one(candidates).into() } else { set }
    }
}

/// The steps so far, and the state after them.
#[derive(Clone)]
struct Plan {
    state: State,
    steps: Vec<Step>,
}

impl Plan {
    /// Appends a step if it is allowed.
    fn push(&mut self, step: Step) -> Option<()> {
        self.state.allows(step).then(|| {
            self.state = self.state.after(step);
            self.steps.push(step);
        })
    }

    fn push_for(&mut self, set: MachineSet, step: fn(MachineSet) -> Step) -> Option<()> {
        if set.is_empty() { Some(()) } else { self.push(step(set)) }
    }

    /// The plan with the steps that return all members to service, if there are such steps.
    fn recovered(&self) -> Option<Plan> {
        let mut plan = self.clone();
        for &condition in Condition::ALL {
            plan.push(Step::Heal(condition));
        }
        let State { members, running, on_etcd, corrupt, wiped, .. } = self.state;
        plan.push_for(members - wiped - running - on_etcd, Step::Start)?;
        plan.push_for(on_etcd, Step::TakeOver)?;
        if !wiped.is_empty() && plan.state.serving().is_empty() {
            let forced = (members - wiped - corrupt).iter().map(Step::Force);
            let restores = (0..self.state.backups.len()).rev().map(Step::Restore);
            forced.chain(restores).find_map(|step| plan.push(step))?;
        }
        if plan.state.has_etcd_flags() {
            plan.state.wiped.iter().try_for_each(|id| plan.push(Step::Remove(id)))?;
        }
        (members - plan.state.survivors()).iter().try_for_each(|id| plan.push(Step::Add(id)))?;
        Some(plan)
    }
}
