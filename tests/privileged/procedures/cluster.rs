//! A cluster that was deployed as the manual says, and the state that it is expected to have.

use std::collections::{BTreeMap, BTreeSet};

use harness::Bootstrap;
use harness::documents::section;
use harness::machines::{Node, voters};
use harness::rng::Rng;

use super::keys::KeyCopy;
use crate::site::{Site, WORKSTATION};

pub(super) struct Cluster {
    /// The running nodes, by machine.
    pub(super) nodes: BTreeMap<usize, Node>,
    pub(super) site: Site,
    pub(super) mode: Bootstrap,
    pub(super) rng: Rng,
    pub(super) members: Vec<Member>,
    /// The names that were removed, and have not been added again, with their last keys.
    pub(super) blocked: BTreeMap<String, KeyCopy>,
    /// The keys in the store.
    pub(super) keys: BTreeSet<String>,
    pub(super) retired_nodes: Vec<KeyCopy>,
    pub(super) retired_clients: Vec<KeyCopy>,
    /// The state in the workstation's `cluster.snap`.
    pub(super) backup: Option<Backup>,
    /// Whether a wrong clock has dated a node's key in the future. Its later keys are dated later.
    pub(super) has_future_keys: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) name: String,
    pub(super) machine: usize,
}

pub(super) struct Backup {
    pub(super) members: Vec<Member>,
    pub(super) keys: BTreeSet<String>,
    /// The clients that were revoked after the backup.
    pub(super) revoked_since: BTreeSet<String>,
    /// The nodes that were removed after the backup.
    pub(super) removed_since: BTreeSet<String>,
}

/// The machine of the client `app`. All lower numbers are for nodes.
pub(super) const APPLICATION: usize = WORKSTATION - 1;

/// The offset of a correct clock from the real time, in seconds. It is negative, so that this
/// process, which has the real time, accepts the certificates of every machine.
const CORRECT_TIME_S: i64 = -30 * 24 * 3600;

impl Member {
    pub(super) fn endpoint(&self) -> String {
        format!("10.0.0.{}:7001", self.machine)
    }

    /// Puts this member in the place of the manual's example.
    pub(super) fn substitute(&self, text: &str) -> String {
        text.replace("n4", &self.name).replace("10.0.0.4", &format!("10.0.0.{}", self.machine))
    }
}

impl Cluster {
    /// Deploys three nodes and an application, and moves the calling thread to the workstation.
    pub(super) fn bootstrap(mode: Bootstrap, seed: u64) -> Cluster {
        let members = (1..=3).map(|machine| Member { name: format!("n{machine}"), machine });
        let mut cluster = Cluster {
            nodes: BTreeMap::new(),
            site: Site::create(),
            mode,
            rng: Rng::new(seed),
            members: members.collect(),
            blocked: BTreeMap::new(),
            keys: BTreeSet::new(),
            retired_nodes: Vec::new(),
            retired_clients: Vec::new(),
            backup: None,
            has_future_keys: false,
        };
        cluster.set_clocks(0);
        cluster.site.machines.enter(WORKSTATION);
        (1..WORKSTATION).for_each(|machine| cluster.erase(machine));
        if cluster.has_tokens() {
            cluster.bootstrap_with_tokens();
        } else {
            cluster.bootstrap_with_files();
        }
        cluster.until_healthy();
        cluster.admit_application();
        cluster
    }

    fn bootstrap_with_files(&mut self) {
        let manual = section("operate.md", "Issue the certificates by hand");
        let init = section("operate.md", "Bootstrap the cluster").block("--init");
        self.admin(&manual.block("cert init"));
        self.site.save(WORKSTATION, "node.toml", &manual.block("[[members]]"));
        self.admin(&manual.block("scp"));
        for machine in 1..=3 {
            self.site.ok(machine, &init);
        }
        (1..=3).for_each(|machine| self.start(machine, "quicraft node"));
    }

    fn bootstrap_with_tokens(&mut self) {
        let new = section("machines.md", "Bootstrap the cluster").block("--new");
        self.start(1, &format!("{new} --name n1"));
        let login = "quicraft token client ops --role admin 2>/dev/null";
        self.admin(&self.site.until(1, login, |_| true));
        self.site
            .ok(1, &format!("mkdir ../../safe; {}; rm certs/ca.key", keep_ca_files("../../safe")));
        for machine in 2..=3 {
            let join = self.admin("quicraft token node 2>/dev/null");
            self.start(machine, &format!("{} --name n{machine}", join.trim()));
        }
    }

