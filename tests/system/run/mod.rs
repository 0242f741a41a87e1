//! Runs a script against real processes.

mod bulk;
mod bulk_writes;
mod checks;
mod holders;
mod permissions;
mod recovery;
mod rollout;
mod stalls;
mod steps;

use std::cell::Cell;
use std::fs::File;
use std::io::Write;
use std::rc::Rc;
use std::time::SystemTime;

use harness::rng::Rng;
use quicraft::client::{Client, prefix};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use self::holders::Margins;
use crate::clients::Clients;
use crate::clients::cache::Cache;
use crate::clients::compaction::Compactions;
use crate::clients::counts::Port;
use crate::clients::grpc::{Connection, REQUEST_TIMEOUT, Responses};
use crate::clients::history::{RecoveryPoint, Revision};
use crate::clients::leases::grant_lasting_lease;
use crate::clients::revoked::RevokedReader;
use crate::clients::watch::WatchStream;
use crate::clients::workload::HOT;
use crate::deployment::Deployment;
use crate::lab::Lab;
use crate::plan::machine_set::{MACHINES, MachineId, MachineSet};
use crate::plan::script::{Script, Step};
use crate::plan::state::State;
use crate::{Programs, Result, ensure, eventually};

/// The file in a run's directory that lists the steps so far, as a script.
pub(crate) const TRANSCRIPT: &str = "script.txt";

/// Returns a summary of what was checked, or the first violation.
pub(crate) async fn run(lab: Lab, programs: Programs, script: &Script) -> Result<String> {
    let mut transcript = File::create(lab.dir.join(TRANSCRIPT))?;
    write!(transcript, "{}", Script { setup: script.setup, steps: Vec::new() })?;
    let deployment = Deployment::create(lab, programs, script.setup).await?;
    let (sender, mut violations) = mpsc::channel(1);
    let state = State::new(script.setup);
    let clients = Clients::new(&deployment.pki, &state, sender)?;
    let mut watch_tasks = JoinSet::new();
    let watches = MachineSet::first(script.setup.members).iter().map(|id| {
        let watch = Rc::new(WatchStream::new());
        let follower = watch.clone();
        clients.spawn(&mut watch_tasks, &clients.admin, id, async move |clients, connection| {
            follower.follow(clients, connection).await
        });
        watch
    });
    let mut run = Run {
        watches: watches.collect(),
        state,
        deployment,
        clients: clients.clone(),
        connections: Default::default(),
        native: None,
        cache: None,
        cache_watch: JoinSet::new(),
        workload: JoinSet::new(),
        compactor: JoinSet::new(),
        idle_clients: JoinSet::new(),
        unread_lists: Vec::new(),
        revoked_readers: Vec::new(),
        backups: Vec::new(),
        replicated: Default::default(),
        margins: Vec::new(),
        transcript,
    };
    tokio::select! {
        Some(violation) = violations.recv() => return Err(violation.into()),
        Some(panicked) = watch_tasks.join_next() => panicked?,
        result = run.perform_all(&script.steps) => result?,
    }
    match violations.try_recv() {
        Ok(violation) => Err(violation.into()),
        Err(_) => Ok(run.summary()),
    }
}

struct Run {
    /// The state before the current step.
    state: State,
    deployment: Deployment,
    clients: Rc<Clients>,
    watches: Vec<Rc<WatchStream>>,
    /// The connections on which requests of the current step have succeeded.
    connections: [Cell<Option<Connection>>; MACHINES],
    /// A client of the native port, which only a cluster with join tokens has.
    native: Option<Client>,
    /// The cache of a second native client, which outlives each cluster.
    cache: Option<Rc<Cache>>,
    cache_watch: JoinSet<()>,
    /// The writers, the late watches, the lease client and the confined client.
    workload: JoinSet<()>,
    compactor: JoinSet<()>,
    idle_clients: JoinSet<()>,
    unread_lists: Vec<Responses>,
    /// Each one runs from a denial until its member passes a check.
    revoked_readers: Vec<RevokedReader>,
    /// The restore arguments and the contents of each backup.
    backups: Vec<(String, RecoveryPoint)>,
    replicated: [Replicated; MACHINES],
    /// The outcome of each step with holders.
    margins: Vec<(Step, Margins)>,
    transcript: File,
}

/// Lower bounds on what a member has received. A follower may apply an entry before its own fsync,
/// so a revision is taken as durable only one check later.
#[derive(Clone, Copy, Default)]
struct Replicated {
    applied: Revision,
    durable: Revision,
}

