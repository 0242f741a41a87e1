//! Provokes errors, runs the commands that they print, and checks that the commands help.
//! `coverage` requires the form of every such command to appear in this file or in a submodule.

mod backups;
mod cli;
mod etcd;

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use harness::backups::printed;
use harness::files::files;
use harness::states::deployment::Deployment;
use harness::states::sources::Finding;
use harness::states::suggestions::{commands_in, form};
use harness::values::incompressible;
use harness::{Bootstrap, Cluster, test_each_mode, until};
use quicraft::disk::ReadDisk;
use quicraft::wal::{self, Item, RecordContent};

test_each_mode! {
    a_node_that_lost_its_data_rejoins,
    a_node_that_lost_acknowledged_entries_rejoins,
    a_single_node_is_salvaged,
    a_value_that_the_snapshot_has_lost_is_printed_from_the_wal,
    a_removed_node_is_added_again,
    a_survivor_forces_a_new_cluster_once_and_readmits_the_old_machines,
}

/// Adds a member that starts with etcd's flags.
const ADD: &str = "quicraft member add NAME --peer URL";

/// Returns the command of this form in an error message.
fn suggested(message: &str, wanted: &str) -> String {
    let found = commands_in(message).find(|command| form(command) == wanted);
    found.unwrap_or_else(|| panic!("no `quicraft {wanted}` in: {message}")).to_owned()
}

/// Waits until node `i` has the key that [`with_a_key`] wrote.
async fn until_key_on(deployment: &Deployment, i: usize) {
    let get = format!("quicraft get key --local --endpoints {}", deployment.cluster.endpoint(i));
    let has_key = || deployment.exec(&deployment.cluster.path(""), &get).status.success();
    until(&get, async || has_key().then_some(())).await;
}

async fn with_a_key(bootstrap: Bootstrap, members: usize) -> Deployment {
    let deployment = Cluster::builder().size(members).mode(bootstrap).deploy().await;
    deployment.run_on(0, "quicraft put key value --timeout 30s");
    deployment
}

async fn a_node_that_lost_its_data_rejoins(bootstrap: Bootstrap) {
    let mut deployment = with_a_key(bootstrap, 3).await;
    for (i, start) in [(0, "quicraft node --init"), (2, "quicraft node")] {
        deployment.cluster.kill9(i);
        fs::remove_dir_all(deployment.node_dir(i).join("data")).unwrap();
        let rejoin = if deployment.has_etcd_flags() {
            let error = deployment.error_of(i, &deployment.start_line(i));
            assert!(error.contains("member remove"), "{error}");
            let remove = format!("quicraft member remove n{}", i + 1);
            deployment.run_with_retries(&remove).await;
            deployment.run_on(i, "rm -rf data");
            deployment.add_member(i, ADD)
        } else {
            suggested(&deployment.error_of(i, start), "node --rejoin")
        };
        deployment.start_node_with(i, &rejoin);
        until_key_on(&deployment, i).await;
        deployment.until_settled(3).await;
    }
}

async fn a_removed_node_is_added_again(bootstrap: Bootstrap) {
    let mut deployment = with_a_key(bootstrap, 3).await;
    deployment.run_on(0, "quicraft member remove n3 --timeout 30s");
    deployment.cluster.exit(2).await;
    if deployment.has_etcd_flags() {
        deployment.check_advice(&deployment.cluster.log(2));
        deployment.run_on(2, "rm -r data");
        let join = format!("{} --initial-cluster-state=existing", deployment.start_line(2));
        let error = deployment.error_of(2, &join);
        assert!(error.contains("member add"), "{error}");
        deployment.start_node_with(2, &deployment.add_member(2, ADD));
        return until_key_on(&deployment, 2).await;
    }
    fs::remove_dir_all(deployment.node_dir(2).join("data")).unwrap();
    let join = suggested(&deployment.error_of(2, "quicraft node"), "node --join");
    let join = join.replace("HOST:PORT", &deployment.cluster.endpoint(0));
    let error = deployment.error_of(2, &join);
    if bootstrap == Bootstrap::Tokens {
        deployment.start_node_with(2, &deployment.printed_by(&suggested(&error, "token node")));
        return until_key_on(&deployment, 2).await;
    }
    let add = suggested(&error, "member add --peer");
    let add = add.replace("HOST:PORT", &deployment.cluster.peer_endpoint(2));
    deployment.run_on(0, &add);
    deployment.start_node_with(2, &join);
    until_key_on(&deployment, 2).await;
}

