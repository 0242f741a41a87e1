//! The cluster of `docs/operate.md`, and the procedures of earlier manuals that reuse a key.

use std::collections::VecDeque;
use std::fs;
use std::ops::Deref;

use harness::documents::{blocks, run_until, section, without_numbers};
use harness::machines::{Node, voters};

use crate::site::{Site, WORKSTATION};

const PAGE: &str = include_str!("../../docs/operate.md");
const RECOVER: &str = include_str!("../../docs/recover.md");
const RESTORE: &str = include_str!("../../docs/restore.md");
const BOOTSTRAP: &str = "Bootstrap the cluster";
const BY_HAND: &str = "Issue the certificates by hand";
const NODES: [usize; 3] = [1, 2, 3];

/// The code blocks of a section.
fn fenced(page: &'static str, heading: &str) -> Vec<&'static str> {
    let text = page.split("\n## ").find(|it| it.starts_with(heading)).unwrap();
    text.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap().1).collect()
}

struct Deployment {
    /// The running nodes, in the order of their machines.
    nodes: Vec<Node>,
    site: Site,
    /// The page's code blocks that have not been used yet.
    blocks: VecDeque<&'static str>,
}

impl Deref for Deployment {
    type Target = Site;

    fn deref(&self) -> &Site {
        &self.site
    }
}

impl Deployment {
    /// Bootstraps the cluster with certificates that are issued by hand.
    fn bootstrap() -> Deployment {
        let (plan, by_hand) = (fenced(PAGE, BOOTSTRAP), fenced(PAGE, BY_HAND));
        let steps = [&by_hand[..4], &plan[2..], &by_hand[4..]].concat();
        let mut site = Deployment::with_steps(steps);
        site.run_transcript();
        site.save_block("node.toml");
        site.run_block(&[WORKSTATION]);
        site.save_block("certs/client.toml");
        site.run_block(&NODES);
        site.start_block(&NODES);
        site.run_transcript();
        site.run_transcript();
        site
    }

    /// The blocks of a bootstrap are followed by those of a restart, a backup and a restore.
    fn with_steps(mut blocks: Vec<&'static str>) -> Deployment {
        blocks.extend(fenced(PAGE, "Restart a node"));
        blocks.extend(fenced(PAGE, "Take a backup"));
        blocks.extend(fenced(RESTORE, "Restore the existing nodes"));
        Deployment { nodes: Vec::new(), site: Site::create(), blocks: blocks.into() }
    }

    /// Runs the blocks of "Restart a node".
    fn restart_third(&mut self) {
        self.nodes.pop().unwrap().stop();
        self.start_block(&[3]);
        let check = self.next_block();
        self.until(WORKSTATION, check, |_| true);
    }

    /// Runs the remaining blocks, which take a backup and restore it.
    fn back_up_and_restore(&mut self) {
        self.run_transcript();
        self.ok(WORKSTATION, "quicraft put greeting overwritten");
        self.nodes.drain(..).for_each(|mut node| node.stop());
        self.run_block(&[WORKSTATION]);
        self.run_block(&NODES);
        self.start_block(&NODES);
        self.until_healthy();
        self.run_block(&NODES);
        assert!(self.blocks.is_empty(), "not run: {:?}", self.blocks);
    }

    fn until_healthy(&self) {
        self.until(WORKSTATION, "quicraft status --check; quicraft get greeting", |output| {
            output.ends_with("hello")
        });
    }

    fn start(&mut self, number: usize, line: &str) {
        self.nodes.push(self.site.start(number, line));
    }

    fn rejoin_third_with_copies(&mut self) {
        let copy = section("operate.md", BY_HAND).block("scp");
        self.ok(WORKSTATION, &copy.replace("1 2 3", "3"));
        self.start(3, "quicraft node --rejoin");
        self.until_healthy();
    }

    fn next_block(&mut self) -> &'static str {
        self.blocks.pop_front().unwrap()
    }

    fn save_block(&mut self, file: &str) {
        let text = self.next_block();
        self.save(WORKSTATION, file, text);
    }

    fn run_block(&mut self, machines: &[usize]) {
        let script = self.next_block();
        machines.iter().for_each(|&number| drop(self.ok(number, script)));
    }

    fn start_block(&mut self, machines: &[usize]) {
        let line = self.next_block();
        machines.iter().for_each(|&number| self.start(number, line));
    }

    fn run_transcript(&mut self) {
        for step in self.next_block().split("$ ").skip(1) {
            let (line, shown) = step.split_once('\n').unwrap();
            let output = if line.starts_with("quicraft status") {
                self.until(WORKSTATION, line, |_| true)
            } else {
                self.ok(WORKSTATION, line)
            };
            let [actual, shown] = [&*output, shown].map(|it| without_numbers(it.trim()));
            assert!(shown.is_empty() || actual == shown, "{line}: {output}");
        }
    }
}

