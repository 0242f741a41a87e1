//! The command line: its inputs, outputs and exit codes.

mod apply;
mod bench;
mod bulk;
mod choice;
mod contexts;
mod edit;
mod etcd_port;
mod exit_codes;
mod export_dir;
mod false_success;
mod file_io;
mod fuzz;
mod history;
mod local_cluster;
mod login;
mod terminal;
mod text_inputs;

/// Returns the exit code and the output of a shell command.
fn run(cluster: &harness::Cluster, line: &str) -> (i32, String) {
    let mut command = harness::documents::shell(&cluster.path(""), &format!("exec 2>&1\n{line}"));
    let output = command.output().unwrap();
    (output.status.code().unwrap(), String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a shell command, and checks its exit code and a part of its output.
#[track_caller]
fn expect(cluster: &harness::Cluster, line: &str, code: i32, part: &str) {
    let (found, text) = run(cluster, line);
    assert!(found == code && text.contains(part), "{line}: code {found}: {text}");
}
