//! The supervisor's event loop. One thread owns all node processes, and receives signals, log lines
//! and control requests as events.

use std::path::Path;
use std::process::Child;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use super::child::{self, Event, Reply};
use super::control::Control;
use super::files::Plan;
use super::readiness;
use super::show::{self, format_log_line, shell_word};
use crate::cli::console::{Failure, Result, Signals, counted, runtime};
use crate::pki::CA_CERT_FILE;
use crate::startup::{self, Intent, Obstacle};

/// Capacity of the event channel. When it is full, log lines are dropped and other events block.
const EVENTS_MAX: usize = 1024;
const ALL_EXITED: &str = "all nodes have exited; see the messages above and the nodes' log files";
/// A node that has not exited this long after SIGTERM is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the nodes until a signal arrives or all of them have exited unexpectedly.
pub(super) fn run(plan: Plan, control: Control) -> Result {
    let (sender, events) = sync_channel(EVENTS_MAX);
    watch_signals(sender.clone())?;
    let nodes = plan.nodes.iter().map(|_| NodeProcess::default()).collect();
    let mut supervisor = Supervisor { plan, nodes, sender, is_starting: true };
    supervisor.plan.reserved.clear();
    for index in 0..supervisor.nodes.len() {
        supervisor.start(index, false)?;
    }
    supervisor.show_help();
    readiness::report_when_writable(&supervisor.plan, supervisor.sender.clone())?;
    control.serve(supervisor.sender.clone())?;
    let ended = supervisor.run_loop(&events);
    supervisor.stop(&events);
    ended
}

/// The supervisor's record of one node of the local cluster, and its child process if running.
#[derive(Default)]
struct NodeProcess {
    process: Option<Child>,
    /// Number of times the node has been started. Events from earlier runs are ignored.
    run: u64,
    /// Whether the supervisor stopped or killed the node, as opposed to an unexpected exit.
    stop_requested: bool,
    /// The line with which the node has reported that it listens, until the cluster accepts writes.
    ready_line: Option<String>,
    /// The `quicraft cluster start` that waits for that line, or for the node's exit.
    starter: Option<Reply>,
}

impl NodeProcess {
    fn end_start(&mut self, result: Result<String, String>) {
        if let Some(reply) = self.starter.take() {
            // Ignore the error: the requester may have disconnected.
            let _ = reply.try_send(result);
        }
    }
}

struct Supervisor {
    plan: Plan,
    nodes: Vec<NodeProcess>,
    sender: SyncSender<Event>,
    /// Whether the cluster has yet to accept writes.
    is_starting: bool,
}

impl Supervisor {
    fn start(&mut self, index: usize, rejoins: bool) -> Result {
        let node = &mut self.nodes[index];
        node.run += 1;
        node.stop_requested = false;
        node.ready_line = None;
        node.process =
            Some(child::start(&self.plan, index, node.run, rejoins, self.sender.clone())?);
        Ok(())
    }

    /// Prints example commands for this cluster, ready to copy and paste.
    fn show_help(&self) {
        let plan = &self.plan;
        let data = if plan.args.data == Path::new("data") {
            String::new()
        } else {
            format!(" --data {}", shell_word(&plan.args.data))
        };
        let last = plan.nodes.last().map_or("n1", |node| &node.name);
        let nodes = counted(plan.nodes.len() as u64, "node");
        plan.notes.iter().for_each(show::line);
        // The user of a restored cluster also works with the original one, in the same terminal.
        let is_restored = plan.args.restore.source.is_some();
        let (variables, flags) = if is_restored {
            (Vec::new(), self.flags())
        } else {
            (self.variables(), String::new())
        };
        let variables = Vec::from_iter(variables.into_iter().chain(path_variable())).join(" ");
        let export =
            if variables.is_empty() { variables } else { format!("export {variables}\n  ") };
        show::line(format_args!(
            "{nodes}, data and logs in {}. In a second terminal:\n  {export}\
             quicraft put greeting hello{flags}\n  quicraft get greeting{flags}\n  \
             quicraft status{flags}\n  \
             quicraft cluster{data} kill {last}\n  quicraft cluster{data} start {last}\n\
             Press Ctrl-C to stop all nodes.",
            plan.args.data.display(),
        ));
        self.show_etcd();
        let http = plan.nodes.iter().filter_map(|node| node.http.listen);
        let http: Vec<_> = http.map(|address| format!("http://{address}")).collect();
        if !http.is_empty() {
            let all = http.join(", ");
            show::line(format_args!("Status pages: {all} (`quicraft ui` prints a login link)"));
        }
    }

