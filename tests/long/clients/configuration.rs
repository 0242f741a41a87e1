//! Runs the configuration recipes of `docs/application.md` and `docs/http.md` as printed.
//!
//! Modes: native only, because the recipes use its certificate directory.

use std::fs;

use harness::Cluster;
use harness::documents::{run, run_until, section, start, write_program};
use harness::web::free_address;

fn recipe(heading: &str, part: &str) -> String {
    section("application.md", heading).block(part)
}

#[tokio::test]
async fn a_directory_is_applied_rolled_back_and_promoted_while_three_readers_follow() {
    let address = free_address();
    let mut cluster =
        Cluster::builder().settings(&format!("etcd_listen = '{address}'")).start().await;
    let dir = cluster.path("");
    let at_port = |text: String| text.replace("localhost:2379", &address.to_string());
    let succeeds = |line: &str| {
        let (succeeded, output) = run(&dir, line);
        assert!(succeeded, "{line}: {output}");
        output
    };
    let http = |heading, part| at_port(section("http.md", heading).block(part));
    let kv = http("Read and write", "kv()");
    let output = succeeds(&format!("{kv}\n{}", http("Read and write", "DELETE")));
    assert!(output.contains("\nhello{") && output.contains(r#""key":"greeting""#), "{output}");

    // The first reload fails.
    write_program(&dir, "reload", "mkdir failed && exit 1; echo $(cat conf/db/*) >> reloads");
    fs::write(cluster.path("loop.sh"), kv + "\n" + &http("Wait for a change", "while")).unwrap();
    fs::write(cluster.path("watch.py"), at_port(recipe("Watch from a program", "follow"))).unwrap();
    let export = recipe("Configuration files", "export");
    let _readers = [&export, "sh loop.sh", "python3 watch.py > seen"].map(|it| start(&dir, it));
    let promote_and_expect = |host: &str, port: &str| {
        succeeds(&recipe("Configuration", "release.jsonl"));
        run_until(&dir, "tail -n 1 reloads", |text| text == format!("{host}{port}\n"));
        run_until(&dir, "cat host", |text| text == host);
        let values =
            format!("{{'production/db/host': '{host}', 'production/db/port': '{port}'}}\n");
        run_until(&dir, "tail -n 1 seen", |text| text == values);
    };

    let create = recipe("Configuration", "mkdir");
    succeeds(&format!("mkdir -p config/.git; echo ref > config/.git/HEAD\n{create}"));
    promote_and_expect("db1.example", "5432");
    succeeds(&create.replace("db1", "db2").replace("5432", "6543"));
    promote_and_expect("db2.example", "6543");
    cluster.kill9(0);
    cluster.spawn(0);
    run_until(&dir, "quicraft get staging/db/port", |text| text == "6543");
    succeeds(&recipe("Configuration", "--at"));
    promote_and_expect("db1.example", "5432");
    assert_eq!(succeeds("sort -u reloads"), "db1.example5432\ndb2.example6543\n");
}