async fn a_single_node_is_salvaged(bootstrap: Bootstrap) {
    let mut deployment = with_a_key(bootstrap, 1).await;
    for value in ["first-to-be-lost", "second", "third"] {
        deployment.run_on(0, &format!("quicraft put later {value} --timeout 30s"));
    }
    deployment.cluster.term(0).await;
    corrupt(&deployment.data_path(0, "wal"), b"first-to-be-lost");
    let salvage = suggested(&deployment.error_of(0, &deployment.start_line(0)), "log salvage");
    // The flag answers the confirmation prompt.
    deployment.run_on(0, &format!("{salvage} --yes"));
    deployment.start_node(0);
    until_key_on(&deployment, 0).await;
}

async fn a_value_that_the_snapshot_has_lost_is_printed_from_the_wal(bootstrap: Bootstrap) {
    let mut deployment = with_a_key(bootstrap, 1).await;
    let client = deployment.cluster.client().await;
    client.put("earlier", "lost-before-the-snapshot").await.unwrap();
    client.put("long", [&b"only-in-the-wal"[..], &incompressible(300_000)].concat()).await.unwrap();
    deployment.run_on(0, "quicraft snapshot save unused.snap");
    for value in ["lost-after-the-snapshot", "second", "third"] {
        client.put("later", value).await.unwrap();
    }
    deployment.cluster.term(0).await;
    corrupt(&deployment.data_path(0, "wal"), b"lost-before-the-snapshot");
    corrupt(&deployment.data_path(0, "wal"), b"lost-after-the-snapshot");
    for file in files(&deployment.data_path(0, "snapshots"), "values") {
        if String::from_utf8_lossy(&fs::read(&file).unwrap()).contains("only-in-the-wal") {
            fs::remove_file(file).unwrap();
        }
    }
    let salvage = format!("quicraft log salvage {}", deployment.data_path(0, "").display());
    let dump = suggested(&deployment.error_of(0, &salvage), "log dump --bodies");
    let printed = deployment.exec(&deployment.node_dir(0), &dump).stdout;
    assert!(String::from_utf8_lossy(&printed).contains("only-in-the-wal"));
}

async fn a_survivor_forces_a_new_cluster_once_and_readmits_the_old_machines(bootstrap: Bootstrap) {
    let mut deployment = with_a_key(bootstrap, 3).await;
    let force = format!("{} --force-new-cluster", deployment.start_line(2));
    deployment.cluster.converge().await;
    deployment.cluster.kill9(0);
    deployment.cluster.kill9(2);
    let refusal = deployment.error_of(2, &force);
    assert!(refusal.contains("n2 is reachable"), "{refusal}");
    deployment.cluster.kill9(1);
    // As in etcd, the flag bootstraps an empty member.
    if !deployment.has_etcd_flags() {
        let refusal = deployment.error_of(2, &format!("{force} --data empty"));
        assert!(refusal.contains("holds no data: force a new cluster on another"), "{refusal}");
    }
    deployment.start_node_with(2, &force);
    let on_n3 = format!("--timeout 30s --endpoints {}", deployment.cluster.endpoint(2));
    let put = format!("quicraft put forced yes {on_n3}");
    let is_written = || deployment.exec(&deployment.node_dir(0), &put).status.success();
    until(&put, async || is_written().then_some(())).await;
    let log = deployment.cluster.log(2)[deployment.log_offsets[2]..].to_owned();
    assert!(log.contains("that reached only n1 or n2 are lost"), "{log}");

    let join = readmit_n2(&deployment, &log, &on_n3);
    deployment.start_node_with(1, &join);
    let get = format!("quicraft get forced --local --endpoints {}", deployment.cluster.endpoint(1));
    let has_key = || deployment.exec(&deployment.node_dir(0), &get).status.success();
    until(&get, async || has_key().then_some(())).await;
    until_key_on(&deployment, 1).await;

    // After a power failure, the flag that was left in place must not split the cluster.
    deployment.cluster.kill9(1);
    deployment.cluster.kill9(2);
    deployment.start_node_with(2, &force);
    let is_ignored = || deployment.cluster.log(2).contains("ignoring --force-new-cluster");
    until("the warning", async || is_ignored().then_some(())).await;
    deployment.start_node(1);
    let list = format!("quicraft member list {on_n3}");
    let lists_n2 = || {
        let output = deployment.exec(&deployment.node_dir(0), &list).stdout;
        String::from_utf8_lossy(&output).contains("n2")
    };
    until(&list, async || lists_n2().then_some(())).await;
}

