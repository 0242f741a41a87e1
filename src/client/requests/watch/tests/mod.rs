//! Checks the decisions of a watch against a model of the cluster, with every fault and every pair
//! of faults at every step, and with random longer sequences.
//!
//! The property: a copy built from the changes equals the store at the revision that the watch
//! reports, or the watch has returned an error. A watch that fills gaps must restore it after
//! `Compacted`. Once the faults end, every watch that has not failed catches up, even if each of
//! its reads takes longer than the history lasts.

mod cluster;

use proptest::prelude::*;

use self::cluster::{Cluster, Fault, KEYS, State, Store, Write};
use super::Settings;
use super::backlog::Backlog;
use super::state::{Action, WatchState};
use crate::client::data::rows::Change;
use crate::client::{ChangeKinds, Error, Revision, key, range};
use crate::test_size::test_size;

const FAULTS: [Fault; 9] = [
    Fault::Disconnect,
    Fault::LaggingNode,
    Fault::Compaction,
    Fault::CompactionDuringRead,
    Fault::Restore,
    Fault::RestoreWithoutSkip,
    Fault::Salvage,
    Fault::Rebuild { writes: 2 },
    Fault::Rebuild { writes: 25 },
];
/// The number of steps during which faults are injected and keys are written.
const STEPS: usize = 10;
/// The number of further steps within which a watch must catch up.
const CATCH_UP_STEPS: usize = 100;

/// Every combination of the options of a watch.
fn all_settings() -> Vec<Settings> {
    let mut all = Vec::new();
    for keys in [range("a", "e"), key("a").into()] {
        for kinds in [ChangeKinds::All, ChangeKinds::Puts, ChangeKinds::Deletes] {
            let plain = Settings {
                keys: keys.clone(),
                since: None,
                kinds,
                sends_initial: false,
                fills_gaps: false,
            };
            all.push(Settings { sends_initial: true, fills_gaps: true, ..plain.clone() });
            for since in [None, Some(2), Some(5)] {
                all.push(Settings { since, ..plain.clone() });
                all.push(Settings { since, fills_gaps: true, ..plain.clone() });
            }
        }
    }
    all
}

/// A way to take changes from a watch.
type Take = fn(&mut Backlog) -> Option<Vec<Change>>;
const TAKES: [Take; 2] = [|backlog| Some(vec![backlog.take_change()?]), Backlog::take_revision];

/// The caller of a watch, which maintains a copy of the keys.
struct Caller<'s> {
    settings: &'s Settings,
    /// The revision that the watch has reported last.
    revision: Revision,
    /// The keys at that revision; `None` if the caller has to read them.
    copy: Option<State>,
    /// The changes since then.
    changes: Vec<Write>,
    /// Whether they are the current values or the net effect of a gap.
    is_net_effect: bool,
    take: Take,
}

impl Caller<'_> {
    /// Takes everything from the watch. `store` is the one that has served it.
    fn drain(&mut self, watch: &mut WatchState, store: &Store) {
        loop {
            if watch.backlog.revision() != self.revision {
                self.revision = watch.backlog.revision();
                self.check(store);
            }

            if watch.backlog.take_gap().is_err() {
                self.is_net_effect = true;
                if !self.settings.fills_gaps {
                    self.copy = None;
                }
            } else if let Some(changes) = (self.take)(&mut watch.backlog) {
                self.changes.extend(changes.iter().map(write_of));
            } else {
                return;
            }
        }
    }

    fn check(&mut self, store: &Store) {
        let Settings { keys, kinds, .. } = self.settings;
        let expected = store.state(keys, self.revision);
        let changes = std::mem::take(&mut self.changes);
        let is_net_effect = std::mem::take(&mut self.is_net_effect);
        let Some(mut copy) = self.copy.replace(expected.clone()) else { return };

        for (number, change) in changes.iter().enumerate() {
            assert!(kinds.has(change.2.is_some()), "{change:?} was not requested");
            assert!(is_net_effect || !changes[..number].contains(change), "{change:?} is repeated");
            assert!(is_net_effect || store.writes.contains(change), "{change:?} did not happen");
            match *change {
                (revision, key, Some(value)) => copy.insert(key, (revision, value)),
                (_, key, None) => copy.remove(key),
            };
        }
        for key in KEYS {
            let [own, stored] = [&copy, &expected].map(|state| state.get(key).map(|row| row.1));
            let is_reported = kinds.has(stored.is_some());
            assert!(own == stored || !is_reported, "{key} at {}: {changes:?}", self.revision);
        }
    }
}

