//! A service account starts a node whose files root has created.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use harness::documents::run;
use harness::drop_in::DropIn;
use harness::etcd_dir::EtcdDir;
use harness::{Bootstrap, Cluster, Process, binary, clear_env};

const USER: u32 = 65534;

pub(crate) async fn files_of_root_are_reported_with_a_chown_command_that_works() {
    for mode in [Bootstrap::Configuration, Bootstrap::EtcdFlags] {
        let mut cluster = Cluster::builder().mode(mode).start().await;
        let dir = cluster.path("");
        // The build directory may be inaccessible to other users.
        let copy = cluster.path("binary");
        assert!(run(&dir, &format!("install -m 755 '{}' binary", binary())).0);
        let as_root = cluster.node_command(0);
        let as_user = || {
            let words = [as_root.get_program()].into_iter().chain(as_root.get_args());
            let mut command = Command::new("env");
            clear_env(&mut command);
            command.args(words.map(|it| if it == binary() { copy.as_os_str() } else { it }));
            command.current_dir(&dir).uid(USER).gid(USER).stdout(Stdio::null());
            command
        };
        // A restore leaves the whole directory to root, and a start only the new files.
        for damage in ["chown -R 0 data/n1", "find data -path '*/wal/*' -exec chown 0 {} +"] {
            cluster.kill9(0);
            assert!(run(&dir, &format!("chown -R {USER} . && {damage}")).0);
            let log = cluster.path("denied.log");
            fs::write(&log, "").unwrap();
            let mut node = Process::spawn(&mut as_user(), &log);
            assert!(!node.exit().await.success());
            let log = node.log();
            assert!(log.contains("belongs to user ID 0"), "{damage}: {log}");
            let chown = log.split('`').find_map(|it| it.strip_prefix("sudo ")).unwrap();
            assert!(run(&dir, chown).0, "{chown}");
            cluster.spawn_command(0, &mut as_user());
            cluster.leader().await;
        }
    }
}

pub(crate) async fn a_conversion_or_restore_by_root_keeps_the_owner_of_the_files() {
    let mut member = DropIn::new("n1");
    member.flags.push("--data-dir=data/n1".to_owned());
    member.start(binary());
    member.put("key", "value").await;
    member.kill9();
    let dir = member.path("");
    let assert_keeps_owner = |line: &str| {
        let (succeeded, output) = run(&dir, line);
        assert!(succeeded, "{line}: {output}");
        assert_eq!(run(&dir, &format!("find data ! -uid {USER}")).1, "", "{line}");
    };
    assert_keeps_owner(&format!("chown -R {USER}:{USER} data && quicraft migrate to-etcd data/n1"));

    EtcdDir::stopped().write(&member.path("etcd"));
    assert!(run(&dir, "quicraft cert init && quicraft cert node n1").0);
    let etcd_flags = format!("--data-dir data/n1 --initial-cluster {}", member.initial_cluster);
    for flags in [&etcd_flags, "--data data/n1"] {
        for removed in ["data/n1/*", "data/n1"] {
            let restore =
                "quicraft snapshot restore etcd/member/snap/db --skip-hash-check --name n1";
            assert_keeps_owner(&format!("rm -r {removed} && {restore} {flags}"));
        }
    }
}