pub(crate) fn the_page_works_as_written() {
    let mut site = Deployment::with_steps(fenced(PAGE, BOOTSTRAP));
    let plan = site.next_block().trim();
    site.ok(WORKSTATION, &format!("{plan} --etcd-listen 0.0.0.0:2379"));
    site.run_block(&[WORKSTATION]);
    site.run_block(&NODES);
    site.start_block(&NODES);
    site.run_transcript();

    let files = "--cacert certs/ca.crt --cert certs/client.crt --key certs/client.key";
    let get = format!("quicraft get greeting --endpoints https://10.0.0.2:2379 {files}");
    site.until(WORKSTATION, &get, |output| output.ends_with("hello"));
    let login = site.until(WORKSTATION, "quicraft token client app 2>/dev/null", |_| true);
    site.ok(WORKSTATION, "ssh 10.0.0.4 mkdir quicraft");
    site.ok(4, &format!("{} && quicraft get greeting", login.trim()));

    site.restart_third();
    site.back_up_and_restore();
}

pub(crate) fn the_page_works_with_certificates_issued_by_hand() {
    let mut site = Deployment::bootstrap();
    site.restart_third();

    // Replace a node with a copy of its files.
    drop(site.nodes.pop());
    site.ok(3, "rm -r ./*");
    site.fails(3, "quicraft node --rejoin", "copy ca.crt");
    fs::remove_dir_all(site.dir(3)).unwrap();
    site.rejoin_third_with_copies();
    assert!(site.nodes[2].process.log().contains("If the current key was on a lost disk"));
    assert!(!site.nodes[2].process.log().contains("connected to n3"));

    // Renew the certificates, 29 days before they expire.
    let renew = section("security.md", "Renewing a certificate").block("--all");
    site.ok(WORKSTATION, &renew.replace("--all", "--all --days 30"));
    site.until(WORKSTATION, "quicraft status --check || echo code $?", |output| {
        output.matches("next: quicraft cert renew --all").count() == 3 && output.contains("code 4")
    });
    assert!(site.ok(WORKSTATION, &renew).contains("n1.crt keeps its lifetime of 30 days"));
    site.ok(WORKSTATION, &renew.replace("--all", "--all --days 365"));
    site.until_healthy();
    assert_eq!(site.ok(WORKSTATION, "quicraft cert show").matches("(364 days left)").count(), 5);

    site.back_up_and_restore();
    site.ok(WORKSTATION, "quicraft put greeting again --name app");
}

pub(crate) fn a_stopped_process_a_dead_machine_and_a_lost_address_are_distinguished() {
    let mut site = Deployment::bootstrap();
    // Linux limits the rate of these errors. Without any, no attempt succeeds by chance.
    let rule = "type filter hook output priority 0; icmp type destination-unreachable drop;";
    site.as_root(3, &format!("nft 'table ip t {{ chain o {{ {rule} }}; }}'"));
    site.nodes[0].clear_log();
    drop(site.nodes.pop());
    site.until(1, "quicraft status --endpoints 10.0.0.1:7001", |status| {
        status.contains("is down (n3)") && status.contains("10.0.0.3:7001: nothing is listening")
    });
    run_until(&site.dir(1), "cat log", |log| log.contains("nothing is listening at 10.0.0.3:7101"));
    site.fails(WORKSTATION, "quicraft get a --endpoints 10.0.0.3:7001", "Nothing is listening");

    site.as_root(3, "nft 'table ip t { chain i { type filter hook input priority 0; drop; }; }'");
    site.until(WORKSTATION, "quicraft status", |status| status.contains("timed out"));

    // A node whose TCP ports are refused is not mistaken for a stopped one.
    site.as_root(3, "nft 'flush chain t i; add rule t i ip protocol tcp reject with tcp reset'");
    site.start(3, "quicraft node");
    site.until_healthy();

    drop(site.nodes.pop());
    site.as_root(3, "ip address flush dev eth0");
    site.as_root(3, "ip address add 10.0.0.33/24 dev eth0");
    site.start(3, "quicraft node");
    site.until(WORKSTATION, "quicraft status", |status| {
        status.contains("n3 does not have the address") && !status.contains("another machine")
    });
}

pub(crate) fn a_restore_with_the_same_certificates_keeps_revocations() {
    let mut site = Deployment::bootstrap();
    site.until(WORKSTATION, "quicraft cert revoke app", |_| true);
    site.ok(WORKSTATION, "quicraft member remove n3; quicraft snapshot save ../backup");
    let restore = "quicraft snapshot restore ../../backup";
    site.fails(1, &format!("{restore} --data other"), "has a quorum");
    assert!(!site.dir(1).join("other").exists());
    site.nodes.clear();
    for number in [1, 2] {
        site.ok(
            number,
            &format!("rm -r data; head -n -5 node.toml >new; mv new node.toml; {restore}"),
        );
        site.start(number, "quicraft node");
    }
    site.until_healthy();
    // One of the members has rewritten its snapshot to adopt the first revision of the other.
    for endpoint in ["10.0.0.1:7001", "10.0.0.2:7001"] {
        let get = format!("quicraft get greeting --name app --local --endpoints {endpoint}");
        site.fails(WORKSTATION, &get, "revoked");
    }
    site.fails(3, "quicraft node --join 10.0.0.1:7001 --rejoin", "revoked");
}