fn write_of(change: &Change) -> Write {
    let key = KEYS.into_iter().find(|key| change.key == key).unwrap();
    let value = change.now.as_ref().map(|row| str::from_utf8(&row.value).unwrap().parse().unwrap());
    (change.revision, key, value)
}

/// Runs a watch with these faults, each before the step with its number.
fn run(settings: &Settings, faults: &[(usize, Fault)], seed: u64) {
    let _context = Context(settings, faults, seed);
    let mut cluster = Cluster::new(settings.keys.clone(), seed);
    cluster.has_slow_reads = seed % 2 == 1;
    let mut caller = Caller {
        settings,
        revision: 0,
        copy: settings.sends_initial.then(State::new),
        changes: Vec::new(),
        is_net_effect: settings.sends_initial,
        take: TAKES[seed as usize % TAKES.len()],
    };
    if let Some(since) = settings.since {
        cluster.bind();
        caller.revision = since - 1;
        caller.copy = Some(cluster.store.state(&settings.keys, since - 1));
    }

    let mut watch = WatchState::new(settings);
    let mut served = cluster.store.clone();
    for step in 0..STEPS + CATCH_UP_STEPS {
        for (_, fault) in faults.iter().filter(|(at, _)| *at == step) {
            cluster.inject(*fault);
        }
        if step < STEPS && step % 2 == 1 {
            cluster.write(1);
        }

        let action = match watch.action() {
            Ok(action) => action,
            Err(error) => return check_failure(settings, faults, &error),
        };
        watch.step(cluster.perform(action));
        if !matches!(action, Action::FindRestore { .. }) {
            served.clone_from(&cluster.store);
        }
        caller.drain(&mut watch, &served);

        let is_idle = action == Action::Receive && watch.action() == Ok(Action::Receive);
        if step >= STEPS && is_idle && caller.revision == cluster.store.revision {
            return caller.check(&cluster.store);
        }
    }
    panic!("the watch has not caught up: {watch:?}");
}

/// Checks that the watch had a reason to fail.
fn check_failure(settings: &Settings, faults: &[(usize, Fault)], error: &Error) {
    assert!(matches!(error, Error::WatchBroken { .. }));
    if settings.fills_gaps {
        // Only a fault before the first read keeps a watch from learning the keys.
        let is_early = faults.iter().any(|(at, _)| *at <= 1);
        assert!(settings.since.is_some_and(|since| since > 2) && is_early, "{error}");
    } else {
        let reuses_revisions =
            |fault| matches!(fault, Fault::Rebuild { .. } | Fault::RestoreWithoutSkip);
        assert!(faults.iter().any(|&(_, fault)| reuses_revisions(fault)), "{error}");
    }
}

/// Prints the parameters of a run that fails.
struct Context<'a>(&'a Settings, &'a [(usize, Fault)], u64);

impl Drop for Context<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{:?}\nfaults: {:?}\nseed: {}", self.0, self.1, self.2);
        }
    }
}

fn single_faults() -> Vec<(usize, Fault)> {
    (0..STEPS).flat_map(|step| FAULTS.map(|fault| (step, fault))).collect()
}

#[test]
fn a_copy_is_right_after_any_fault_at_any_step() {
    for settings in all_settings() {
        for seed in 0..test_size(6, 30) {
            run(&settings, &[], seed);
            for fault in single_faults() {
                run(&settings, &[fault], seed);
            }
        }
    }
}

#[test]
fn a_copy_is_right_after_any_two_faults() {
    let faults = single_faults();
    let mut seed = 0;
    for settings in all_settings() {
        for first in &faults {
            for second in faults.iter().filter(|second| second.0 >= first.0) {
                seed += 1;
                // The quick tier tries each pair with some of the settings.
                if seed % test_size(11, 1) == 0 {
                    run(&settings, &[*first, *second], seed);
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_size(3000, 100_000)))]

    #[test]
    fn a_copy_is_right_after_many_faults(
        settings in prop::sample::select(all_settings()),
        faults in prop::collection::vec(prop::sample::select(single_faults()), 3..8),
        seed in 0..1_000_000_u64,
    ) {
        run(&settings, &faults, seed);
    }
}
