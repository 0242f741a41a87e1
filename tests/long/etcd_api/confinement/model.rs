//! Compares every port with the table of permissions in `docs/security.md`, after each step of a
//! random sequence of grants, deletions, revocations, renewals, restores and `auth enable`.
//!
//! A certificate that is not `admin` gets the same on every port, and a withdrawal never widens
//! anyone's access. `ACCESS_SEEDS=N` tries more sequences.

mod probes;
mod rule;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;

use harness::rng::Rng;
use harness::rpc::Connection;
use harness::web::free_address;
use harness::{Cluster, test_size, until};
use serde_json::Value as Json;

use self::probes::{Port, Probe};
use self::rule::{Client, PREFIXES, ROLES, Table};
use super::{call, run_as, succeeds, tls};

#[derive(Clone, Copy, Debug)]
enum Step {
    Grant {
        prefix: &'static str,
        writes: bool,
    },
    Deny {
        prefix: &'static str,
    },
    Reset,
    GrantPermission {
        prefix: &'static str,
        writes: bool,
    },
    RevokePermission {
        prefix: &'static str,
    },
    DeleteUser,
    DeleteRole,
    GrantRoot,
    RevokeRoot,
    Revoke,
    Renew,
    NewKey,
    Enable,
    Disable,
    /// To the time of the last step that may have widened access.
    Restore,
}

impl Step {
    fn choose(rng: &mut Rng) -> Step {
        let (prefix, writes) = (rng.choose(&PREFIXES), rng.coin());
        match rng.below(22) {
            0..2 => Step::Grant { prefix, writes },
            2..4 => Step::Deny { prefix },
            4 => Step::Reset,
            5..7 => Step::GrantPermission { prefix, writes },
            7 => Step::RevokePermission { prefix },
            8..10 => Step::DeleteUser,
            10 => Step::DeleteRole,
            11..13 => Step::GrantRoot,
            13 => Step::RevokeRoot,
            14 => Step::Revoke,
            15 => Step::Renew,
            16..18 => Step::NewKey,
            18..20 => Step::Enable,
            20 => Step::Disable,
            _ => Step::Restore,
        }
    }

    fn may_widen(self) -> bool {
        use Step::{Disable, Grant, GrantPermission, GrantRoot, NewKey, Reset};
        matches!(self, Grant { .. } | GrantPermission { .. } | GrantRoot | Reset | NewKey | Disable)
    }

    /// Whether the step succeeds in this state.
    fn is_possible(self, client: &Client, has_auth: bool) -> bool {
        match self {
            Step::Grant { .. } => !client.is_root,
            Step::GrantRoot => !client.is_root && !client.is_confined,
            Step::Deny { prefix } => {
                let is_limited = (client.is_confined || has_auth) && !client.is_root;
                is_limited && client.has_role && client.ranges.contains_key(prefix)
            }
            Step::RevokePermission { prefix } => client.ranges.contains_key(prefix),
            Step::DeleteUser => client.has_role || client.is_root,
            Step::DeleteRole => !client.ranges.is_empty(),
            Step::RevokeRoot => client.is_root,
            Step::Reset => client.is_confined,
            Step::NewKey => client.is_revoked,
            Step::Enable => !has_auth,
            Step::Disable => has_auth,
            Step::GrantPermission { .. } | Step::Revoke | Step::Renew | Step::Restore => true,
        }
    }
}

/// The etcd and HTTP addresses of a node.
#[derive(Clone, Copy)]
struct Listeners {
    etcd: SocketAddr,
    http: SocketAddr,
}

struct Model {
    rng: Rng,
    table: Table,
    cluster: Cluster,
    listeners: Vec<Listeners>,
    has_auth: bool,
    /// One client for each role, with the name of that role.
    clients: BTreeMap<&'static str, Client>,
    /// What each client was last allowed to do.
    allowed: BTreeMap<&'static str, BTreeSet<(Port, Probe)>>,
    /// The backup target, and its revision after which access has only been withdrawn.
    target: String,
    restore_point: u64,
    history: Vec<String>,
}

impl Model {
    async fn start(seed: u64, size: usize) -> Model {
        let cluster = Cluster::builder().size(size).settings("segment = \"64KiB\"").prepare();
        let listen = |_| Listeners { etcd: free_address(), http: free_address() };
        let mut model = Model {
            rng: Rng::new(seed),
            table: Table::read(),
            cluster,
            listeners: (0..size).map(listen).collect(),
            has_auth: false,
            clients: ROLES.map(|role| (role, Client::default())).into(),
            allowed: BTreeMap::new(),
            target: String::new(),
            restore_point: 0,
            history: vec![format!("seed {seed}")],
        };
        model.start_nodes().await;
        for role in ROLES {
            let issued = model.cluster.cli(&["cert", "client", role, "--role", role]);
            assert!(issued.status.success(), "{issued:?}");
        }
        for prefix in PREFIXES {
            succeeds(&model.cluster, "client", &format!("put {prefix}key value"));
        }
        for user in ["root", "client"] {
            model.add_user(user).await;
            model.etcd("Auth/UserGrantRole", &format!("user: '{user}' role: 'root'")).await;
        }
        model.enable_backups().await;
        model
    }

