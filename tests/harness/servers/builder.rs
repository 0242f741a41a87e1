//! Creates a [`Cluster`] of any size, in any mode, with or without a relay between its nodes.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quicraft::pki::{Authority, Issue, Role};

use crate::bootstrap::certs_name;
use crate::ports::free_port;
use crate::relay::Relay;
use crate::{Bootstrap, Cluster, binary, free_ports, until};

/// Attempts to start a cluster. Another process may bind a free port before the node does.
const START_ATTEMPTS: usize = 3;

/// The options of a test cluster. The last call selects how much of the cluster is created:
///
/// | Method | Result |
/// |---|---|
/// | `allocate` | A directory and ports |
/// | `configure` | Also certificates, configuration files and the relay |
/// | `prepare` | Also initialized data directories |
/// | `start` | Running nodes that have converged |
#[must_use]
pub struct ClusterBuilder {
    pub size: usize,
    pub mode: Bootstrap,
    pub settings: String,
    /// The one-way latency of the relay, if there is a relay.
    pub delay: Option<Duration>,
    pub binary: PathBuf,
    /// The items to which all batches are shrunk; 0 for their full sizes.
    pub batch_items: usize,
}

impl ClusterBuilder {
    /// Sets the number of voters.
    pub fn size(self, size: usize) -> Self {
        Self { size, ..self }
    }

    pub fn mode(self, mode: Bootstrap) -> Self {
        Self { mode, ..self }
    }

    /// Sets the settings of every node, as TOML. Each mode translates them to its own flags.
    pub fn settings(self, settings: &str) -> Self {
        Self { settings: settings.to_owned(), ..self }
    }

    /// Routes the peer traffic through a [`Relay`].
    pub fn relay(self) -> Self {
        Self { delay: self.delay.or(Some(Duration::ZERO)), ..self }
    }

    /// Routes the peer traffic through a [`Relay`] with this one-way latency.
    pub fn delay(self, delay: Duration) -> Self {
        Self { delay: Some(delay), ..self }
    }

    /// Sets the binary with which nodes are started and commands are run.
    pub fn binary(self, binary: impl Into<PathBuf>) -> Self {
        Self { binary: binary.into(), ..self }
    }

    /// Shrinks the batches of nodes and commands to this many items, unless it is 0.
    pub fn batch_items(self, batch_items: usize) -> Self {
        Self { batch_items, ..self }
    }

    /// Allocates an empty directory and the ports of the nodes.
    pub fn allocate(&self) -> Cluster {
        Cluster {
            dir: tempfile::tempdir().unwrap(),
            extra: self.settings.clone(),
            ports: free_ports(self.size),
            children: (0..self.size).map(|_| None).collect(),
            advertised: Vec::new(),
            monitor: None,
            relay: None,
            bootstrap: self.mode,
            binary: self.binary.clone(),
            batch_items: self.batch_items,
        }
    }

    /// Creates certificates and configurations, but does not initialize the data directories.
    pub fn configure(&self) -> Cluster {
        let mut cluster = self.allocate();
        if let Some(delay) = self.delay {
            cluster.insert_relay(delay, &[]);
        }
        match self.mode {
            Bootstrap::Configuration => {
                create_certs(&cluster.path("certs"), self.size);
                cluster.write_configs();
            }
            Bootstrap::EtcdFlags => cluster.create_external_ca(),
            Bootstrap::Tokens => panic!("join tokens need a running node: use `start`"),
        }
        cluster
    }

    /// Creates everything that [`Cluster::spawn`] needs, but does not start the nodes.
    pub fn prepare(&self) -> Cluster {
        let cluster = self.configure();
        cluster.initialize();
        cluster
    }

    /// Starts the nodes and waits until they converge. Without etcd's flags, the first node has
    /// `n1.toml` and `data/n1`, and `certs` has the admin client's certificate and `ca.key`.
    pub async fn start(&self) -> Cluster {
        let initialize = |cluster: &Cluster| {
            cluster.initialize();
            Ok(())
        };
        let mut cluster = match self.mode {
            Bootstrap::Tokens => self.start_with_tokens().await,
            _ => self.start_from(initialize).await.unwrap(),
        };
        cluster.converge().await;
        cluster
    }

    /// Starts the nodes from the data directories that `create_data` creates, such as by a restore,
    /// and waits for a leader.
    pub async fn start_from(
        &self,
        create_data: impl Fn(&Cluster) -> Result<(), String>,
    ) -> Result<Cluster, String> {
        for _ in 0..START_ATTEMPTS {
            let mut cluster = self.configure();
            create_data(&cluster)?;
            (0..self.size).for_each(|i| cluster.spawn(i));
            if cluster.leader_or_exit().await {
                return Ok(cluster);
            }
        }
        panic!("the cluster failed to start in {START_ATTEMPTS} attempts");
    }

    async fn start_with_tokens(&self) -> Cluster {
        let mut cluster = self.allocate();
        let nodes = 0..self.size;
        for i in nodes.clone() {
            let mut flags = if i == 0 { vec!["--new".to_owned()] } else { cluster.token().await };
            flags.extend(cluster.first_start_flags(i, &cluster.settings()));
            flags.extend(["--certs".to_owned(), certs_name(self.mode, &format!("n{}", i + 1))]);
            cluster.spawn_with(i, &flags.iter().map(String::as_str).collect::<Vec<_>>());
            cluster.until_voters(i + 1).await;
        }
        // A first start advertises the port on which it listens, so the relay is added afterwards.
        if let Some(delay) = self.delay {
            cluster.converge().await;
            nodes.clone().for_each(|i| cluster.kill9(i));
            let configs: Vec<_> = nodes.clone().map(|i| cluster.config_path(i)).collect();
            cluster.insert_relay(delay, &configs);
            nodes.for_each(|i| cluster.spawn(i));
        }
        cluster
    }
}

