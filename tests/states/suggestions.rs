//! Runs the commands that findings suggest, exactly as they are printed.

use std::path::PathBuf;

use crate::deployment::Deployment;
use crate::sources::Finding;

impl Deployment {
    /// Starts a node with the first suggested command in the findings, on the machine that the
    /// finding specifies.
    pub(crate) fn start_as_suggested(&mut self, findings: &[Finding]) {
        let suggestion =
            findings.iter().find_map(|it| Some((it.command.clone()?, it.place.clone()?)));
        let Some((command, location)) = suggestion else {
            self.mismatches.push("no finding suggests a command".to_owned());
            return;
        };
        // For `on a third machine`, use the first node that is not running.
        let free = (0..self.cluster.len()).find(|&i| !self.cluster.is_running(i));
        match node_index(&location).or(free) {
            Some(i) if !self.cluster.is_running(i) => self.start_node_with(i, &command),
            _ => self
                .mismatches
                .push(format!("{command} ({location}): no stopped node to start there")),
        }
    }

    /// Runs the command that a finding suggests, and records a mismatch if the command fails.
    pub(crate) fn run_suggestion(&mut self, finding: &Finding) {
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
pub(crate) fn starts_node(command: &str) -> bool {
    ["quicraft node", "quicraft cluster", "sudo systemctl"].iter().any(|it| command.starts_with(it))
}
