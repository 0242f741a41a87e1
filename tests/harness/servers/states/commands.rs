//! Commands on the machine of one node.

use super::deployment::Deployment;
use crate::joiner::run_until_exit;
use crate::until;

impl Deployment {
    /// Runs a command that must fail on the machine of node `i`, and returns its standard error.
    pub fn error_of(&self, i: usize, line: &str) -> String {
        let output = run_until_exit(&mut self.command(&self.node_dir(i), line));
        assert!(output.status.code().is_some_and(|code| code != 0), "{line}: {output:?}");
        let error = String::from_utf8(output.stderr).unwrap();
        self.check_advice(&error);
        error
    }

    /// Runs a command that must succeed on the machine of node `i`.
    pub fn run_on(&self, i: usize, line: &str) {
        let output = self.exec(&self.node_dir(i), line);
        assert!(output.status.success(), "{line}: {output:?}");
    }

    /// Repeats a command on the machine of node `i` until it succeeds, and returns its standard
    /// error.
    pub async fn until_succeeds(&self, i: usize, line: &str) -> String {
        let run = || Some(self.exec(&self.node_dir(i), line)).filter(|it| it.status.success());
        String::from_utf8(until(line, async || run()).await.stderr).unwrap()
    }

    pub async fn until_logged(&self, i: usize, text: &str) {
        until(text, async || self.cluster.log(i).contains(text).then_some(())).await;
    }
}