    /// Sets the clocks of all machines this many seconds ahead of the correct time.
    pub(super) fn set_clocks(&self, ahead_s: i64) {
        (1..=WORKSTATION).for_each(|machine| self.set_clock(machine, ahead_s));
    }

    pub(super) fn set_clock(&self, machine: usize, ahead_s: i64) {
        self.site.clock(machine).set(CORRECT_TIME_S + ahead_s);
    }

    /// Gives the client `app` a new key.
    pub(super) fn admit_application(&self) {
        if self.has_tokens() {
            self.site.ok(APPLICATION, &self.admin("quicraft token client app 2>/dev/null"));
        } else {
            self.admin("quicraft cert renew app --new-key");
            self.copy_to_application("certs/ca.crt certs/app.crt certs/app.key");
        }
    }

    pub(super) fn copy_to_application(&self, files: &str) {
        self.site.ok(APPLICATION, "mkdir -p certs");
        self.admin(&format!("scp {files} 10.0.0.{APPLICATION}:quicraft/certs"));
    }

    pub(super) fn has_tokens(&self) -> bool {
        self.mode == Bootstrap::Tokens
    }

    /// Runs a script on the workstation.
    pub(super) fn admin(&self, script: &str) -> String {
        self.site.ok(WORKSTATION, script)
    }

    pub(super) fn start(&mut self, machine: usize, line: &str) {
        let line = format!("env QUICRAFT_ETCD_LISTEN=0.0.0.0:2379 {}", line.trim());
        self.nodes.insert(machine, self.site.start(machine, &line));
    }

    /// Kills the machine's node, if it has one, and empties its directory.
    pub(super) fn erase(&mut self, machine: usize) {
        self.nodes.remove(&machine);
        self.admin(&format!("ssh 10.0.0.{machine} 'rm -rf quicraft; mkdir quicraft'"));
    }

    pub(super) fn key_on(&self, machine: usize, name: &str) -> Option<KeyCopy> {
        KeyCopy::read(&self.site.dir(machine).join("certs"), name)
    }

    /// The members whose files are also on the workstation. The others renew themselves.
    pub(super) fn members_with_copies(&self) -> Vec<Member> {
        let has_copy = |member: &&Member| self.key_on(WORKSTATION, &member.name).is_some();
        self.members.iter().filter(has_copy).cloned().collect()
    }

    /// Expects the member's current key to be refused after this procedure.
    pub(super) fn expect_retired(&mut self, member: &Member) {
        self.retired_nodes.push(self.key_on(member.machine, &member.name).unwrap());
    }

    pub(super) fn any_member(&mut self) -> Member {
        self.rng.pick(&self.members).clone()
    }

    pub(super) fn free_machine(&mut self) -> usize {
        let is_free = |machine: &usize| self.members.iter().all(|it| it.machine != *machine);
        let free: Vec<usize> = (1..APPLICATION).filter(is_free).collect();
        self.rng.choose(&free)
    }

    /// Updates the endpoints that are configured manually, and waits for the expected members.
    pub(super) fn until_healthy(&self) {
        let endpoints: Vec<String> = self.members.iter().map(Member::endpoint).collect();
        if !self.has_tokens() {
            self.site.save(WORKSTATION, "certs/client.toml", &format!("endpoints = {endpoints:?}"));
            self.copy_to_application("certs/client.toml");
        }
        let script = "quicraft status --check; echo ---; quicraft member list";
        self.site.until(WORKSTATION, script, |output| {
            let (_, list) = output.rsplit_once("---").unwrap();
            let is_listed = |member: &Member| {
                list.lines()
                    .any(|row| row.contains(&member.name) && row.contains(&member.endpoint()))
            };
            voters(list) == self.members.len()
                && !list.contains("learner")
                && self.members.iter().all(is_listed)
        });
    }
}

/// The manual's command that copies the CA files to a safe directory.
pub(super) fn keep_ca_files(safe: &str) -> String {
    section("restore.md", "Keep the CA files").block("ca.key").replace("/mnt/safe", safe)
}