    async fn start_nodes(&mut self) {
        for (node, Listeners { etcd, http }) in self.listeners.iter().enumerate() {
            let settings = format!("etcd_listen = \"{etcd}\"\nhttp_listen = \"{http}\"\n");
            self.cluster.spawn_with_settings(node, &settings);
        }
        self.cluster.converge().await;
    }

    async fn enable_backups(&mut self) {
        let target = self.cluster.path(&format!("backups-{}", self.history.len()));
        fs::create_dir(&target).unwrap();
        self.target = target.display().to_string();
        self.cluster.backup(&["enable", &self.target]).await;
        self.cluster.until_backups("the first backup", |it| it["last_backup"].is_object()).await;
        self.mark_restore_point();
    }

    fn mark_restore_point(&mut self) {
        let put = succeeds(&self.cluster, "client", "put marker 1 -o json");
        self.restore_point =
            serde_json::from_str::<Json>(&put).unwrap()["revision"].as_u64().unwrap();
    }

    /// Calls an etcd method as the administrator, which must succeed.
    async fn etcd(&self, method: &str, request: &str) {
        let stream = tls(&self.cluster, self.listeners[0].etcd, "client", "h2").await;
        let response = call(&mut Connection::from_stream(stream).await, method, request).await;
        let is_ok = !response.starts_with("error") || response.contains("already exists");
        assert!(is_ok, "{method} {request}: {response} after {:?}", self.history);
    }

    async fn add_user(&self, name: &str) {
        self.etcd("Auth/UserAdd", &format!("name: '{name}' options: {{no_password: true}}")).await;
    }

    /// Performs a step in the cluster.
    async fn perform(&mut self, name: &str, step: Step) {
        let cli = |line: String| drop(succeeds(&self.cluster, "client", &line));
        let range =
            |prefix: &str| format!("key: '{prefix}' range_end: '{}'", prefix.replace('/', "0"));
        match step {
            Step::Grant { prefix, writes } => {
                let flag = if writes { "--prefix" } else { "--read-prefix" };
                cli(format!("client grant {name} {flag} {prefix}"));
            }
            Step::Deny { prefix } => cli(format!("client deny {name} --prefix {prefix}")),
            Step::Reset => cli(format!("client reset {name}")),
            Step::GrantPermission { prefix, writes } => {
                self.add_user(name).await;
                self.etcd("Auth/RoleAdd", &format!("name: '{name}'")).await;
                let kind = if writes { "READWRITE" } else { "READ" };
                let request =
                    format!("name: '{name}' perm: {{permType: {kind} {}}}", range(prefix));
                self.etcd("Auth/RoleGrantPermission", &request).await;
                self.etcd("Auth/UserGrantRole", &format!("user: '{name}' role: '{name}'")).await;
            }
            Step::RevokePermission { prefix } => {
                let request = format!("role: '{name}' {}", range(prefix));
                self.etcd("Auth/RoleRevokePermission", &request).await;
            }
            Step::DeleteUser => self.etcd("Auth/UserDelete", &format!("name: '{name}'")).await,
            Step::DeleteRole => self.etcd("Auth/RoleDelete", &format!("role: '{name}'")).await,
            Step::GrantRoot => {
                self.add_user(name).await;
                self.etcd("Auth/UserGrantRole", &format!("user: '{name}' role: 'root'")).await;
            }
            Step::RevokeRoot => {
                self.etcd("Auth/UserRevokeRole", &format!("name: '{name}' role: 'root'")).await;
            }
            Step::Revoke => cli(format!("cert revoke {name} --client")),
            Step::Renew => {
                let renewed = self.cluster.cli(&["cert", "renew", name]);
                assert!(renewed.status.success() || self.clients[name].is_revoked, "{renewed:?}");
            }
            Step::NewKey => {
                let renewed = self.cluster.cli(&["cert", "renew", name, "--new-key"]);
                assert!(renewed.status.success(), "{renewed:?}");
            }
            Step::Enable => self.etcd("Auth/AuthEnable", "").await,
            Step::Disable => self.etcd("Auth/AuthDisable", "").await,
            Step::Restore => self.restore().await,
        }
    }

    async fn restore(&mut self) {
        // The archive must reach beyond the restore point.
        succeeds(&self.cluster, "client", "put marker 2");
        self.cluster.until_archived().await;
        let (nodes, revision) = (0..self.cluster.len(), self.restore_point.to_string());
        nodes.clone().for_each(|node| self.cluster.kill9(node));
        fs::remove_dir_all(self.cluster.path("data")).unwrap();
        for node in nodes {
            let restored = self.cluster.restore(node, &self.target, &["--revision", &revision]);
            assert!(restored.status.success(), "{restored:?} after {:?}", self.history);
        }
        self.start_nodes().await;
        self.enable_backups().await;
    }

