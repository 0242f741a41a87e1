//! Runs the commands that findings suggest, exactly as they are printed.

use std::path::PathBuf;

use super::deployment::Deployment;
use super::sources::Finding;
use crate::documents::run_until;

/// The findings that never suggest a command, and so need no test of one.
pub const WITHOUT_COMMAND: &[&str] = &[
    "no_reserve",
    "not_started",
    "address_lost",
    "tcp_fallback",
    "backups",
    "slow_disk",
    "slow_cpu",
    "slow_network",
    "open_port",
    "awaiting_root",
    "volatile_data",
    "level_too_low",
];
/// The findings for which a test calls [`Deployment::start_as_suggested`].
const STARTING_A_NODE: &[&str] = &["healthy", "voter_down", "majority_down", "learner_down"];
const NATIVE_ADVICE: &str = "quicraft node,quicraft token,quicraft cert,--join,--rejoin,\
    status --name,.toml,[[members]],store_max";

impl Deployment {
    /// Runs the command of an expected finding, unless it starts a node and so would end the state.
    pub fn check_suggestion(&mut self, finding: &Finding) {
        self.check_advice(&format!("{finding:?}"));
        let (Some(command), name) = (&finding.command, &*finding.name) else { return };
        if WITHOUT_COMMAND.contains(&name) {
            self.mismatches.push(format!("{name} has a command: remove it from WITHOUT_COMMAND"));
        } else if !starts_node(command) {
            self.run_suggestion(finding);
        } else if !STARTING_A_NODE.contains(&name) {
            self.mismatches.push(format!("no test runs `{command}`, which {name} suggests"));
        }
    }

    /// Checks that a cluster with etcd's flags gets no advice that needs `quicraft node`.
    pub fn check_advice(&self, message: &str) {
        let found = NATIVE_ADVICE.split(',').find(|advice| message.contains(advice));
        assert!(!self.has_etcd_flags() || found.is_none(), "{found:?} in {message}");
    }

    /// Runs `quicraft member add NAME --peer URL` for node `i`, and returns its start command.
    pub fn add_member(&self, i: usize, command: &str) -> String {
        let (name, url) = (format!("n{}", i + 1), self.cluster.peer_url(i));
        let command = command.replace("NAME", &name).replace("URL", &url);
        let printed = run_until(&self.cluster.path(""), &command, |_| true);
        let (_, flags) = printed.trim().split_once("Start it with: ").unwrap();
        format!("{} {flags}", self.start_line(i))
    }

    /// Starts a node with the first suggested command in the findings, on the machine that the
    /// finding specifies.
    pub fn start_as_suggested(&mut self, findings: &[Finding]) {
        // For `on a third machine`, use the first node that is not running.
        let stopped = (0..self.cluster.len()).find(|&i| !self.cluster.is_running(i));
        let suggestion =
            findings.iter().find_map(|it| Some((it.command.clone()?, it.place.clone()?)));
        if self.has_etcd_flags() {
            let i = stopped.unwrap();
            return match suggestion {
                Some((add, _)) => self.start_node_with(i, &self.add_member(i, &add)),
                // Only its launcher knows how to restart such a member.
                None => self.start_node(i),
            };
        }
        let Some((command, location)) = suggestion else {
            self.mismatches.push("no finding suggests a command".to_owned());
            return;
        };
        // This command prints the command that starts the node.
        let command = match command.starts_with("quicraft token node") {
            true => self.printed_by(&command),
            false => command,
        };
        match node_index(&location).or(stopped) {
            Some(i) if !self.cluster.is_running(i) => self.start_node_with(i, &command),
            _ => self
                .mismatches
                .push(format!("{command} ({location}): no stopped node to start there")),
        }
    }

    /// Runs the command that a finding suggests, and records a mismatch if the command fails.
    pub fn run_suggestion(&mut self, finding: &Finding) {
        let (Some(command), Some(location)) = (&finding.command, &finding.place) else { return };
        let output = match command.contains("--watch") {
            true => self.exec_and_interrupt(&self.working_dir(location), command),
            false => self.exec(&self.working_dir(location), command),
        };
        // Exit code 3 means that the cluster is unavailable, so the command itself was valid.
        if !matches!(output.status.code(), Some(0 | 3)) {
            self.mismatches.push(format!("{command} ({location}): {output:?}"));
        }
    }

    /// Runs a command as the administrator, and returns the line that it prints.
    pub fn printed_by(&self, command: &str) -> String {
        let output = self.exec(&self.cluster.path(""), command);
        assert!(output.status.success(), "{command}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// The directory in which an operator would run a command, given the finding's `place` text.
    fn working_dir(&self, location: &str) -> PathBuf {
        node_index(location).map_or_else(|| self.cluster.path(""), |i| self.node_dir(i))
    }
}

/// Parses the node index from text such as `on the machine of n3`.
fn node_index(location: &str) -> Option<usize> {
    let name = location.strip_prefix("on the machine of n")?;
    let number: usize = name.split(',').next()?.parse().ok()?;
    number.checked_sub(1)
}

/// Whether a command starts a node, and so keeps running until it is stopped.
fn starts_node(command: &str) -> bool {
    ["quicraft node", "quicraft cluster", "quicraft member add", "sudo systemctl"]
        .iter()
        .any(|it| command.starts_with(it))
}

/// The commands that a message quotes in backticks.
pub fn commands_in(message: &str) -> impl Iterator<Item = &str> {
    message.split('`').skip(1).step_by(2).filter(|quoted| quoted.starts_with("quicraft "))
}

/// Reduces a command to its subcommands and flags: `quicraft node --join HOST:PORT` has the form
/// `node --join`.
pub fn form(command: &str) -> String {
    let groups = [
        "backup", "ca", "cert", "client", "cluster", "lease", "log", "member", "snapshot", "token",
    ];
    let words: Vec<&str> = command.split(' ').skip(1).collect();
    let (names, arguments) =
        words.split_at(words.len().min(1 + groups.contains(&words[0]) as usize));
    let flags = arguments.iter().filter(|word| word.starts_with("--"));
    names.iter().chain(flags).copied().collect::<Vec<_>>().join(" ")
}
