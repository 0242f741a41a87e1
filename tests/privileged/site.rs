//! Machines as the manual describes them, with a network namespace and a clock each, and a user
//! other than root. `ssh` and `scp` are scripts that access the machines' home directories.

use std::fs;
use std::path::PathBuf;

use harness::documents::{run, run_until};
use harness::machines::{Machines, Node};
use harness::preload::{Clock, dynamic_binary};

/// The last machine. All other machines can run a node, in their directory `quicraft`.
pub(crate) const WORKSTATION: usize = 9;
const USER: u32 = 65534;
const SSH: &str = "#!/bin/sh\ncd \"../${1##*.}\" && shift && exec sh -c \"$*\"\n";
const SCP: &str = r#"#!/bin/bash
to=${!#}; host=${to%%:*}
exec cp "${@:1:$#-1}" "../${host##*.}/${to#*:}"
"#;

pub(crate) struct Site {
    pub(crate) machines: Machines,
    clocks: Vec<Clock>,
}

impl Site {
    pub(crate) fn create() -> Site {
        let machines = Machines::isolated(WORKSTATION).unwrap();
        // The build directory may be inaccessible to other users.
        let bin = machines.machine(0);
        fs::write(bin.join("ssh"), SSH).unwrap();
        fs::write(bin.join("scp"), SCP).unwrap();
        let clocks = (1..=WORKSTATION).map(|it| Clock::create(&bin, &it.to_string())).collect();
        let setup = format!(
            "cp '{}' quicraft && chmod 755 * && cd .. && mkdir $(seq {WORKSTATION}) && \
             chown -R {USER} .",
            dynamic_binary()
        );
        assert!(run(&bin, &setup).0);
        let site = Site { machines, clocks };
        assert_eq!(site.ok(WORKSTATION, "id -u").trim(), USER.to_string());
        site
    }

    pub(crate) fn dir(&self, number: usize) -> PathBuf {
        self.machines.machine(number).join(if number == WORKSTATION { "" } else { "quicraft" })
    }

    pub(crate) fn clock(&self, number: usize) -> &Clock {
        &self.clocks[number - 1]
    }

    fn as_user(&self, number: usize, script: &str) -> String {
        format!(
            "exec {}setpriv --reuid {USER} --regid {USER} --clear-groups \
             env {} PATH={}:/usr/bin:/bin sh -ec '{}'",
            self.machines.exec_prefix(number),
            self.clock(number).variables(),
            self.machines.machine(0).display(),
            script.replace('\'', r"'\''")
        )
    }

    pub(crate) fn as_root(&self, number: usize, line: &str) {
        let (ok, output) = run(&self.dir(number), &(self.machines.exec_prefix(number) + line));
        assert!(ok, "{line}: {output}");
    }

    /// Returns whether the script succeeded, and its output.
    pub(crate) fn run(&self, number: usize, script: &str) -> (bool, String) {
        run(&self.dir(number), &self.as_user(number, script))
    }

    pub(crate) fn ok(&self, number: usize, script: &str) -> String {
        let (ok, output) = self.run(number, script);
        assert!(ok, "{script}: {output}");
        output
    }

    pub(crate) fn fails(&self, number: usize, line: &str, message: &str) {
        let output = self.ok(number, &format!("! timeout 60 {line}"));
        assert!(output.contains(message), "{line}: {output}");
    }

    pub(crate) fn until(
        &self,
        number: usize,
        script: &str,
        accept: impl Fn(&str) -> bool,
    ) -> String {
        run_until(&self.dir(number), &self.as_user(number, script), accept)
    }

    pub(crate) fn save(&self, number: usize, file: &str, text: &str) {
        self.ok(number, &format!("cat > {file} <<'END'\n{}\nEND", text.trim_end()));
    }

    pub(crate) fn start(&self, number: usize, line: &str) -> Node {
        Node::spawn(&self.dir(number), &self.as_user(number, &format!("exec {line}")))
    }
}