/// Follows the advice in the `log` of a forced recovery on n3, and returns n2's start command.
fn readmit_n2(deployment: &Deployment, log: &str, on_n3: &str) -> String {
    deployment.check_advice(log);
    if deployment.has_etcd_flags() {
        deployment.run_on(1, "rm -r data");
        return deployment.add_member(1, &suggested(log, "member add --peer"));
    }
    // The old certificate of n2 does not admit it.
    let join = format!("quicraft node --join {} --rejoin", deployment.cluster.endpoint(2));
    let refusal = deployment.error_of(1, &join);
    assert!(refusal.contains("has revoked this node's certificate"), "{refusal}");
    if deployment.cluster.bootstrap == Bootstrap::Tokens {
        let token = suggested(log, "token node").replace("NAME", "n2");
        deployment.printed_by(&format!("{token} {on_n3}"))
    } else {
        let renew = suggested(log, "cert renew --new-key").replace("NAME", "n2");
        assert!(deployment.exec(&deployment.cluster.path(""), &renew).status.success());
        suggested(log, "node --join --rejoin")
    }
}

#[tokio::test]
async fn a_node_that_cannot_be_truncated_exports_its_keys() {
    let mut deployment = Cluster::builder().mode(Bootstrap::Tokens).prepare_deployment(1).await;
    deployment.start_node(0);
    for (key, value) in [("key", "value"), ("later", "first-to-be-lost")] {
        let put = format!("quicraft put {key} {value}");
        let is_written = || deployment.exec(&deployment.node_dir(0), &put).status.success();
        until(&put, async || is_written().then_some(())).await;
    }
    let join = format!("quicraft node {}", deployment.cluster.token().await.join(" "));
    deployment.start_node_with(1, &join);
    deployment.cluster.until_voters(2).await;
    deployment.cluster.term(0).await;
    corrupt(&deployment.data_path(0, "wal"), b"first-to-be-lost");
    let refusal = deployment.error_of(0, "quicraft log salvage data --yes");
    // The export is a partial success, because it ends at the lost entry.
    deployment.error_of(0, &suggested(&refusal, "log salvage --keys"));
    let keys = fs::read_to_string(deployment.node_dir(0).join("keys.json")).unwrap();
    assert!(keys.contains("value") && !keys.contains("later"), "{keys}");
    deployment.cluster.kill9(1);
    assert!(refusal.contains("start it with --force-new-cluster"), "{refusal}");
    deployment.start_node_with(0, "quicraft node --force-new-cluster");
    until_key_on(&deployment, 0).await;
    assert!(deployment.cluster.log(0).contains("are lost: "));
}

async fn a_node_that_lost_acknowledged_entries_rejoins(bootstrap: Bootstrap) {
    let mut deployment = with_a_key(bootstrap, 3).await;
    // A leader change discards the proof of the loss, so the rollback may have to be repeated.
    let (i, finding) = loop {
        let leader = deployment.cluster.leader().await;
        let i = (leader + 1) % 3;
        deployment.run_on(i, "rm -rf image");
        // `cp` fails if the node renames or deletes a file meanwhile.
        deployment.pause(i).await;
        deployment.run_on(i, "cp -a data image");
        deployment.resume(i);
        deployment.run_on(0, "quicraft put lost value --timeout 30s");
        let term = deployment.cluster.converge().await.term;
        deployment.cluster.term(i).await;
        deployment.run_on(i, "rm -r data");
        deployment.run_on(i, "mv image data");
        deployment.start_node(i);
        let found = until("the finding or a new leader", async || {
            let status = deployment.exec(&deployment.node_dir(0), "quicraft status -o json");
            let status: serde_json::Value = serde_json::from_slice(&status.stdout).ok()?;
            let findings: Vec<Finding> = serde_json::from_value(status["findings"].clone()).ok()?;
            let is_it = |it: &Finding| format!("{}: {}", it.name, it.text).starts_with(LOST);
            let found = findings.into_iter().find(is_it);
            let is_new = status["nodes"][leader]["term"].as_u64() > Some(term);
            (found.is_some() || is_new).then_some(found)
        });
        if let Some(finding) = found.await {
            let code = if deployment.has_etcd_flags() { 1 } else { 76 };
            assert_eq!(deployment.cluster.exit(i).await.code(), Some(code));
            break (i, finding);
        }
    };
    if deployment.has_etcd_flags() {
        deployment.run_with_retries(&finding.command.unwrap()).await;
        deployment.run_on(i, "rm -r data");
        let line = deployment.add_member(i, ADD);
        deployment.start_node_with(i, &line);
    } else {
        deployment.start_as_suggested(&[finding]);
    }
    until_key_on(&deployment, i).await;
    deployment.finish();
}

