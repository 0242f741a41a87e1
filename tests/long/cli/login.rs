//! `quicraft login`, and the certificate directory that later commands find.
//!
//! Modes: native only, because a login needs a cluster with join tokens.

use std::fs;
use std::path::PathBuf;

use harness::{Bootstrap, Cluster, documents};
use tempfile::TempDir;

/// A user's home directory, on a machine without a node.
struct Home(TempDir);

impl Home {
    fn new() -> Home {
        Home(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Runs a command line in a subdirectory. Returns whether it succeeded, and its output.
    fn run(&self, dir: &str, line: &str) -> (bool, String) {
        fs::create_dir_all(self.path(dir)).unwrap();
        let home = self.0.path().display();
        documents::run(&self.path(dir), &format!("unset XDG_CONFIG_HOME; HOME={home}; {line}"))
    }

    /// Logs in with a new token, and returns the output. `flags` are those of `token client`.
    fn login(&self, dir: &str, cluster: &Cluster, flags: &str) -> String {
        let mut token = cluster.command();
        let token = token.args(["token", "client"]).args(flags.split(' ')).output().unwrap();
        let login = String::from_utf8(token.stdout).unwrap();
        let (succeeded, text) = self.run(dir, &login);
        assert!(succeeded, "{text}");
        text
    }

    /// The name of the cluster that a command in this directory reaches, or its error.
    fn cluster_of(&self, dir: &str) -> String {
        self.run(dir, "quicraft get cluster").1
    }
}

async fn cluster(name: &str) -> Cluster {
    let cluster = Cluster::builder().mode(Bootstrap::Tokens).start().await;
    cluster.client().await.put("cluster", name).await.unwrap();
    cluster
}

#[tokio::test]
async fn the_first_login_is_the_default_until_there_is_a_second_cluster() {
    let (first, second, home) = (cluster("first").await, cluster("second").await, Home::new());
    let error = home.cluster_of("other");
    assert!(error.contains("certs/ca.crt not found"), "{error}");

    home.login("a", &first, "ops");
    assert!(home.path("a/certs/ops.crt").exists());
    assert_eq!(home.cluster_of("other"), "first");
    let url = format!("quicraft get cluster --endpoints https://{}", first.endpoint(0));
    assert_eq!(home.run("other", &url).1, "first");

    for (dir, setup) in [
        ("node", "touch node.toml"),
        ("local", "mkdir data; touch data/n1.toml"),
        ("flags", "mkdir -p data/wal"),
        ("variables", "export QUICRAFT_DATA=/srv"),
        ("unmounted", "ln -s missing certs"),
        ("etcdctl", "export ETCDCTL_ENDPOINTS=unix://missing"),
    ] {
        let (succeeded, text) = home.run(dir, &format!("{setup}; quicraft get cluster"));
        assert!(!succeeded, "{dir}: {text}");
    }

    assert!(home.login("b", &second, "ops").contains("no default"));
    assert_eq!([home.cluster_of("a"), home.cluster_of("b")], ["first", "second"]);
    // Neither login becomes the default again.
    home.login("c", &first, "app");
    assert!(home.cluster_of("other").contains("no cluster is selected"));
    for (cluster, name) in [(&first, "first"), (&second, "second")] {
        let context = cluster.client().await.local_status().await.unwrap().cluster;
        assert!(home.run("other", &format!("quicraft context use {context}")).0);
        assert_eq!(home.cluster_of("other"), name);
    }
}

#[tokio::test]
async fn a_login_into_the_directory_of_another_cluster_leaves_its_token_unused() {
    let (first, second, home) = (cluster("first").await, cluster("second").await, Home::new());
    home.login("a", &first, "ops");
    let files = || fs::read_dir(home.path("a/certs")).unwrap().count();
    let before = files();
    let login = String::from_utf8(second.cli(&["token", "client", "ops"]).stdout).unwrap();
    let (succeeded, text) = home.run("a", &login);
    assert!(!succeeded && text.contains("belongs to another cluster"), "{text}");
    assert_eq!((files(), &*home.cluster_of("other")), (before, "first"));

    let line = format!("{} --context b && quicraft get cluster --context b", login.trim());
    assert!(home.run("a", &line).1.ends_with("second"));
}

#[tokio::test]
async fn a_refused_login_leaves_no_key() {
    let (cluster, home) = (cluster("first").await, Home::new());
    let login = String::from_utf8(cluster.cli(&["token", "client", "ops"]).stdout).unwrap();
    assert!(home.run("a", &login).0);
    let (succeeded, text) = home.run("b", &login);
    assert!(!succeeded && !home.path("b/certs").exists(), "{text}");
}

#[tokio::test]
async fn a_login_replaces_only_a_lost_one_or_that_of_the_same_client() {
    let (cluster, home) = (cluster("first").await, Home::new());
    let default = || {
        let list = home.run("other", "quicraft context -o json").1;
        let list: serde_json::Value = serde_json::from_str(list.lines().next()?).ok()?;
        Some(PathBuf::from(list["in_use"]["certs"].as_str()?))
    };
    let certs = |dir: &str| Some(home.path(dir).join("certs").canonicalize().unwrap());
    home.login("a", &cluster, "ops");
    home.login("b", &cluster, "app");
    assert_eq!(default(), certs("a"));
    home.login("c", &cluster, "ops");
    assert_eq!(default(), certs("c"));
    fs::remove_dir_all(home.path("c")).unwrap();
    home.login("d", &cluster, "app");
    assert_eq!(default(), certs("d"));
}

#[tokio::test]
async fn a_login_follows_xdg_config_home_and_leaves_an_explicit_directory_alone() {
    let (cluster, home) = (cluster("first").await, Home::new());
    let login = |setup: &str, flags: &str| {
        let token = String::from_utf8(cluster.cli(&["token", "client", "ops"]).stdout).unwrap();
        home.run("a", &format!("{setup} {} {flags}", token.trim())).1
    };
    assert!(login("", "--certs app").contains("QUICRAFT_CERTS="));
    let variable = format!("XDG_CONFIG_HOME={}", home.path("config").display());
    login(&variable, "");
    assert!(!home.path(".config").exists());
    assert_eq!(home.run("other", &format!("{variable} quicraft get cluster")).1, "first");
}

#[tokio::test]
async fn a_denial_lists_the_prefixes_of_a_confined_client() {
    let (cluster, home) = (cluster("first").await, Home::new());
    home.login("a", &cluster, "app --prefix billing/ --read-prefix shared/");
    for line in
        ["quicraft scan billing", "quicraft lock job -- true", "echo put a 1 | quicraft shell"]
    {
        let (succeeded, text) = home.run("a", line);
        assert!(!succeeded && text.contains("billing/*") && text.contains("shared/*"), "{text}");
    }
}
