//! Runs the commands that findings suggest, exactly as they are printed.

use std::path::PathBuf;

use crate::places::Finding;
use crate::site::Site;

impl Site {
    /// Starts a node with the first suggested command in the findings, on the machine that the
    /// finding specifies.
    pub(crate) fn start_as_told(&mut self, found: &[Finding]) {
        let told = found.iter().find_map(|it| Some((it.command.clone()?, it.place.clone()?)));
        let Some((command, place)) = told else {
            self.wrong.push("no finding suggests a command".to_owned());
            return;
        };
        // For `on a third machine`, use the first node that is not running.
        let free = (0..self.cluster.len()).find(|&i| !self.cluster.is_running(i));
        match machine(&place).or(free) {
            Some(i) if !self.cluster.is_running(i) => self.run_by(i, &command),
            _ => self.wrong.push(format!("{command} ({place}): no stopped node to start there")),
        }
    }

    /// Runs the command that a finding suggests, and records a mismatch if the command fails.
    pub(crate) fn type_next(&mut self, finding: &Finding) {
        let (Some(command), Some(place)) = (&finding.command, &finding.place) else { return };
        let output = match command.contains("--watch") {
            true => self.type_and_interrupt(&self.place(place), command),
            false => self.type_in(&self.place(place), command),
        };
        // Exit code 3 means that the cluster is unavailable, so the command itself was valid.
        if !matches!(output.status.code(), Some(0 | 3)) {
            self.wrong.push(format!("{command} ({place}): {output:?}"));
        }
    }

    /// The directory in which an operator would run a command, given the finding's `place` text.
    fn place(&self, place: &str) -> PathBuf {
        machine(place).map_or_else(|| self.cluster.path(""), |i| self.machine(i))
    }
}

/// Parses the node index from text such as `on the machine of n3`.
fn machine(place: &str) -> Option<usize> {
    let name = place.strip_prefix("on the machine of n")?;
    let number: usize = name.split(',').next()?.parse().ok()?;
    number.checked_sub(1)
}

/// Whether a command starts a node, and so keeps running until it is stopped.
pub(crate) fn starts(command: &str) -> bool {
    ["quicraft node", "quicraft cluster", "sudo systemctl"].iter().any(|it| command.starts_with(it))
}
