//! Which cluster a command reaches, on a workstation that knows several.
//!
//! Modes: both in each test, because a user can have logins and etcd ports at the same time.

use std::fs;
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt;

use harness::{Bootstrap, Cluster, documents, etcd_flags, test_size};
use quicraft::client::Client;
use tempfile::TempDir;

/// The commands that write. `undelete` finds `$at` in the environment.
const WRITES: [&str; 14] = [
    "put k v",
    "append k v",
    "del k",
    "del --prefix k --yes",
    "undelete k --at $at --yes --overwrite",
    "txn $HOME/script",
    "shell < $HOME/script",
    "import $HOME/rows",
    "lease grant 1h",
    "lock inner -- true",
    "elect inner v -- true",
    "register inner v -- true",
    "token client app",
    "client grant app --prefix app/",
];

struct Workstation {
    home: TempDir,
    /// Production, staging, and a cluster with etcd's flags. The key `cluster` has their names.
    clusters: Vec<(&'static str, Cluster, Client)>,
}

impl Workstation {
    /// Logs in to production in `~/production`, and then to staging with a context.
    async fn start() -> Workstation {
        let mut clusters = Vec::new();
        for (name, mode) in [
            ("production", Bootstrap::Tokens),
            ("staging", Bootstrap::Tokens),
            ("legacy", Bootstrap::EtcdFlags),
        ] {
            let cluster = Cluster::builder().mode(mode).start().await;
            let client = cluster.client().await;
            client.put("cluster", name).await.unwrap();
            clusters.push((name, cluster, client));
        }
        let station = Workstation { home: tempfile::tempdir().unwrap(), clusters };
        station.succeed(
            "",
            r#"mkdir -p production/scripts node; touch node/node.toml; echo put k v > script
               echo '{"key": "k", "value": "v"}' > rows"#,
        );
        station.succeed("production", &station.login(0));
        station.succeed("", &format!("{} --context staging", station.login(1)));
        station.succeed("", &format!("quicraft context add legacy {}", station.etcd_flags()));
        station
    }

    fn login(&self, index: usize) -> String {
        let token = self.clusters[index].1.cli(&["token", "client", "ops", "--role", "admin"]);
        String::from_utf8(token.stdout).unwrap().trim().to_owned()
    }

    fn etcd_flags(&self) -> String {
        let variables = etcd_flags::variables(&self.clusters[2].1.path("")).into_iter();
        let flag = |(name, value): (String, _)| format!("--{} {value}", name[8..].to_lowercase());
        Vec::from_iter(variables.map(flag)).join(" ")
    }

    /// Runs a command line in a subdirectory of the home directory.
    fn run(&self, dir: &str, line: &str) -> (bool, String) {
        let home = self.home.path();
        let line = format!("unset XDG_CONFIG_HOME; export HOME={}; {line}", home.display());
        documents::run(&home.join(dir), &line)
    }

    fn succeed(&self, dir: &str, line: &str) -> String {
        let (succeeded, text) = self.run(dir, line);
        assert!(succeeded, "{line}: {text}");
        text
    }

    /// For each cluster, what any of [`WRITES`] changes.
    async fn states(&self) -> Vec<(u64, usize, Vec<u8>)> {
        let mut states = Vec::new();
        for (_, cluster, client) in &self.clusters {
            let revision = client.txn().commit().await.unwrap().revision;
            let leases = client.leases().list().await.unwrap().len();
            let tokens = cluster.cli(&["token", "list"]).stdout;
            let clients = cluster.cli(&["client", "list", "-o", "json"]).stdout;
            let is_granted = String::from_utf8(clients).unwrap().contains("app/");
            states.push((revision, leases, [tokens, vec![is_granted.into()]].concat()));
        }
        states
    }