    /// The environment variables that let a shell in any directory find the cluster.
    fn variables(&self) -> Vec<String> {
        let mut all = vec![format!("QUICRAFT_CERTS={}", self.absolute_certs())];
        let endpoint = self.plan.endpoint.iter();
        all.extend(endpoint.map(|address| format!("QUICRAFT_ENDPOINTS={address}")));
        all
    }

    /// Like [`Supervisor::variables`], for a single command.
    fn flags(&self) -> String {
        let endpoint = self.plan.endpoint.as_ref().map(|address| format!(" --endpoints {address}"));
        format!(" --certs {}{}", self.absolute_certs(), endpoint.unwrap_or_default())
    }

    fn absolute_certs(&self) -> String {
        let certs = &self.plan.args.certs;
        shell_word(&std::path::absolute(certs).unwrap_or_else(|_| certs.clone()))
    }

    /// Prints the `etcdctl` flags for connecting to this cluster.
    fn show_etcd(&self) {
        let urls = self.plan.nodes.iter().flat_map(|node| node.etcd_urls());
        let urls: Vec<_> = urls.map(|url| url.to_string()).collect();
        let Some(first) = urls.first() else { return };
        let mut line = format!("etcd clients: --endpoints {}", urls.join(","));
        if first.starts_with("https:") {
            let file = |name| shell_word(&self.plan.args.certs.join(name));
            let cert = file("client.crt");
            let key = file("client.key");
            line += &format!(" --cacert {} --cert {cert} --key {key}", file(CA_CERT_FILE));
        }
        show::line(line);
    }