impl Run {
    async fn perform_all(&mut self, steps: &[Step]) -> Result {
        self.start_compactor(1);
        self.at(self.endpoint(), "grants a lease", grant_lasting_lease).await?;
        self.load(0).await?;
        self.perform(Step::Check).await?;
        // Later, a member that lacks space may compact the history before any late watch starts.
        if self.state.on_etcd.is_empty() {
            self.check_late_watches().await?;
        }
        for &step in steps {
            let now = humantime::format_rfc3339_millis(SystemTime::now());
            writeln!(self.transcript, "{:32}# {now}", step.to_string())?;
            ensure!(self.state.allows(step), "the model does not allow `{step}` in this state");
            let result = self.perform(step).await;
            self.state = self.state.after(step);
            result.and_then(|()| self.supervise())?;
            self.workload.try_join_next().transpose()?;
            self.compactor.try_join_next().transpose()?;
            self.cache_watch.try_join_next().transpose()?;
        }
        Ok(())
    }

    fn summary(&self) -> String {
        let mut summary = format!("{} changes", self.clients.history.borrow().changes());
        for &port in self.ports() {
            summary += &format!("\n  on {port}: {}", self.clients.counts(port));
        }
        for (step, margins) in &self.margins {
            let each = margins.iter().map(|(library, seconds)| format!("{library} {seconds:.1}s"));
            summary += &format!("\n  lease margins in {step}: {}", Vec::from_iter(each).join(", "));
        }
        summary
    }

    fn ports(&self) -> &'static [Port] {
        if self.state.has_etcd_flags() { &[Port::Etcd] } else { &[Port::Etcd, Port::Native] }
    }

    /// Starts compacting the history of an epoch, whose first revision is `first`.
    fn start_compactor(&mut self, first: Revision) {
        self.clients.compactions.replace(Compactions::starting_at(first));
        self.resume_compactor();
    }

    fn resume_compactor(&mut self) {
        let clients = &self.clients;
        let lab = &self.deployment.lab;
        let dirs = Vec::from_iter(MachineSet::ALL.iter().map(|id| lab[id].dir.clone()));
        clients.spawn(
            &mut self.compactor,
            &clients.admin,
            MachineId(0),
            async move |clients, it| {
                clients
                    .keep_compacting(it, || dirs.iter().any(|dir| rollout::lacks_copy(dir)))
                    .await
            },
        );
    }

    /// Starts the clients, unless they are running.
    fn start_workload(&mut self) {
        if !self.workload.is_empty() {
            return;
        }
        let (clients, tasks) = (&self.clients, &mut self.workload);
        for index in 0..2 {
            let mut rng = Rng::new(index as u64);
            clients.spawn(
                tasks,
                &clients.admin,
                MachineId(index),
                async move |clients, connection| clients.write_and_read(connection, &mut rng).await,
            );
        }
        clients.spawn(tasks, &clients.admin, MachineId(1), Clients::keep_leases);
        clients.spawn(tasks, &clients.confined, MachineId(2), Clients::try_access_and_pause);
        let native = self.native.clone();
        clients.spawn(tasks, &clients.admin, MachineId(0), async move |clients, connection| {
            clients.pause_and_watch_late(connection, native.as_ref()).await
        });
        if let Some(native) = self.native.clone() {
            let clients = clients.clone();
            tasks.spawn_local(async move {
                clients.write_and_read_natively(&native, Rng::new(2)).await
            });
        }
    }

    async fn connect_natively(&self) -> Result<Client> {
        let builder = self.deployment.client_builder(MachineSet::ALL.iter());
        Ok(builder.timeout(REQUEST_TIMEOUT).connect().await?)
    }

    async fn start_cache(&mut self) -> Result {
        let watch = self.connect_natively().await?.watch(prefix(HOT));
        let changes = watch.with_current().start().await?;
        let cache = self.cache.insert(Rc::default()).clone();
        self.cache_watch.spawn_local(async move { cache.follow(changes).await });
        Ok(())
    }

    /// Repeats requests to one member until they succeed.
    async fn at<T>(
        &self,
        id: MachineId,
        what: &str,
        requests: impl AsyncFn(&Connection) -> Result<T>,
    ) -> Result<T> {
        let attempt = async || {
            let connection = match self.connections[id.0].take() {
                Some(connection) => connection,
                None => self.clients.admin.connect(id).await?,
            };
            let response = requests(&connection).await?;
            self.connections[id.0].set(Some(connection));
            Ok(response)
        };
        eventually(&format!("{id} {what}"), attempt).await
    }
}
