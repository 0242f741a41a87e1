//! Simulates separate machines with network namespaces, connected by a bridge in an additional
//! namespace. Requires root and the `ip` command.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A set of bridged network namespaces that are deleted on drop.
pub(crate) struct Namespaces {
    /// Common prefix of the namespace names.
    name: String,
    count: usize,
}

impl Namespaces {
    /// Creates `count` bridged namespaces, numbered from 1, with the addresses `{net}.{number}`.
    ///
    /// # Errors
    /// Fails if an `ip` command fails, for example without root privileges.
    pub(crate) fn create(count: usize, net: &str) -> Result<Namespaces, String> {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let set = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("quicraft-{}-{set}-", std::process::id());
        let namespaces = Namespaces { name, count };
        let hub = namespaces.name_of(0);
        ip(&format!("netns add {hub}"))?;
        ip(&format!("-n {hub} link add bridge type bridge"))?;
        ip(&format!("-n {hub} link set bridge up"))?;
        for number in 1..=count {
            let ns = namespaces.name_of(number);
            ip(&format!("netns add {ns}"))?;
            let port = format!("port{number}");
            let peer = format!("peer name eth0 netns {ns}");
            ip(&format!("-n {hub} link add {port} type veth {peer}"))?;
            ip(&format!("-n {hub} link set {port} master bridge up"))?;
            ip(&format!("-n {ns} addr add {net}.{number}/24 dev eth0"))?;
            ip(&format!("-n {ns} link set eth0 up"))?;
            ip(&format!("-n {ns} link set lo up"))?;
        }
        Ok(namespaces)
    }

    /// Returns the command prefix that runs a command in namespace `number`.
    pub(crate) fn exec_prefix(&self, number: usize) -> String {
        format!("ip netns exec {} ", self.name_of(number))
    }

    /// Limits the traffic into namespace `number` to a rate such as `1mbit`.
    pub(crate) fn limit_rate(&self, number: usize, rate: &str) {
        let tbf = format!("root tbf rate {rate} burst 16kb latency 100ms");
        ip(&format!("netns exec {} tc qdisc replace dev port{number} {tbf}", self.name_of(0)))
            .unwrap();
    }

    /// Moves the calling thread to namespace `number`.
    pub(crate) fn enter(&self, number: usize) {
        let file = File::open(format!("/run/netns/{}", self.name_of(number))).unwrap();
        // SAFETY: the call takes no pointer, and moves only this thread.
        let result = unsafe { libc::setns(file.as_raw_fd(), libc::CLONE_NEWNET) };
        assert_eq!(result, 0, "setns: {}", io::Error::last_os_error());
    }

    fn name_of(&self, number: usize) -> String {
        format!("{}{number}", self.name)
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for number in 0..=self.count {
            let _ = ip(&format!("netns delete {}", self.name_of(number)));
        }
    }
}

fn ip(args: &str) -> Result<(), String> {
    let output = Command::new("ip").args(args.split(' ')).output();
    let output = output.map_err(|error| format!("ip: {error}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { Err(format!("ip {args}: {}", stderr.trim())) }
}
