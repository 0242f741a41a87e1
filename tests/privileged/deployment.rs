//! The cluster of `docs/operate.md`, with a network namespace for each machine and a user other
//! than root. `ssh` and `scp` are scripts that access the machines' home directories.

use std::collections::VecDeque;
use std::fs;
use std::path::PathBuf;

use harness::binary;
use harness::documents::{blocks, run, run_until, without_numbers};
use harness::machines::{Machines, Node, voters};

const PAGE: &str = include_str!("../../docs/operate.md");
const RECOVER: &str = include_str!("../../docs/recover.md");
const RESTORE: &str = include_str!("../../docs/restore.md");
const NODES: [usize; 3] = [1, 2, 3];
const WORKSTATION: usize = 4;
const USER: u32 = 65534;
const SSH: &str = "#!/bin/sh\ncd \"../${1##*.}\" && shift && exec sh -c \"$*\"\n";
const SCP: &str = r#"#!/bin/bash
to=${!#}; host=${to%%:*}
exec cp "${@:1:$#-1}" "../${host##*.}/${to#*:}"
"#;

struct Site {
    /// The running nodes, in the order of their machines.
    nodes: Vec<Node>,
    machines: Machines,
    /// The page's code blocks that have not been used yet.
    blocks: VecDeque<&'static str>,
}

impl Site {
    /// Follows the section "Bootstrap the cluster".
    fn bootstrap() -> Site {
        let machines = Machines::isolated(WORKSTATION).unwrap();
        // The build directory may be inaccessible to other users.
        let bin = machines.machine(0);
        fs::copy(binary(), bin.join("quicraft")).unwrap();
        fs::write(bin.join("ssh"), SSH).unwrap();
        fs::write(bin.join("scp"), SCP).unwrap();
        assert!(
            run(&bin, &format!("chmod 755 * && cd .. && mkdir 1 2 3 4 && chown -R {USER} .")).0
        );
        let restore = RESTORE.split("\n## ").find(|it| it.starts_with("Restore the existing"));
        let sections = [PAGE, restore.unwrap()].into_iter();
        let fenced = sections.flat_map(|text| text.split("```").skip(1).step_by(2));
        let blocks = fenced.map(|block| block.split_once('\n').unwrap().1).collect();
        let mut site = Site { nodes: Vec::new(), machines, blocks };
        assert_eq!(site.ok(WORKSTATION, "id -u").trim(), USER.to_string());
        site.run_transcript();
        site.save_block("node.toml");
        site.run_block(&[WORKSTATION]);
        site.run_block(&NODES);
        site.start_block(&NODES);
        site.save_block("certs/client.toml");
        site.run_transcript();
        site.run_transcript();
        site
    }

    fn dir(&self, number: usize) -> PathBuf {
        self.machines.machine(number).join(if number == WORKSTATION { "" } else { "quicraft" })
    }

    fn as_user(&self, number: usize, script: &str) -> String {
        format!(
            "exec {}setpriv --reuid {USER} --regid {USER} --clear-groups \
             env PATH={}:/usr/bin:/bin sh -ec '{}'",
            self.machines.exec_prefix(number),
            self.machines.machine(0).display(),
            script.replace('\'', r"'\''")
        )
    }

    fn as_root(&self, number: usize, line: &str) {
        let (ok, output) = run(&self.dir(number), &(self.machines.exec_prefix(number) + line));
        assert!(ok, "{line}: {output}");
    }

    fn ok(&self, number: usize, script: &str) -> String {
        let (ok, output) = run(&self.dir(number), &self.as_user(number, script));
        assert!(ok, "{script}: {output}");
        output
    }

    fn fails(&self, number: usize, line: &str, message: &str) {
        let output = self.ok(number, &format!("! timeout 60 {line}"));
        assert!(output.contains(message), "{line}: {output}");
    }

    fn until(&self, number: usize, script: &str, accept: impl Fn(&str) -> bool) -> String {
        run_until(&self.dir(number), &self.as_user(number, script), accept)
    }

    fn until_healthy(&self) {
        self.until(WORKSTATION, "quicraft status --check; quicraft get greeting", |output| {
            output.ends_with("hello")
        });
    }

    fn start(&mut self, number: usize, line: &str) {
        let line = self.as_user(number, &format!("exec {line}"));
        self.nodes.push(Node::spawn(&self.dir(number), &line));
    }

    fn next_block(&mut self) -> &'static str {
        self.blocks.pop_front().unwrap()
    }

    fn save_block(&mut self, file: &str) {
        let text = self.next_block();
        self.ok(WORKSTATION, &format!("cat > {file} <<'END'\n{text}END"));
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
    let mut site = Site::bootstrap();

    // Restart a node.
    site.nodes.pop().unwrap().stop();
    site.start_block(&[3]);
    let check = site.next_block();
    site.until(WORKSTATION, check, |_| true);

    // Replace a node.
    drop(site.nodes.pop());
    site.ok(3, "rm -r ./*");
    site.fails(3, "quicraft node --rejoin", "copy ca.crt");
    fs::remove_dir_all(site.dir(3)).unwrap();
    site.run_block(&[WORKSTATION]);
    site.start_block(&[3]);
    site.until_healthy();
    assert!(!site.nodes[2].process.log().contains("connected to n3"));

    // Renew the certificates, 29 days before they expire.
    site.ok(WORKSTATION, &site.blocks[0].replace("--all", "--all --days 30"));
    site.until(WORKSTATION, "quicraft status --check || echo code $?", |output| {
        output.matches("next: quicraft cert renew --all").count() == 3 && output.contains("code 4")
    });
    site.run_block(&[WORKSTATION]);
    site.until_healthy();
    assert_eq!(site.ok(WORKSTATION, "quicraft cert show").matches("(364 days left)").count(), 5);

    // Take a backup, and restore it.
    site.run_transcript();
    site.ok(WORKSTATION, "quicraft put greeting overwritten");
    site.nodes.drain(..).for_each(|mut node| node.stop());
    site.run_block(&[WORKSTATION]);
    site.run_block(&NODES);
    site.start_block(&NODES);
    site.until_healthy();
    site.run_block(&NODES);
    site.ok(WORKSTATION, "quicraft put greeting again --name app");
    assert!(site.blocks.is_empty(), "not run: {:?}", site.blocks);
}

pub(crate) fn a_stopped_process_a_dead_machine_and_a_lost_address_are_distinguished() {
    let mut site = Site::bootstrap();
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
    let mut site = Site::bootstrap();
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
    let mut site = Site::bootstrap();
    site.until(WORKSTATION, "quicraft transfer n1", |_| true);
    site.nodes.drain(..).for_each(|mut node| node.stop());
    site.ok(3, "rm -r data");
    assert!(site.ok(1, quoted("survivor.json")).contains(" of term "));
    let lines = blocks(RECOVER, "sh").concat();
    site.start(1, lines.iter().find(|it| it.ends_with("--force-new-cluster")).unwrap());
    site.until_healthy();
    for number in [2, 3] {
        site.ok(WORKSTATION, &quoted("cert renew NAME").replace("NAME", &format!("n{number}")));
        site.ok(WORKSTATION, &format!("scp certs/n{number}.crt 10.0.0.{number}:quicraft/certs"));
        site.start(number, &quoted("--join HOST:7001").replace("HOST", "10.0.0.1"));
    }
    site.until(WORKSTATION, "quicraft member list", |list| voters(list) == 3);
    site.until_healthy();
}