const LOST: &str = "lost_entries: n";

/// Corrupts the entry that contains `text` in the WAL in `dir`. Entries are masked on disk, so the
/// files cannot be searched for it.
fn corrupt(dir: &Path, text: &[u8]) {
    let mut segment = None;
    wal::dump(&ReadDisk::default(), dir, &mut |item| match item {
        Item::Segment { path, .. } => segment = Some(path),
        Item::Record { offset, content: RecordContent::Entry { body, .. }, .. }
            if body.windows(text.len()).any(|window| window == text) =>
        {
            let file = fs::File::options().write(true).open(segment.as_ref().unwrap()).unwrap();
            file.write_all_at(b"XXXX", offset + 20).unwrap();
        }
        Item::Record { .. } | Item::Corruption(_) => {}
    })
    .unwrap();
}

/// A machine with an empty directory, whose `quicraft node` uses free ports.
fn empty_machine() -> Deployment {
    let deployment = Cluster::builder().allocate_deployment();
    let [client, peer] = [deployment.cluster.endpoint(0), deployment.cluster.peer_endpoint(0)];
    let config = format!(
        "name = \"n1\"\ndata = \"data\"\nsegment = \"1MiB\"\nclient_listen = \"{client}\"\n\
         peer_listen = \"{peer}\"\n"
    );
    fs::write(deployment.node_dir(0).join("node.toml"), config).unwrap();
    std::os::unix::fs::symlink("n1/certs", deployment.cluster.path("certs")).unwrap();
    deployment
}

#[tokio::test]
async fn the_errors_lead_from_an_empty_directory_to_a_running_node() {
    let mut deployment = empty_machine();
    deployment.run_on(0, &suggested(&deployment.error_of(0, "quicraft node"), "cert init"));
    let error = deployment.error_of(0, "quicraft node");
    deployment.run_on(0, &suggested(&error, "cert node --host").replace("HOST", "127.0.0.1"));
    deployment.run_on(0, &suggested(&error, "cert client").replace("n1", "client"));
    let init = suggested(&deployment.error_of(0, "quicraft node"), "node --init");
    deployment.run_on(0, &init);
    let start = suggested(&deployment.error_of(0, &init), "node");

    let certs = deployment.node_dir(0).join("certs");
    harness::short_lived::shorten(&certs, "n1", std::time::Duration::ZERO);
    let check = || deployment.exec(&deployment.node_dir(0), "quicraft node --check").status;
    until("the certificate's expiry", async || (!check().success()).then_some(())).await;
    let elsewhere = deployment.error_of(0, &format!("{start} --certs {}", certs.display()));
    let error = deployment.error_of(0, &start);
    deployment.run_on(0, &suggested(&elsewhere, "cert renew --certs"));
    deployment.run_on(0, &suggested(&error, "cert renew"));
    deployment.start_node_with(0, &start);
    deployment.cluster.leader().await;
}

#[tokio::test]
async fn a_certificate_that_lacks_the_etcd_host_is_issued_again() {
    let mut deployment = empty_machine();
    for line in ["cert init", "cert node n1", "cert client", "node --init"] {
        deployment.run_on(0, &format!("quicraft {line}"));
    }
    let start = format!("quicraft node --etcd-listen {}", harness::web::free_address());
    deployment.start_node_with(0, &start);
    deployment.cluster.leader().await;
    let warning = until("the warning", async || {
        let log = deployment.cluster.log(0);
        log.lines().find(|line| line.contains("etcd clients will reject")).map(str::to_owned)
    })
    .await;
    deployment.run_on(0, &suggested(&warning, "cert node --host --overwrite"));
    let issued = quicraft::pki::Credentials::load(&deployment.node_dir(0).join("certs"), "n1");
    assert!(issued.unwrap().certificate().hosts.contains(&"127.0.0.1".to_owned()));
}

