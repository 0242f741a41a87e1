//! Forwards signals to a user's command, and waits until its whole job has ended.
//!
//! # Invariants
//!
//! - A signal reaches the command once. It is not forwarded if it was sent to the process group.
//! - A process decides for itself how to stop its children. Only an orphan is signaled directly.
//! - If the command exits after a termination signal, or is killed, each orphan receives SIGTERM
//!   once, and the job ends with the last process. After a normal exit, the job has ended.

use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, getpgid, getpgrp, kill_process};
use tokio::time::{sleep, timeout};

use super::ChildCommand;
use super::processes::{self, Process};
use super::witness::Witness;
use crate::cli::console::signals::{self, Signals};
use crate::cli::console::stderr::eprint_line;

/// How long a signal is held back. A supervisor may signal this process first, and then its group.
const SETTLE_TIME: Duration = Duration::from_millis(50);
/// If the command exits this soon after Ctrl-C, its orphans are taken to be stopping too. Otherwise
/// the job has survived Ctrl-C.
const INTERRUPT_TIME: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the orphans of a job may take to exit before they are reported.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// The signals of a process that runs one command at a time.
pub(crate) struct Forwarder {
    pub(crate) signals: Signals,
    /// Without a witness, every signal is forwarded.
    witness: Option<Witness>,
    /// The mask of the signals that were sent to the group, and are yet to be received here.
    group_signals: u64,
    /// Whether to wait for orphans without reporting them.
    is_quiet: bool,
}

/// A command and its descendants.
struct Job<'c> {
    command: &'c ChildCommand,
    /// The processes at the last scan. Unless this process adopts orphans, they cannot be found in
    /// any other way once their parents have exited.
    processes: Vec<Process>,
    /// The processes whose parents do not belong to the job: the command, and its orphans.
    roots: Vec<Process>,
    /// The processes that have been asked to terminate.
    terminated: Vec<Process>,
    /// When SIGINT was last sent to the process group, and the processes that have received it.
    interrupted: Option<(Instant, Vec<Process>)>,
}

impl Forwarder {
    pub(crate) fn new(signals: Signals) -> Forwarder {
        Forwarder { signals, witness: Witness::start().ok(), group_signals: 0, is_quiet: false }
    }

    pub(crate) fn quiet(self, is_quiet: bool) -> Forwarder {
        Forwarder { is_quiet, ..self }
    }

    /// Whether a termination signal has arrived.
    pub(crate) fn is_stopping() -> bool {
        signals::last_termination().is_some()
    }

    /// Forwards signals until the job of `command` has ended.
    pub(crate) async fn wait(&mut self, command: &ChildCommand) {
        let mut job = Job {
            command,
            processes: Vec::new(),
            roots: Vec::new(),
            terminated: Vec::new(),
            interrupted: None,
        };
        loop {
            tokio::select! {
                biased;
                signal = self.signals.recv() => self.forward(vec![signal], &mut job).await,
                () = command.exited() => break,
            }
        }
        job.interrupted.take_if(|(at, _)| at.elapsed() > INTERRUPT_TIME);
        if Forwarder::is_stopping() || command.was_killed() {
            // The signal that has ended the command may not have been received yet.
            self.forward(Vec::new(), &mut job).await;
            self.wait_for_orphans(&mut job).await;
        }
    }

    async fn wait_for_orphans(&mut self, job: &mut Job<'_>) {
        let mut report_at = if self.is_quiet { None } else { Some(Instant::now() + REPORT_DELAY) };
        loop {
            job.scan();
            let orphans = job.roots.clone();
            let Some(Process { pid, .. }) = orphans.first() else { return };
            for orphan in &orphans {
                job.terminate(orphan);
            }

            if report_at.take_if(|at| *at <= Instant::now()).is_some() {
                let name = processes::name(*pid);
                eprint_line(format_args!("waiting for the command's process {pid} ({name})"));
            }
            if let Ok(signal) = timeout(POLL_INTERVAL, self.signals.recv()).await {
                self.forward(vec![signal], job).await;
            }
        }
    }

    /// Forwards the `received` signals and those that arrive within [`SETTLE_TIME`].
    async fn forward(&mut self, mut received: Vec<Signal>, job: &mut Job<'_>) {
        let collect = async {
            loop {
                let signal = self.signals.recv().await;
                if !received.contains(&signal) {
                    received.push(signal);
                }
            }
        };
        job.scan();
        tokio::select! {
            () = collect => {}
            () = sleep(SETTLE_TIME) => {}
        }

        // The next witness starts first, so that no signal misses both.
        let next = Witness::start().ok();
        if let Some(next) = &next {
            job.command.exclude(next.pid());
        }
        let witness = std::mem::replace(&mut self.witness, next);
        self.group_signals |= witness.map_or(0, Witness::into_signals);

        for signal in received {
            let has_reached_group = self.group_signals & signals::mask_of(signal) != 0;
            self.group_signals &= !signals::mask_of(signal);
            if has_reached_group {
                job.on_group_signal(signal);
            } else {
                job.send(signal);
            }
        }
    }
}

impl Job<'_> {
    fn scan(&mut self) {
        let known = self.processes.iter().filter(|process| process.is_running());
        self.processes = self.command.find_processes(known.map(|process| process.pid));
        self.terminated.retain(Process::is_running);

        let roots = self.find_roots();
        for root in &roots {
            if !self.roots.iter().any(|known| known.is_same_as(root)) {
                self.command.add_orphan(root.pid);
            }
        }
        self.roots = roots;
    }

    fn find_roots(&self) -> Vec<Process> {
        let is_in_job = |pid| self.processes.iter().any(|process| process.pid == pid);
        self.processes.iter().filter(|it| !it.parent.is_some_and(is_in_job)).copied().collect()
    }

    /// The command or, after its exit, the orphans.
    fn targets(&mut self) -> Vec<Pid> {
        self.scan();
        if !self.command.has_exited() {
            return vec![self.command.pid];
        }
        self.roots.iter().map(|root| root.pid).collect()
    }

    fn send(&mut self, signal: Signal) {
        let targets = self.targets();
        self.send_to(&targets, signal);
    }

    fn send_to(&mut self, targets: &[Pid], signal: Signal) {
        processes::send(targets, signal);
        if signal == Signal::TERM {
            self.terminated.extend(self.processes.iter().filter(|it| targets.contains(&it.pid)));
        }
    }

    /// Records who has received a signal to the process group, and forwards it to a target that has
    /// left the group.
    fn on_group_signal(&mut self, signal: Signal) {
        let own = getpgrp();
        let members = self.processes.iter().filter(|process| process.group == Some(own));
        // The background jobs of a shell script ignore SIGINT.
        let receivers = members.filter(|it| !signals::is_ignored_by(it.pid, signal)).copied();
        if signal == Signal::TERM {
            self.terminated.extend(receivers);
        } else if signal == Signal::INT {
            self.interrupted = Some((Instant::now(), receivers.collect()));
        }

        let mut targets = self.targets();
        targets.retain(|pid| getpgid(Some(*pid)) != Ok(own));
        self.send_to(&targets, signal);
    }

    fn terminate(&mut self, orphan: &Process) {
        let interrupted = self.interrupted.iter().flat_map(|(_, processes)| processes);
        if !self.terminated.iter().chain(interrupted).any(|process| process.is_same_as(orphan)) {
            // A process of another user cannot be signaled, but is still waited for.
            let _ = kill_process(orphan.pid, Signal::TERM);
            self.terminated.push(*orphan);
        }
    }
}
