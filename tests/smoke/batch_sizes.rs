//! The output of the reading commands does not depend on where a page or a batch ends.

use std::fs::{self, File};

use harness::documents::run_until;
use harness::rng::Rng;
use harness::{Cluster, Process, open_log};

const KEYS: u64 = 60;
/// `LEASE` stands for the ID of a lease with many keys.
const COMMANDS: [&str; 17] = [
    "scan --prefix k/",
    "scan --prefix k/ --reverse --limit 17",
    "scan --prefix k/ --count",
    "scan --prefix k/ --min-revision 4 --keys-only",
    "scan --prefix k/ --sort value --limit 3",
    "scan --prefix k/ --depth 1",
    "scan --prefix k/ --depth 2 --keys-only",
    "export --prefix k/ --leased",
    "history --prefix k/ --limit 1000",
    "history k/2/0/30 --limit 1000",
    "lease show LEASE --keys",
    "lease revoke LEASE",
    "del --prefix k/ --yes",
    "scan --prefix k/",
    "history --prefix k/1/ --limit 1000",
    "undelete --prefix k/ --at 6 --yes",
    "scan --prefix k/",
];

#[tokio::test]
async fn commands_print_the_same_with_batches_of_any_size() {
    let expected = transcript(0).await;
    for items in 1..=8 {
        for (output, expected) in transcript(items).await.iter().zip(&expected) {
            assert_eq!(output, expected, "with batches of {items}");
        }
    }
}

/// Runs the commands on a new node, and returns their outputs.
async fn transcript(batch_items: usize) -> Vec<String> {
    let cluster = Cluster::builder().batch_items(batch_items).start().await;
    let lease = run(&cluster, "lease grant 1h").trim().to_owned();
    write_revisions(&cluster, &lease);

    // The number of revisions that `undelete` creates depends on its pages, so it comes last.
    let (reads, undelete) = COMMANDS.split_at(COMMANDS.len() - 2);
    let output_of = |command: &&str| {
        let output = run(&cluster, &command.replace("LEASE", &lease));
        format!("{command}\n{}", without_times(&output).replace(&lease, "LEASE"))
    };
    let mut outputs = Vec::from_iter(reads.iter().map(output_of));
    run(&cluster, "put k/1/last end");
    outputs.extend(["k/", "k/1/"].map(|prefix| watch_until_end(&cluster, prefix)));
    outputs.extend(undelete.iter().map(output_of));
    outputs
}

/// Writes seeded transactions, which put and delete many keys each.
fn write_revisions(cluster: &Cluster, lease: &str) {
    let mut rng = Rng::new(1);
    for _ in 0..6 {
        let mut script = String::new();
        for number in 0..KEYS {
            let key = format!("k/{}/{}/{number}", number % 4, number % 3);
            let value = format!("{:x}{}", rng.next_u64(), "v".repeat(rng.index(80)));
            script += &match rng.below(6) {
                0 => format!("del {key}\n"),
                1 => format!("put {key} {value} --lease {lease}\n"),
                2 | 3 => format!("put {key} {value}\n"),
                _ => String::new(),
            };
        }
        fs::write(cluster.path("script"), script).unwrap();
        let script = File::open(cluster.path("script")).unwrap();
        let output = cluster.command().arg("txn").stdin(script).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

fn run(cluster: &Cluster, command: &str) -> String {
    let output = cluster.cli(&Vec::from_iter(command.split(' ')));
    // `undelete` skips the keys whose lease has ended.
    let code = if command.starts_with("undelete") { 7 } else { 0 };
    assert_eq!(output.status.code(), Some(code), "{command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn watch_until_end(cluster: &Cluster, prefix: &str) -> String {
    let name = format!("watch-{}", prefix.len());
    let mut command = cluster.command();
    command.args(["watch", "--prefix", prefix, "--rev", "2", "--prev"]);
    command.stdout(open_log(&cluster.path(&name)));
    let _watch = Process::spawn(&mut command, &cluster.path("watch.log"));
    without_times(&run_until(&cluster.path(""), &format!("cat {name}"), |it| it.contains("last")))
}

fn without_times(output: &str) -> String {
    let is_time = |field: &&str| field.starts_with("20") && field.ends_with('Z');
    Vec::from_iter(output.split('\t').filter(|field| !is_time(field))).join("\t")
}