    /// Handles events until a signal arrives or all nodes have exited unexpectedly.
    fn run_loop(&mut self, events: &Receiver<Event>) -> Result {
        while let Ok(event) = events.recv() {
            if let Event::Stop = event {
                return Ok(());
            }
            self.on_event(event);
            if self.nodes.iter().all(|node| node.process.is_none() && !node.stop_requested) {
                return Err(Failure::failed(ALL_EXITED));
            }
        }
        Ok(())
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Line { index, run, text, missed } => {
                if missed > 0 {
                    let lines = counted(missed, "line");
                    let text = format!("{lines} not shown; see the node's log file");
                    self.event(index, &text);
                }
                if run == self.nodes[index].run
                    && let Some(text) = format_log_line(&text)
                {
                    self.on_line(index, text);
                }
            }
            Event::Writable(result) => self.on_writable(result),
            Event::Exited { index, run, last } => self.on_exit(index, run, &last),
            Event::Request { verb, node, reply } => {
                if let Some(result) = self.on_request(&verb, &node, &reply).transpose() {
                    // Ignore the error: the requester may have disconnected.
                    let _ = reply.try_send(result);
                }
            }
            Event::Stop => {}
        }
    }

    fn on_line(&mut self, index: usize, text: String) {
        let is_ready = text.starts_with("ready: ");
        if is_ready {
            self.nodes[index].end_start(Ok(format!("{} started", self.plan.nodes[index].name)));
        }
        if self.is_starting && is_ready {
            self.nodes[index].ready_line = Some(text);
        } else {
            self.event(index, &text);
        }
    }

    fn on_writable(&mut self, result: Result<(), String>) {
        self.is_starting = false;
        if let Err(error) = result {
            show::line(format_args!("warning: cannot check that writes succeed: {error}"));
        }
        for index in 0..self.nodes.len() {
            let node = &mut self.nodes[index];
            if let (Some(text), Some(_)) = (node.ready_line.take(), &node.process) {
                self.event(index, &text);
            }
        }
    }

    fn on_exit(&mut self, index: usize, run: u64, last: &str) {
        let node = &mut self.nodes[index];
        if node.run != run {
            return;
        }
        let Some(process) = node.process.take() else { return };
        let requested = node.stop_requested;
        let status = child::wait(process);
        let last = format_log_line(last).unwrap_or_default();
        node.end_start(Err(format!("{} exited ({status}): {last}", self.plan.nodes[index].name)));
        if requested {
            self.event(index, &format!("stopped ({status})"));
        } else {
            self.event(index, &format!("exited unexpectedly ({status}); last log line: {last}"));
        }
    }

    /// Returns `None` if `reply` gets its result later.
    fn on_request(
        &mut self,
        verb: &str,
        name: &str,
        reply: &Reply,
    ) -> Result<Option<String>, String> {
        let Some(index) = self.plan.nodes.iter().position(|node| node.name == name) else {
            let names: Vec<_> = self.plan.nodes.iter().map(|node| &*node.name).collect();
            return Err(format!("unknown node {name}; the nodes are {}", names.join(", ")));
        };
        match (verb, self.nodes[index].process.take()) {
            ("kill", Some(process)) => {
                self.nodes[index].stop_requested = true;
                let status = child::kill(process);
                self.event(index, &format!("down ({status})"));
                self.nodes[index].end_start(Err(format!("{name} was killed")));
                Ok(Some(format!("{name} killed")))
            }
            ("kill", None) => Err(format!("{name} is not running")),
            ("start", None) if self.has_lost_data(name) => Err(format!(
                "{name} has lost its data, including its votes and acknowledged entries: replace \
                 it with a new member by running `quicraft cluster start {name} --rejoin \
                 --data {}`",
                shell_word(&self.plan.args.data)
            )),
            ("start" | "rejoin", None) => {
                self.start(index, verb == "rejoin").map_err(|error| error.to_string())?;
                let pid = self.nodes[index].process.as_ref().map_or(0, Child::id);
                self.event(index, &format!("restarted (process {pid})"));
                self.nodes[index].starter = Some(reply.clone());
                Ok(None)
            }
            (verb, process) => {
                self.nodes[index].process = process;
                match verb {
                    "start" | "rejoin" => Err(format!("{name} is already running")),
                    _ => Err(format!("unknown request {verb}; expected kill, start or rejoin")),
                }
            }
        }
    }

    fn has_lost_data(&self, name: &str) -> bool {
        matches!(
            startup::preview(&self.plan.args.data.join(name), &Intent::Restart),
            Err(startup::Error::Plan { obstacle: Obstacle::NoData | Obstacle::LostWal, .. })
        )
    }

    /// Stops all nodes gracefully, and kills those still running after a timeout or a second
    /// signal.
    fn stop(mut self, events: &Receiver<Event>) {
        if self.nodes.iter().all(|node| node.process.is_none()) {
            return;
        }
        show::line("stopping all nodes");
        for node in &mut self.nodes {
            node.stop_requested = true;
            if let Some(process) = &node.process {
                child::terminate(process);
            }
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        while self.nodes.iter().any(|node| node.process.is_some()) {
            match events.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(Event::Stop)
                | Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
                Ok(Event::Request { reply, .. }) => {
                    let _ = reply.try_send(Err("the cluster is stopping".to_owned()));
                }
                Ok(event) => self.on_event(event),
            }
        }
        for index in 0..self.nodes.len() {
            if let Some(process) = self.nodes[index].process.take() {
                let status = child::kill(process);
                self.event(index, &format!("did not stop in time ({status})"));
            }
        }
    }

    fn event(&self, index: usize, text: &str) {
        show::event(index, &self.plan.nodes[index].name, text);
    }
}

/// The assignment that lets a shell find the binary, unless it was started from `PATH`.
fn path_variable() -> Option<String> {
    if std::env::args().next().is_some_and(|name| !name.contains('/')) {
        return None;
    }
    let program = std::env::current_exe().ok()?;
    Some(format!("PATH={}:\"$PATH\"", shell_word(program.parent()?)))
}

/// Spawns a thread that turns termination signals into [`Event::Stop`].
fn watch_signals(events: SyncSender<Event>) -> Result {
    let io = Failure::io("handle", Path::new("signals"));
    let runtime = runtime()?;
    let mut signals = runtime.block_on(async { Signals::new() }).map_err(&io)?;
    thread::spawn(move || {
        loop {
            runtime.block_on(signals.next());
            if events.send(Event::Stop).is_err() {
                return;
            }
            runtime.block_on(signals.debounce());
        }
    });
    Ok(())
}