    /// Runs all writes, and checks that they reach only `expected`, or fail if that is `None`.
    async fn check_writes(&self, dir: &str, template: &str, expected: Option<&str>) {
        let mut at = 1;
        if let Some((.., client)) = self.clusters.iter().find(|it| Some(it.0) == expected) {
            at = client.put("k", "old").await.unwrap();
        }
        // The etcd port has neither tokens nor confined clients.
        let count = if expected == Some("legacy") { WRITES.len() - 2 } else { WRITES.len() };
        let line = |write| format!("quicraft {write} > /dev/null 2>> $HOME/errors; echo code $?\n");
        let job = format!("at={at}\n{}", String::from_iter(WRITES[..count].iter().map(line)));
        fs::write(self.home.path().join("job"), job).unwrap();

        let before = self.states().await;
        let text = self.run(dir, &format!("rm -f $HOME/errors; {template}")).1;
        let errors = fs::read_to_string(self.home.path().join("errors")).unwrap_or_default();
        let case = format!("in ~/{dir}: {template}: {text}{errors}");
        let code = if expected.is_some() { "code 0" } else { "code 2" };
        assert_eq!(text.lines().filter(|line| *line == code).count(), count, "{case}");
        for ((name, ..), (old, new)) in
            self.clusters.iter().zip(before.iter().zip(self.states().await))
        {
            assert_eq!(*old != new, Some(*name) == expected, "{name} {case}");
        }
    }
}

/// The wrappers, each with these flags and a job that runs `~/job`.
fn wrappers(flags: &str) -> [String; 4] {
    [
        format!("quicraft lock outer {flags} -- sh $HOME/job"),
        format!("quicraft elect outer v {flags} -- sh -c 'cd $HOME/node; sh ../job'"),
        format!("quicraft register outer v {flags} -- sh -c 'cd /; sh $HOME/job'"),
        format!("quicraft watch cluster --present {flags} -- sh -c 'sh $HOME/job; kill $PPID'"),
    ]
}

#[tokio::test]
async fn a_write_reaches_only_the_cluster_that_the_user_has_named_or_selected() {
    let station = Workstation::start().await;
    for selected in [None, Some("staging"), Some("legacy")] {
        if let Some(name) = selected {
            station.succeed("", &format!("quicraft context use {name}"));
        }
        for (dir, default) in [
            ("", selected),
            ("production", selected.is_none().then_some("production")),
            ("production/scripts", selected),
            ("node", None),
        ] {
            station.check_writes(dir, "sh $HOME/job", default).await;
            station
                .check_writes(dir, "QUICRAFT_CONTEXT=staging sh $HOME/job", Some("staging"))
                .await;
        }
    }
}

#[tokio::test]
async fn a_write_under_a_wrapper_reaches_only_the_cluster_of_the_wrapper() {
    let station = Workstation::start().await;
    station.succeed("", "quicraft context use staging");
    let etcd_flags = station.etcd_flags();
    let mut number = 0;
    for (dir, flags, expected) in [
        ("", "", "staging"),
        ("", "--certs production/certs", "production"),
        ("production", "--certs certs", "production"),
        ("", &etcd_flags, "legacy"),
        ("production/scripts", "--context legacy", "legacy"),
        ("node", "--context staging", "staging"),
    ] {
        for wrapper in wrappers(flags) {
            number += 1;
            // The quick size tries each wrapper and each directory, but not each pair.
            if number % test_size(3, 1) == 0 {
                station.check_writes(dir, &wrapper, Some(expected)).await;
            }
        }
    }
}

#[tokio::test]
async fn a_job_in_the_directory_of_another_cluster_fails_and_names_both() {
    let station = Workstation::start().await;
    station
        .succeed("", "quicraft lock a -q --context staging -- printenv QUICRAFT_PARENT > parent");
    station.check_writes("production", "QUICRAFT_PARENT=$(cat ../parent) sh ../job", None).await;
    let line = "quicraft lock a -q --context staging -- quicraft get cluster";
    let text = station.run("production", line).1;
    assert!(text.contains("the parent job names") && text.contains("./certs names"), "{text}");
}

#[tokio::test]
async fn a_restore_in_a_job_leaves_the_certificates_of_its_parent_alone() {
    let station = Workstation::start().await;
    station.succeed("production", "quicraft snapshot save ../backup; cp -r certs ../before");
    let drill = "quicraft snapshot restore ../backup --name n1 --data old";
    station.succeed("", "mkdir drill");
    station.run("drill", &format!("QUICRAFT_CERTS=../production/certs quicraft lock a -- {drill}"));
    station.succeed("", "diff -r before production/certs");
}

#[tokio::test]
async fn a_child_can_name_another_cluster_and_gets_no_password() {
    let station = Workstation::start().await;
    let etcd_flags = station.etcd_flags();
    let staging = format!("--context staging --endpoints {}", station.clusters[1].1.endpoint(0));
    for parent in [&staging, &etcd_flags] {
        for (child, expected) in [
            ("quicraft get cluster --certs production/certs", "production"),
            ("env QUICRAFT_CERTS=production/certs quicraft get cluster", "production"),
            ("env QUICRAFT_CONTEXT=legacy quicraft get cluster", "legacy"),
            (&format!("quicraft get cluster {etcd_flags}"), "legacy"),
            ("quicraft lock b -q --certs production/certs -- quicraft get cluster", "production"),
            ("quicraft lock b -q -- quicraft get cluster --certs production/certs", "production"),
        ] {
            let line = format!("quicraft lock a -q {parent} -- {child}");
            assert_eq!(station.succeed("", &line), expected, "{line}");
        }
    }

    for user in ["--user root:s3cret", "--user root --password s3cret"] {
        let lock = format!("quicraft lock a --context legacy {user} --");
        let variables = station.succeed("", &format!("{lock} env"));
        assert!(variables.contains("QUICRAFT_PARENT="), "{variables}");
        assert!(!variables.contains("s3cret") && !variables.contains("ETCDCTL_"), "{variables}");
        let child = format!("{lock} quicraft get cluster");
        assert!(station.run("", &child).1.contains("ETCDCTL_PASSWORD"));
        assert!(
            station.succeed("", &format!("ETCDCTL_PASSWORD=s3cret {child}")).ends_with("legacy")
        );
    }
}

#[tokio::test]
async fn an_administrative_change_reaches_only_the_cluster_of_the_wrapper() {
    let station = Workstation::start().await;
    let peer = UdpSocket::bind("127.0.0.1:0").unwrap();
    let peer = peer.local_addr().unwrap();
    let add_member = format!("member add extra --learner --peer {peer} --client {peer}");
    let mut revision = 0;
    for (.., client) in &station.clusters {
        revision = client.put("k", "v").await.unwrap();
    }
    let compact = format!("compact {revision}");
    station.succeed("", "mkdir archive");
    // Each change, and a command that shows its effect.
    let changes = [
        (&*compact, "get cluster --rev 1"),
        ("backup enable $HOME/archive", "backup status"),
        ("ca add", "ca status"),
        (&add_member, "member list"),
    ];
    for ((change, query), wrapper) in changes.into_iter().zip(wrappers("--context staging")) {
        fs::write(station.home.path().join("job"), format!("quicraft {change}")).unwrap();
        let show = |flags| station.run("production", &format!("quicraft {query} {flags}"));
        let [staging, production] = ["--context staging", ""].map(show);
        let text = station.succeed("", &wrapper);
        assert_ne!(show("--context staging"), staging, "{change}: {text}");
        assert_eq!(show(""), production, "{change}: {text}");
    }

    // Only staging has this member, which cannot become the leader because it is a learner.
    let transfer = "quicraft transfer extra";
    let line = format!("quicraft lock a -q --context staging -- {transfer}");
    let in_staging = station.run("", &format!("{transfer} --context staging"));
    assert_eq!(station.run("", &line), in_staging);
    assert_ne!(station.run("production", transfer), in_staging);
}

#[tokio::test]
async fn a_variable_that_selects_no_cluster_leaves_a_child_in_the_cluster_of_its_parent() {
    let station = Workstation::start().await;
    let variables = etcd_flags::variables(&station.clusters[2].1.path("")).into_iter();
    let export = String::from_iter(variables.map(|(name, it)| format!("export {name}={it}; ")));
    for (before, change) in [
        ("", &*export),
        (&*export, "unset ETCDCTL_ENDPOINTS;"),
        ("", "unset QUICRAFT_CONTEXT;"),
        ("", "unset QUICRAFT_CERTS QUICRAFT_ENDPOINTS;"),
        ("", "export QUICRAFT_CONTEXT=;"),
    ] {
        for parent in ["staging", "legacy"] {
            let job = format!("sh -c '{change} quicraft get cluster 2> /dev/null'");
            let line = format!("{before} quicraft lock a -q --context {parent} -- {job} 2> log");
            assert_eq!(station.succeed("", &line), parent, "{line}");
        }
    }
}

#[tokio::test]
async fn a_password_selects_no_cluster_and_applies_only_to_its_user() {
    let station = Workstation::start().await;
    let add = format!("quicraft context add app {} --user app", station.etcd_flags());
    station.succeed("", &format!("{add}; quicraft context use app"));
    // If the selection were ignored, the missing key would fail this before it dials a default URL.
    let line = "ETCDCTL_PASSWORD=a quicraft get cluster --key missing";
    assert!(station.run("", line).1.contains("missing"));
    assert!(station.succeed("", "ETCDCTL_PASSWORD=a quicraft get cluster").ends_with("legacy"));

    let line = "ETCDCTL_USER=root ETCDCTL_PASSWORD=a quicraft get cluster --context app";
    assert!(station.run("", line).1.contains("add the user's password"));
}

#[tokio::test]
async fn a_child_changes_its_etcd_credentials_with_flags() {
    let station = Workstation::start().await;
    let lock = format!("ETCDCTL_USER=locker:s3cret quicraft lock b -q {} --", station.etcd_flags());
    let run = |job: &str| station.run("", &format!("{lock} {job}")).1;
    let undo = run("sh -c 'quicraft put a 1; quicraft del --prefix a --yes --user app:b'");
    assert!(undo.ends_with(" --user app\n"), "{undo}");
    for flag in ["--cacert", "--cert", "--key"] {
        let text = run(&format!("quicraft get cluster {flag} missing"));
        assert!(text.contains("missing"), "{flag}: {text}");
    }
    let parent = run("printenv QUICRAFT_PARENT");
    assert!(parent.contains("locker") && !parent.contains("s3cret"), "{parent}");
}

#[tokio::test]
async fn the_command_that_undoes_a_delete_reaches_the_cluster_of_the_delete() {
    let station = Workstation::start().await;
    let etcd_flags = station.etcd_flags();
    for (parent, child, index) in [
        (&*etcd_flags, "--certs production/certs", 0),
        ("--certs production/certs", "", 0),
        ("--context staging", "", 1),
        (&*etcd_flags, "", 2),
    ] {
        let client = &station.clusters[index].2;
        client.put("a", "v").await.unwrap();
        let line = format!("quicraft lock b -q {parent} -- quicraft del --prefix a --yes {child}");
        let text = station.succeed("", &line);
        station.succeed("", text.split_once("to undo: ").unwrap().1.lines().next().unwrap());
        assert!(client.get("a").await.unwrap().is_some(), "{line}: {text}");
    }
}

#[tokio::test]
async fn a_login_in_a_job_does_not_replace_the_login_of_its_parent() {
    let station = Workstation::start().await;
    for (dir, parent) in [("a", "--context staging"), ("b", "--certs ../production/certs")] {
        station.succeed("", &format!("mkdir {dir}"));
        station.succeed(dir, &format!("quicraft lock a {parent} -- {}", station.login(0)));
        assert_eq!(station.succeed(dir, "quicraft get cluster"), "production");
    }
}

#[tokio::test]
async fn the_link_to_a_first_login_becomes_a_context() {
    let station = Workstation::start().await;
    station.succeed("", "cd .config/quicraft; rm -r *; ln -s $HOME/production/certs certs");
    assert_eq!(station.succeed("", "quicraft get cluster"), "production");
    let list = station.succeed("", "test ! -e .config/quicraft/certs && quicraft context");
    assert!(list.contains(" * "), "{list}");
}

#[tokio::test]
async fn the_context_commands_show_the_cluster_that_a_command_reaches() {
    let station = Workstation::start().await;
    let text = station.succeed("", "QUICRAFT_CERTS=production/certs quicraft context use staging");
    assert!(text.contains("do not use the context staging, because QUICRAFT_CERTS"), "{text}");
    assert!(station.succeed("production", "quicraft context").contains("commands fail here"));

    station.succeed("", "quicraft context rename staging test");
    assert_eq!(station.succeed("", "quicraft get cluster"), "staging");
    station.succeed("", "quicraft context set test --certs production/certs");
    assert_eq!(station.succeed("", "quicraft get cluster"), "production");
    station.succeed("", "test -f .config/quicraft/contexts/test/certs/ops.key");
}

#[tokio::test]
async fn ambiguous_and_invalid_selections_are_rejected() {
    let station = Workstation::start().await;
    station.succeed("", "quicraft context use staging");
    let list = station.succeed("", "quicraft context");
    for (line, error) in [
        ("quicraft get k --context staging --certs production/certs", "both select a cluster"),
        ("QUICRAFT_CONTEXT=staging QUICRAFT_CERTS=a quicraft get k", "both select a cluster"),
        ("QUICRAFT_CONTEXT=staging QUICRAFT_ENDPOINTS=a quicraft get k", "both select a cluster"),
        ("quicraft get k --context stagin", "unknown context"),
        ("quicraft get k --context ''", "unknown context"),
        ("quicraft backup status --context ../contexts/staging", "unknown context"),
        ("quicraft get k --user root:x", "add --endpoints URL"),
        ("ETCDCTL_ENDPOINTS=unix://a quicraft put k v", "`--context staging`"),
        ("cd production; quicraft put k v", "`--context staging`"),
        ("cd node; quicraft put k v", "`--context staging`"),
        ("quicraft context remove staging", "add --yes"),
        ("quicraft context use nothing", "unknown context"),
        ("quicraft context remove ..", "unknown context"),
        ("quicraft context add staging --certs production/certs", "already exists"),
        ("quicraft context add a/b --certs production/certs", "a context name"),
        ("quicraft context add a --certs production", "ca.crt"),
        ("quicraft context add a --endpoints localhost:7001", "add --certs"),
        ("quicraft context add a --endpoints http://localhost --user a:b", "no password"),
        (&format!("{} --context staging", station.login(0)), "another cluster"),
        (&format!("{} --context legacy", station.login(0)), "choose another name"),
    ] {
        let text = station.run("", &format!("{line}; echo code $?")).1;
        assert!(text.contains(error) && text.ends_with("\ncode 2\n"), "{line}: {text}");
    }
    assert_eq!(station.succeed("", "quicraft context list"), list);

    let line = "ETCDCTL_CACERT=a quicraft get cluster";
    assert_eq!(station.succeed("", &format!("{line} --context staging")), "staging");
    assert_eq!(station.succeed("", line), "staging");

    // A flag overrides every variable.
    let variables = "QUICRAFT_CERTS=a QUICRAFT_ENDPOINTS=a QUICRAFT_CLIENT=a QUICRAFT_CONTEXT=a";
    assert_eq!(
        station.succeed("", &format!("{variables} quicraft --context legacy get cluster")),
        "legacy"
    );
    let line = "QUICRAFT_CONTEXT=staging quicraft get cluster --certs production/certs";
    assert_eq!(station.succeed("", line), "production");
}

#[tokio::test]
async fn other_endpoints_do_not_get_the_name_of_a_context() {
    let station = Workstation::start().await;
    let flags = format!("--context staging {}", station.etcd_flags());
    let job = "quicraft get cluster; echo; QUICRAFT_CONTEXT=staging quicraft get cluster";
    let line = format!("quicraft lock a -q {flags} -- sh -c '{job}'");
    assert_eq!(station.succeed("", &line), "legacy\nstaging");

    let question = station.run("", &format!("quicraft del --prefix cluster {flags}")).1;
    assert!(question.contains("add --yes") && !question.contains("staging"), "{question}");
}

#[tokio::test]
async fn a_context_keeps_its_key_private_and_removes_only_its_own_files() {
    let station = Workstation::start().await;
    let dir = station.home.path().join(".config/quicraft/contexts/staging");
    assert_eq!(fs::metadata(&dir).unwrap().permissions().mode() & 0o777, 0o700);
    assert!(dir.join("certs/ops.key").exists() && !station.home.path().join("certs").exists());

    station.succeed("", "quicraft context add p --certs production/certs; quicraft context use p");
    let undo = station.succeed("", "quicraft put a 1; quicraft del --prefix a --yes");
    assert!(undo.ends_with("--yes --context p\n"), "{undo}");
    station.succeed("", "quicraft context remove p");
    assert!(station.run("", "quicraft get cluster").1.contains("no cluster is selected"));
    assert_eq!(station.succeed("production", "quicraft get cluster"), "production");

    fs::write(dir.join("certs/ca.key"), "").unwrap();
    assert!(station.run("", "quicraft context remove staging").1.contains("private key of a CA"));
    fs::remove_file(dir.join("certs/ca.key")).unwrap();
    station.succeed("", "quicraft context remove staging --yes");
    assert!(!dir.exists());
}
