//! Builds and runs the Cargo examples.

use std::env::{var_os, vars_os};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use crate::environment::profile_directory;

/// A child process that is killed on drop.
pub struct ChildGuard(pub Child);

impl ChildGuard {
    /// Spawns the command with its standard output piped.
    pub fn start(command: &mut Command) -> ChildGuard {
        let command = command.stdout(Stdio::piped()).stderr(Stdio::null());
        ChildGuard(command.spawn().unwrap())
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Reads the first line of a process's standard output.
pub fn first_line(child: &mut ChildGuard) -> String {
    let output = BufReader::new(child.0.stdout.as_mut().unwrap());
    output.lines().next().unwrap().unwrap()
}

/// Builds an example (`cargo test --test NAME` does not), and returns a command to run it in `dir`.
pub fn example_command(example: &str, dir: &Path) -> Command {
    built_command(["quicraft", "--example", example], dir)
}

/// Like [`example_command`], for the example as it was in the latest release.
pub fn released_example_command(example: &str, dir: &Path) -> Command {
    built_command(["quicraft-released", "--bin", example], dir)
}

fn built_command([package, kind, example]: [&str; 3], dir: &Path) -> Command {
    let profile = profile_directory();
    let target = profile.parent().unwrap();
    let mut cargo = Command::new(var_os("CARGO").unwrap_or("cargo".into()));
    cargo.args(["build", "--quiet", "-p", package, kind, example, "--target-dir"]).arg(target);
    cargo.arg("--message-format=json-render-diagnostics");
    cargo.args((!cfg!(debug_assertions)).then_some("--release"));
    // If Cargo inherited this test's package variables, it would rerun the build scripts of
    // dependencies and then rebuild the whole library.
    for (name, _) in vars_os() {
        let name = name.to_string_lossy();
        let is_package_var = name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
        if is_package_var || name == "OUT_DIR" {
            cargo.env_remove(&*name);
        }
    }
    let output = cargo.output().unwrap();
    assert!(output.status.success(), "{example}: {}", String::from_utf8_lossy(&output.stderr));
    let messages = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
    let is_program = |it: &Value| it["target"]["name"] == example && it["executable"].is_string();
    let program = messages.map(Result::unwrap).find(is_program).unwrap();

    let mut command = Command::new(program["executable"].as_str().unwrap());
    command.current_dir(dir);
    command
}