#[tokio::test]
async fn a_key_that_was_replaced_before_the_bootstrap_is_revoked_and_replaced_again() {
    let mut deployment = empty_machine();
    for line in ["cert init", "cert node n1", "cert client --role admin"] {
        deployment.run_on(0, &format!("quicraft {line}"));
    }
    deployment.run_on(0, "cp -a certs old");
    deployment.run_on(0, "quicraft cert renew n1 --new-key");
    deployment.run_on(0, "quicraft node --init");
    deployment.start_node_with(0, "quicraft node");
    let status = format!("quicraft status --check --endpoints {}", deployment.cluster.endpoint(0));
    let until_printed = async |line: &str, text: &str| {
        let has_text = |output: &String| output.contains(text);
        let print = || printed(&deployment.exec(&deployment.node_dir(0), line));
        until(text, async || Some(print()).filter(has_text)).await
    };
    until_printed(&format!("{status} --certs old --name n1"), "revoked").await;

    deployment.run_on(0, "cp old/n1.crt old/n1.key certs");
    let finding = until_printed(&status, "n1 has unusable files").await;
    deployment.run_on(0, &suggested(&finding, "cert node --overwrite"));
    deployment.until_succeeds(0, &status).await;

    deployment.cluster.kill9(0);
    deployment.start_node_with(0, "quicraft node");
    deployment.until_succeeds(0, &status).await;
}

#[tokio::test]
async fn data_in_an_old_format_is_restored() {
    let mut deployment = empty_machine();
    let old = Path::new("tests/released/b5d0f59/data").canonicalize().unwrap();
    deployment.run_on(0, &format!("cp -r {} data", old.display()));
    for line in ["cert init", "cert node n1 --host 127.0.0.1", "cert client"] {
        deployment.run_on(0, &format!("quicraft {line}"));
    }
    let restore = suggested(&deployment.error_of(0, "quicraft node"), "snapshot restore");
    deployment.run_on(0, "mv data data.old");
    deployment.run_on(0, &restore);
    deployment.start_node(0);
    deployment.cluster.leader().await;
}

#[tokio::test]
async fn a_node_that_bootstrapped_by_mistake_saves_its_keys_and_joins() {
    let mut deployment = Cluster::builder().prepare_deployment(1).await;
    let path = deployment.node_dir(1).join("node.toml");
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("id = 2", "id = 1")).unwrap();
    fs::remove_file(deployment.cluster.path("certs/client.toml")).unwrap();
    deployment.run_on(1, "quicraft node --init");
    let [first, second] = [0, 1].map(|i| deployment.cluster.endpoint(i));
    deployment.start_node(0);
    let put = format!("quicraft put key value --endpoints {first}");
    let is_written = || deployment.exec(&deployment.node_dir(0), &put).status.success();
    until(&put, async || is_written().then_some(())).await;

    let error = deployment.error_of(1, &format!("quicraft node --join {first}"));
    deployment.start_node(1);
    let export = format!("{} --endpoints {second}", suggested(&error, "export"));
    let is_saved = || deployment.exec(&deployment.node_dir(1), &export).status.success();
    until(&export, async || is_saved().then_some(())).await;
    deployment.cluster.kill9(1);
    deployment.start_node_with(1, &suggested(&error, "node --join --rejoin"));
    until_key_on(&deployment, 1).await;
}

#[tokio::test]
async fn the_advice_about_tokens_and_their_certificates_works() {
    let deployment = Cluster::builder().mode(Bootstrap::Tokens).deploy().await;
    let unknown = deployment.error_of(0, "quicraft token revoke 0123456789abcdef");
    deployment.run_on(0, &suggested(&unknown, "token list"));
    let typo = deployment.exec(&deployment.node_dir(0), "quicraft client grant an --prefix a/");
    deployment.run_on(0, &suggested(&String::from_utf8_lossy(&typo.stderr), "client list"));

    let pass = deployment.printed_by("quicraft token client ann --role readonly");
    let (address, token) = (deployment.cluster.endpoint(0), pass.rsplit(' ').next().unwrap());
    let join = format!("quicraft node --config new.toml --join {address} --token {token}");
    let login = suggested(&deployment.error_of(0, &join), "login --token");
    deployment.run_on(0, &login.replace("HOST:PORT", &address).replace("TOKEN", token));

    // This advice appears only shortly before a certificate expires, so the test spells it out.
    for (command, wanted) in [
        ("quicraft token client ann --role readonly", "token client --role"),
        ("quicraft ca add", "ca add"),
    ] {
        assert_eq!(form(command), wanted);
        deployment.run_on(0, command);
    }
}

