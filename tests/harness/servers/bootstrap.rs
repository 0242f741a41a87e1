//! The ways to create a cluster, and macros that run a test with each.
//!
//! The difference matters after a failure: a node that was set up with a join token has a
//! configuration that lists only itself, and a certificate directory of its own.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;

use serde_json::Value as Json;

use crate::{Cluster, until};

/// How a test cluster is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bootstrap {
    /// Hand-written configurations that list all members, and `quicraft node --init`.
    Configuration,
    /// `quicraft node --new` on the first node, and a join token for each other node.
    Tokens,
    /// `quicraft etcd` with an external CA. Clients use the etcd port.
    EtcdFlags,
}

impl Bootstrap {
    /// How a node ends when `quicraft node` would exit with `code`. As etcd does, `quicraft etcd`
    /// exits with 1 after any error, and is terminated by SIGTERM after a graceful shutdown.
    pub fn exit_status(self, code: i32) -> ExitStatus {
        ExitStatus::from_raw(match (self, code) {
            (Bootstrap::EtcdFlags, 0) => libc::SIGTERM,
            (Bootstrap::EtcdFlags, _) => 1 << 8,
            _ => code << 8,
        })
    }
}

/// Defines the tests `NAME::configuration` and `NAME::tokens` for each
/// `async fn NAME(bootstrap: Bootstrap)`.
#[macro_export]
macro_rules! test_each_bootstrap {
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            use $crate::test_with;
            test_with!(configuration, $name, Configuration);
            test_with!(tokens, $name, Tokens);
        }
    )+};
}

/// Like `test_each_bootstrap`, and also defines `NAME::etcd_flags`.
#[macro_export]
macro_rules! test_each_mode {
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            use $crate::test_with;
            test_with!(configuration, $name, Configuration);
            test_with!(tokens, $name, Tokens);
            test_with!(etcd_flags, $name, EtcdFlags);
        }
    )+};
}

/// Like `test_each_mode` without `NAME::tokens`, for a test in which the origin of the native
/// certificates makes no difference.
#[macro_export]
macro_rules! test_native_and_etcd {
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            use $crate::test_with;
            test_with!(configuration, $name, Configuration);
            test_with!(etcd_flags, $name, EtcdFlags);
        }
    )+};
}

#[doc(hidden)]
#[macro_export]
macro_rules! test_with {
    ($test:ident, $name:ident, $bootstrap:ident) => {
        #[tokio::test]
        async fn $test() {
            super::$name($crate::Bootstrap::$bootstrap).await;
        }
    };
}

impl Cluster {
    /// The certificate directory of the node with this name.
    pub fn certs_of(&self, name: &str) -> PathBuf {
        self.path(&certs_name(self.bootstrap, name))
    }

    /// Creates a join token for a node, and returns the flags `--join ADDRESS --token TOKEN`.
    pub async fn token(&self) -> Vec<String> {
        until("a join token", async || self.try_token()).await
    }

    pub(crate) fn try_token(&self) -> Option<Vec<String>> {
        let output = self.cli(&["token", "node", "-o", "json"]);
        let pass: Json = serde_json::from_slice(&output.stdout).ok()?;
        let flags = ["--join", pass["address"].as_str()?, "--token", pass["token"].as_str()?];
        Some(flags.map(str::to_owned).to_vec())
    }

    /// The flags that give node `i` its name, its addresses and the TOML `settings` on its first
    /// start, which writes them to its configuration file.
    pub fn first_start_flags(&self, i: usize, settings: &str) -> Vec<String> {
        let mut flags = vec![
            "--host=127.0.0.1".to_owned(),
            format!("--name=n{}", i + 1),
            format!("--client-listen={}", self.endpoint(i)),
            format!("--peer-listen={}", self.peer_endpoint(i)),
        ];
        // The default HTTP port is not one of the ports that this test has reserved.
        flags.extend((!settings.contains("http_listen")).then(|| "--http-listen=off".to_owned()));
        flags.extend(native_flags(settings));
        flags
    }

    /// Waits until `member list` shows this number of members, all of them voters.
    pub async fn until_voters(&self, count: usize) {
        until(&format!("{count} voters"), async || {
            let list = self.cli(&["member", "list", "-o", "json"]);
            let list: Json = serde_json::from_slice(&list.stdout).ok()?;
            let members = list["members"].as_array()?;
            (members.len() == count && members.iter().all(|it| it["kind"] == "voter")).then_some(())
        })
        .await;
    }
}

/// The name of a node's certificate directory, relative to the cluster's directory.
pub(crate) fn certs_name(bootstrap: Bootstrap, name: &str) -> String {
    match bootstrap {
        Bootstrap::Tokens if name != "n1" => format!("certs-{name}"),
        _ => "certs".to_owned(),
    }
}

/// The keys and values of TOML `settings`, as a command line has them.
pub(crate) fn parse_settings(settings: &str) -> impl Iterator<Item = (String, String)> {
    let table: toml::Table = settings.parse().unwrap();
    table
        .into_iter()
        .map(|(key, value)| (key, value.as_str().map_or_else(|| value.to_string(), str::to_owned)))
}

/// The flags of `quicraft node` for TOML `settings`.
pub(crate) fn native_flags(settings: &str) -> impl Iterator<Item = String> {
    parse_settings(settings).map(|(key, value)| format!("--{}={value}", key.replace('_', "-")))
}