impl Cluster {
    /// The default options: one node with a configuration file, and no relay.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder {
            size: 1,
            mode: Bootstrap::Configuration,
            settings: String::new(),
            delay: None,
            binary: binary().into(),
            batch_items: std::env::var(quicraft::batch_size::VARIABLE)
                .map_or(0, |it| it.parse().unwrap()),
        }
    }

    /// Starts `n` nodes with the default options, and waits until they converge.
    pub async fn start(n: usize) -> Self {
        Self::builder().size(n).start().await
    }

    /// Starts a relay on the advertised peer ports, and assigns new listen ports to the nodes,
    /// which must not be running. `configs` are the existing configuration files, in node order.
    pub fn insert_relay(&mut self, delay: Duration, configs: &[PathBuf]) {
        let fronts: Vec<_> = self.ports.iter().map(|&(_, peer)| peer).collect();
        let ports: Vec<_> = fronts.iter().map(|_| free_port()).collect();
        self.relay = Some(Relay::start_at(&fronts, &ports, delay));
        self.ports.iter_mut().zip(ports).for_each(|((_, peer), port)| *peer = port);
        for (i, path) in configs.iter().enumerate() {
            let mut config: toml::Table = fs::read_to_string(path).unwrap().parse().unwrap();
            config["peer_listen"] = self.peer_endpoint(i).into();
            fs::write(path, config.to_string()).unwrap();
        }
    }

    /// The address at which its peers reach node `i`.
    pub fn advertised_peer(&self, i: usize) -> String {
        let port = self.relay.as_ref().map_or(self.ports[i].1, |relay| relay.front_ports[i]);
        self.advertised.get(i).cloned().unwrap_or_else(|| format!("127.0.0.1:{port}"))
    }

    /// Changes the addresses at which the nodes reach each other, before they are initialized.
    pub fn advertise_peers(&mut self, addresses: Vec<String>) {
        self.advertised = addresses;
        if self.bootstrap == Bootstrap::Configuration {
            self.write_configs();
        }
    }

    /// The `[[members]]` entry of node `i`.
    pub fn member_entry(&self, i: usize) -> String {
        let (id, peer, client) = (i + 1, self.advertised_peer(i), self.endpoint(i));
        format!(
            "\n[[members]]\nid = {id}\nname = \"n{id}\"\npeer = \"{peer}\"\nclient = \"{client}\"\n"
        )
    }

    /// The test's settings, with small WAL segments unless the test sets their size, because
    /// preallocating the default size is slow on some disks.
    pub(crate) fn settings(&self) -> String {
        let segment = if self.extra.contains("segment =") { "" } else { "segment = \"4MiB\"\n" };
        format!("{segment}{}", self.extra)
    }

    fn config_path(&self, i: usize) -> PathBuf {
        self.path(&format!("n{}.toml", i + 1))
    }

    fn write_configs(&self) {
        let members: String = (0..self.len()).map(|i| self.member_entry(i)).collect();
        let settings = self.settings();
        for i in 0..self.len() {
            let (id, client, peer) = (i + 1, self.endpoint(i), self.peer_endpoint(i));
            let text = format!(
                "name = \"n{id}\"\ndata = \"data/n{id}\"\ncerts = \"certs\"\n\
                 client_listen = \"{client}\"\npeer_listen = \"{peer}\"\n{settings}\n{members}"
            );
            fs::write(self.config_path(i), text).unwrap();
        }
        let endpoints: Vec<_> = (0..self.len()).map(|i| self.endpoint(i)).collect();
        fs::write(self.path("certs/client.toml"), format!("endpoints = {endpoints:?}\n")).unwrap();
        fs::create_dir_all(self.path("data")).unwrap();
    }

    /// Initializes the data directories. With etcd's flags, the first start does that.
    pub fn initialize(&self) {
        if self.bootstrap == Bootstrap::Configuration {
            for i in 0..self.len() {
                let output = self.node_command(i).arg("--init").output().unwrap();
                assert!(output.status.success(), "{output:?}");
            }
        }
    }

    /// Waits for a leader and returns `true`. Returns `false` if a node exits during startup
    /// because its port is in use.
    async fn leader_or_exit(&mut self) -> bool {
        until("a leader", async || {
            let has_leader = self.current_leader().await.is_some();
            let Some(i) = (0..self.len()).find(|&i| !self.is_running(i)) else {
                return has_leader.then_some(true);
            };
            let log = self.log(i);
            assert!(log.contains("in use"), "n{} exited during startup: {log}", i + 1);
            Some(false)
        })
        .await
    }
}

/// Creates a CA, and issues certificates for `n` nodes and one admin client.
pub fn create_certs(certs: &Path, n: usize) {
    let authority = Authority::create(certs, "test").unwrap();
    for i in 1..=n {
        let hosts = ["127.0.0.1".to_owned()];
        authority.issue_node(&format!("n{i}"), &hosts, Issue::default()).unwrap();
    }
    authority.issue_client("client", Role::Admin, Issue::default()).unwrap();
}
