//! Simulates separate machines with network namespaces, connected by a bridge in an additional
//! namespace. Requires root and the `ip` command.

use std::process::Command;

/// A set of bridged network namespaces that are deleted on drop.
pub(crate) struct Networks {
    /// Common prefix of the namespace names.
    name: String,
    count: usize,
}

impl Networks {
    /// Creates `count` bridged namespaces, numbered from 1, with the addresses `{net}.{number}`.
    ///
    /// # Errors
    /// Fails if an `ip` command fails, for example without root privileges.
    pub(crate) fn join(count: usize, net: &str) -> Result<Networks, String> {
        let networks = Networks { name: format!("quicraft-{}-", std::process::id()), count };
        let hub = networks.name_of(0);
        ip(&format!("netns add {hub}"))?;
        ip(&format!("-n {hub} link add bridge type bridge"))?;
        ip(&format!("-n {hub} link set bridge up"))?;
        for number in 1..=count {
            let own = networks.name_of(number);
            ip(&format!("netns add {own}"))?;
            let (port, peer) = (format!("port{number}"), format!("peer name eth0 netns {own}"));
            ip(&format!("-n {hub} link add {port} type veth {peer}"))?;
            ip(&format!("-n {hub} link set {port} master bridge up"))?;
            ip(&format!("-n {own} addr add {net}.{number}/24 dev eth0"))?;
            ip(&format!("-n {own} link set eth0 up"))?;
            ip(&format!("-n {own} link set lo up"))?;
        }
        Ok(networks)
    }

    /// Returns the command prefix that runs a command in namespace `number`.
    pub(crate) fn inside(&self, number: usize) -> String {
        format!("ip netns exec {} ", self.name_of(number))
    }

    fn name_of(&self, number: usize) -> String {
        format!("{}{number}", self.name)
    }
}

impl Drop for Networks {
    fn drop(&mut self) {
        for number in 0..=self.count {
            let _ = ip(&format!("netns delete {}", self.name_of(number)));
        }
    }
}

fn ip(words: &str) -> Result<(), String> {
    let output = Command::new("ip").args(words.split(' ')).output();
    let output = output.map_err(|error| format!("ip: {error}"))?;
    let problem = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { Err(format!("ip {words}: {}", problem.trim())) }
}