#[tokio::test]
async fn a_used_token_is_replaced_and_commands_work_on_every_machine() {
    let mut deployment = Cluster::builder().mode(Bootstrap::Tokens).prepare_deployment(2).await;
    deployment.start_node(0);
    let join = format!("quicraft node {}", deployment.cluster.token().await.join(" "));
    deployment.start_node_with(1, &join);
    deployment.cluster.until_voters(2).await;
    let flags = deployment.cluster.first_start_flags(2, "").join(" ");
    let token = suggested(&deployment.error_of(2, &format!("{join} {flags}")), "token node");
    deployment.start_node_with(2, &deployment.printed_by(&token));
    deployment.until_settled(3).await;

    let laptop = deployment.cluster.path("laptop");
    fs::create_dir(&laptop).unwrap();
    let login = deployment.printed_by("quicraft token client ann");
    assert!(deployment.exec(&laptop, &login).status.success());
    let token = suggested(&deployment.error_of(1, &login), "token client");
    deployment.run_on(1, &deployment.printed_by(&token.replace("NAME", "bob")));
    // Neither a login nor a join leaves a certificate with the default name.
    deployment.cluster.kill9(0);
    for (dir, line) in [
        (laptop, "quicraft put key value --timeout 30s"),
        (deployment.node_dir(1), "quicraft get key --timeout 30s"),
        (deployment.node_dir(2), "quicraft member list --timeout 30s"),
        (deployment.node_dir(2), "quicraft status"),
    ] {
        let works = || deployment.exec(&dir, line).status.success();
        until(line, async || works().then_some(())).await;
    }
}

#[tokio::test]
async fn an_expired_client_certificate_is_replaced_without_the_ca_key() {
    let deployment = with_a_key(Bootstrap::Tokens, 1).await;
    let login = deployment.printed_by("quicraft token client app --role readonly");
    deployment.run_on(0, &format!("{login} --certs app"));
    deployment.run_on(0, "cp -rL certs copy");
    deployment.run_on(0, "rm copy/ca.key");
    let [certs, app] = ["copy", "app"].map(|dir| deployment.node_dir(0).join(dir));
    let expired = std::time::SystemTime::now() - std::time::Duration::from_secs(2 * 24 * 3600);
    harness::short_lived::reissue(&certs, &app, "app", expired);
    harness::short_lived::reissue(&certs, &certs, "client", expired);
    // The first machine's administrator has nobody to ask, but has the intermediate CA.
    let put = "quicraft put key value --certs copy";
    deployment.run_on(0, &suggested(&deployment.error_of(0, put), "cert renew --certs"));
    deployment.run_on(0, put);
    let get = "quicraft get key --certs app --name app";
    let token = suggested(&deployment.error_of(0, get), "token client --role");
    assert!(token.ends_with("app --role readonly"), "{token}");
    deployment.run_on(0, &format!("{} --certs app", deployment.printed_by(&token)));
    deployment.run_on(0, get);
}

#[tokio::test]
async fn a_revoked_client_is_admitted_again_only_with_a_new_key() {
    let mut deployment = with_a_key(Bootstrap::Configuration, 1).await;
    let get = "quicraft get key --name app";
    deployment.run_on(0, "quicraft cert client app --role readonly");
    deployment.run_on(0, get);
    deployment.run_with_retries("quicraft cert revoke app").await;
    deployment.run_on(0, "quicraft cert renew app");
    let renew = suggested(&deployment.error_of(0, get), "cert renew --new-key");
    deployment.run_on(0, &renew.replace("NAME", "app"));
    deployment.run_on(0, get);
}

#[tokio::test]
async fn the_holder_of_a_used_token_is_revoked() {
    let mut deployment = Cluster::builder().mode(Bootstrap::Tokens).prepare_deployment(1).await;
    deployment.start_node(0);
    let node = deployment.cluster.token().await;
    deployment.start_node_with(1, &format!("quicraft node {}", node.join(" ")));
    deployment.cluster.until_voters(2).await;
    let login = deployment.printed_by("quicraft token client app");
    deployment.run_on(0, &format!("{login} --certs app"));
    let client = login.split(' ').next_back().unwrap();
    for (token, advice) in [
        (client, "cert revoke"),
        (client, "token list"),
        (node[3].as_str(), "member remove"),
        (node[3].as_str(), "cert revoke --node"),
    ] {
        let error = deployment.error_of(0, &format!("quicraft token revoke {token}"));
        deployment.run_on(0, &suggested(&error, advice));
    }
}