    /// Applies a step to the model.
    fn apply(&mut self, name: &str, step: Step) {
        let client = self.clients.get_mut(name).unwrap();
        match step {
            Step::Grant { prefix, writes } | Step::GrantPermission { prefix, writes } => {
                client.is_confined |= matches!(step, Step::Grant { .. });
                client.has_role = true;
                client.ranges.insert(prefix, writes);
            }
            Step::Deny { prefix } | Step::RevokePermission { prefix } => {
                client.is_confined |= matches!(step, Step::Deny { .. });
                client.ranges.remove(prefix);
            }
            Step::Reset | Step::DeleteRole => {
                client.is_confined &= matches!(step, Step::DeleteRole);
                client.has_role = false;
                client.ranges.clear();
            }
            Step::DeleteUser => (client.has_role, client.is_root) = (false, false),
            Step::GrantRoot => client.is_root = true,
            Step::RevokeRoot => client.is_root = false,
            Step::Revoke => {
                client.is_revoked = true;
                client.ranges.retain(|_, _| !client.is_confined);
            }
            Step::NewKey => client.is_revoked = false,
            Step::Enable => self.has_auth = true,
            Step::Disable => self.has_auth = false,
            Step::Renew | Step::Restore => {}
        }
    }

    async fn step(&mut self, name: &'static str, step: Step) {
        self.history.push(format!("{name}: {step:?}"));
        self.perform(name, step).await;
        self.apply(name, step);
        if step.may_widen() {
            self.mark_restore_point();
        }
        let concerns_all = matches!(step, Step::Enable | Step::Disable | Step::Restore);
        for other in ROLES.into_iter().filter(|other| concerns_all || *other == name) {
            let allowed = self.check(other).await;
            let before = self.allowed.insert(other, allowed.clone());
            let is_narrower = before.is_none_or(|before| allowed.is_subset(&before));
            assert!(step.may_widen() || is_narrower, "{other} after {:?}", self.history);
        }
    }

    /// Tries every request of a client on every port of one node, and returns the allowed ones.
    async fn check(&mut self, name: &'static str) -> BTreeSet<(Port, Probe)> {
        let node = self.rng.index(self.cluster.len());
        let (cluster, etcd) = (&self.cluster, self.listeners[node].etcd);
        // A linearizable read makes the node apply the last step.
        let mut admin = Connection::from_stream(tls(cluster, etcd, "client", "h2").await).await;
        assert!(call(&mut admin, "KV/Range", "key: 'marker'").await.contains("header"));
        let client = &self.clients[name];
        if client.is_revoked {
            let is_rejected = async || probes::is_rejected(cluster, node, etcd, name).await;
            until("the rejection of a revoked client", async || is_rejected().await.then_some(()))
                .await;
            assert!(!run_as(cluster, name, "ui --timeout 2s").status.success());
            return BTreeSet::new();
        }

        let results = probes::run(cluster, node, etcd, name).await;
        for ((port, probe), is_allowed) in &results {
            let expected = self.table.allows(name, client, self.has_auth, *port, *probe);
            assert_eq!(
                *is_allowed, expected,
                "{name}: {probe:?} on {port:?} after {:?}",
                self.history
            );
            let natively = results[&(Port::Native, *probe)];
            assert!(name == "admin" || *is_allowed == natively, "{name}: {probe:?} on {port:?}");
        }
        results.into_iter().filter(|(_, is_allowed)| *is_allowed).map(|(it, _)| it).collect()
    }
}

#[tokio::test]
async fn authentication_closes_every_port_until_access_is_granted() {
    let mut model = Model::start(0, 1).await;
    model.step("readonly", Step::Restore).await;
    for role in ["backup", "readwrite"] {
        model.step(role, Step::GrantRoot).await;
    }
    model.step("admin", Step::Grant { prefix: PREFIXES[0], writes: true }).await;
    model.step("readonly", Step::Enable).await;
    model.step("readwrite", Step::DeleteUser).await;
    model.step("readonly", Step::Revoke).await;
    model.step("readonly", Step::Renew).await;
    model.step("readonly", Step::Restore).await;
}

#[tokio::test]
async fn every_port_follows_the_table_in_the_manual() {
    let seeds = std::env::var("ACCESS_SEEDS").map_or(test_size(1, 6), |it| it.parse().unwrap());
    for seed in 1..=seeds {
        let mut model = Model::start(seed, 3).await;
        while model.history.len() <= 20 {
            let (name, step) = (model.rng.choose(&ROLES), Step::choose(&mut model.rng));
            if step.is_possible(&model.clients[name], model.has_auth) {
                model.step(name, step).await;
            }
        }
    }
}