pub(crate) fn nodes_are_added_again_after_a_forced_recovery() {
    let quoted = |part: &str| RECOVER.split('`').find(|it| it.contains(part)).unwrap();
    let mut site = Deployment::bootstrap();
    site.until(WORKSTATION, "quicraft transfer n1", |_| true);
    site.nodes.drain(..).for_each(|mut node| node.stop());
    site.ok(3, "rm -r data");
    assert!(site.ok(1, quoted("survivor.json")).contains(" of term "));
    let lines = blocks(RECOVER, "sh").concat();
    site.start(1, lines.iter().find(|it| it.ends_with("--force-new-cluster")).unwrap());
    site.until_healthy();
    for number in [2, 3] {
        site.ok(WORKSTATION, &format!("quicraft cert renew n{number} --new-key"));
        let files = format!("certs/n{number}.crt certs/n{number}.key");
        site.ok(WORKSTATION, &format!("scp {files} 10.0.0.{number}:quicraft/certs"));
        site.start(number, "quicraft node --join 10.0.0.1:7001 --rejoin");
    }
    site.until(WORKSTATION, "quicraft member list", |list| voters(list) == 3);
    site.until_healthy();
}

pub(crate) fn the_workstations_files_replace_a_node_after_a_removal_and_after_a_rotation() {
    let mut site = Deployment::bootstrap();
    for script in [
        "quicraft member remove n3; quicraft member add n3 --peer 10.0.0.3:7101",
        "quicraft ca add; quicraft ca use --now; quicraft cert renew; quicraft ca drop --now; \
         test ! -e certs/n3.key; quicraft cert node n3 --host 10.0.0.3",
    ] {
        site.ok(WORKSTATION, script);
        drop(site.nodes.pop());
        fs::remove_dir_all(site.dir(3)).unwrap();
        site.rejoin_third_with_copies();
    }
}

pub(crate) fn new_keys_repair_nodes_that_reject_each_other_after_a_rollback() {
    let mut site = Deployment::bootstrap();
    let deploy =
        "for i in 1 2 3; do scp certs/n$i.crt certs/n$i.key 10.0.0.$i:quicraft/certs; done";
    let replace_keys = format!("quicraft cert renew --all --new-key; {deploy}");
    site.ok(WORKSTATION, &format!("cp -r certs old; {replace_keys}"));
    for number in NODES {
        let with_old_key = format!("! quicraft member list --certs old --name n{number}");
        site.until(WORKSTATION, &with_old_key, |it| it.contains("revoked"));
    }
    site.ok(WORKSTATION, &format!("cp old/n?.* certs; {deploy}"));

    site.nodes.clear();
    NODES.into_iter().for_each(|number| site.start(number, "quicraft node"));
    for number in NODES {
        run_until(&site.dir(number), "cat log", |log| log.contains("other nodes reject this node"));
    }
    site.fails(WORKSTATION, "quicraft status --check", "recover.md#nodes-reject-each-other");
    site.ok(WORKSTATION, &replace_keys);
    site.until_healthy();
}

pub(crate) fn an_old_key_with_a_newer_certificate_does_not_lock_out_the_new_key() {
    let mut site = Deployment::bootstrap();
    site.ok(WORKSTATION, "cp -r certs old; quicraft cert renew n3 --new-key");
    site.ok(WORKSTATION, "scp certs/n3.crt certs/n3.key 10.0.0.3:quicraft/certs");
    let with_old_key = "quicraft member list --certs old --name n3 --endpoints 10.0.0.3:7001";
    site.until(WORKSTATION, &format!("! {with_old_key}"), |it| it.contains("revoked"));

    let install_old_key = "scp old/n3.crt old/n3.key 10.0.0.3:quicraft/certs";
    site.ok(WORKSTATION, install_old_key);
    run_until(&site.dir(3), "cat log", |log| log.contains("the cluster has revoked this n3.crt"));
    site.until(WORKSTATION, "! quicraft status --check", |it| it.contains("n3 has unusable files"));

    drop(site.nodes.pop());
    site.ok(WORKSTATION, &format!("quicraft cert renew n3 --certs old; {install_old_key}"));
    site.ok(3, "rm -r data");
    site.fails(3, "quicraft node --rejoin", "revoked");

    fs::remove_dir_all(site.dir(3)).unwrap();
    site.rejoin_third_with_copies();
}
