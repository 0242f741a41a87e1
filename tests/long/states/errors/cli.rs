//! The commands that the command-line tool and the HTTP port print.

use std::fs;

use harness::ports::base_port;
use harness::states::deployment::Deployment;
use harness::states::suggestions::form;
use harness::values::incompressible;
use harness::{Bootstrap, Cluster, documents, open_log, until, web};

use super::{empty_machine, suggested};

/// Repeats a command until its standard error suggests a command of this form.
async fn until_suggested(deployment: &Deployment, i: usize, line: &str, wanted: &str) -> String {
    let message = until(line, async || {
        let message =
            String::from_utf8(deployment.exec(&deployment.node_dir(i), line).stderr).unwrap();
        let is_suggested = super::commands_in(&message).any(|command| form(command) == wanted);
        is_suggested.then_some(message)
    });
    suggested(&message.await, wanted)
}

#[tokio::test]
async fn the_status_page_of_a_remote_node_is_served_locally() {
    let deployment = Cluster::builder().deploy().await;
    // The command takes this spelling of the loopback address for another machine.
    let endpoint = deployment.cluster.endpoint(0).replace("127.0.0.1", "LOCALHOST");
    let line = format!("quicraft ui --endpoints {endpoint}");
    let serve = until_suggested(&deployment, 0, &line, "ui --serve").await;
    let output = deployment.exec_and_interrupt(&deployment.node_dir(0), &serve);
    assert!(String::from_utf8_lossy(&output.stdout).contains("#token="), "{output:?}");
}

#[tokio::test]
async fn the_advice_for_a_missing_context_works() {
    let cluster = Cluster::builder().mode(Bootstrap::Tokens).start().await;
    let home = tempfile::tempdir().unwrap();
    let run = |line: &str| documents::run(home.path(), &format!("XDG_CONFIG_HOME=$PWD {line}"));
    let token = String::from_utf8(cluster.cli(&["token", "client", "ops"]).stdout).unwrap();
    let login = suggested(&run("quicraft status --context a").1, "login --context");
    assert!(run(&format!("{login} a {}", token.trim_start_matches("quicraft login "))).0);

    assert!(run("quicraft context unset").0);
    let select = suggested(&run("quicraft put key value").1, "context");
    assert!(run(&select.replace("NAME", "a")).0);
    assert!(run("quicraft put key value").0);

    let add = |name| run(&format!("quicraft context add {name} --certs quicraft/contexts/a/certs"));
    assert!(run(&suggested(&add("a").1, "context")).0);
    assert!(add("b").0);
    let rename = suggested(&run("quicraft context remove a").1, "context");
    assert!(run("quicraft context remove b").0 && run(&rename).0);
    assert!(run("quicraft put key value --context b").0);
}

#[tokio::test]
async fn the_advice_of_client_commands_works() {
    let deployment = Cluster::builder().mode(Bootstrap::Tokens).deploy().await;
    // `--now` skips the wait for the clients' renewals.
    let add = until_suggested(&deployment, 0, "quicraft ca use", "ca add").await;
    let next = suggested(&deployment.until_succeeds(0, &add).await, "ca use");
    assert_eq!(until_suggested(&deployment, 0, "quicraft ca drop", "ca use").await, next);
    let next = suggested(&deployment.until_succeeds(0, &format!("{next} --now")).await, "ca drop");
    deployment.until_succeeds(0, &format!("{next} --now")).await;

    let expiring = r#"{"key": "a", "value": "b", "ttl": 60}"#;
    fs::write(deployment.node_dir(0).join("expiring.json"), expiring).unwrap();
    deployment.run_on(0, "quicraft cert client reader --role readonly");
    for (line, wanted) in [
        ("quicraft import expiring.json", "put --ttl"),
        ("quicraft lease show none", "lease list"),
        ("quicraft cert show none.crt", "cert show"),
        ("quicraft member remove n1 --id 99", "member list"),
        ("quicraft put key value --name reader", "cert client --role"),
        ("env QUICRAFT_XYZZY=1 quicraft node --check", "node --help"),
    ] {
        let command = until_suggested(&deployment, 0, line, wanted).await;
        deployment
            .until_succeeds(0, &command.replace("NAME", "writer").replace("TIME", "1h"))
            .await;
    }
    fs::create_dir(deployment.node_dir(0).join("empty")).unwrap();
    deployment.until_succeeds(0, "quicraft put old/key value").await;
    let prune = "quicraft apply empty --prefix old/ --prune --yes";
    let delete = until_suggested(&deployment, 0, prune, "del --prefix").await;
    deployment.until_succeeds(0, &(delete.replace("PREFIX", "old/") + " --yes")).await;

    let put = "quicraft put key value --name writer";
    deployment.until_succeeds(0, put).await;
    deployment.until_succeeds(0, "quicraft client grant writer --prefix other/").await;
    let grant = until_suggested(&deployment, 0, put, "client grant --prefix").await;
    deployment.until_succeeds(0, &grant.replace("NAME", "writer").replace("PREFIX", "k")).await;
    deployment.until_succeeds(0, put).await;

    let refusal = web::get(deployment.http[0], "/api/v1/whoami").unwrap().body;
    deployment.until_succeeds(0, &suggested(&refusal, "ui")).await;
    // This advice appears only with a million leases, so the test spells it out.
    let revoke = "quicraft lease revoke --unused 1h";
    assert_eq!(form(revoke), "lease revoke --unused");
    deployment.until_succeeds(0, revoke).await;
}

#[tokio::test]
async fn the_advice_about_a_second_node_works() {
    let mut deployment = Cluster::builder().mode(Bootstrap::Tokens).prepare_deployment(1).await;
    deployment.start_node(0);
    let token = deployment.cluster.token().await.pop().unwrap();
    let address = deployment.cluster.endpoint(0);
    let error = deployment.error_of(1, &format!("quicraft login {address} --token {token}"));
    let join = suggested(&error, "node --join --token");
    deployment.start_node_with(1, &join.replace("HOST:PORT", &address).replace("TOKEN", &token));
    deployment.cluster.until_voters(2).await;
    let remove = until_suggested(&deployment, 0, "quicraft cert revoke n2", "member remove").await;

    deployment.cluster.kill9(1);
    let put = "quicraft put key value --timeout 2s";
    let status = until_suggested(&deployment, 0, put, "status").await;
    let status = deployment.exec(&deployment.node_dir(0), &status);
    assert!(String::from_utf8_lossy(&status.stdout).contains("no quorum"), "{status:?}");
    let debug = "quicraft debug n2 --timeout 1s";
    deployment.run_on(1, &until_suggested(&deployment, 0, debug, "node --report").await);

    deployment.start_node(1);
    deployment.until_succeeds(0, put).await;
    // Two members have the same name only while one replaces the other, so the test adds the flag.
    let remove = format!("{remove} --id 2");
    assert_eq!(form(&remove), "member remove --id");
    deployment.run_on(0, &format!("{remove} --timeout 30s"));
}

#[tokio::test]
async fn the_advice_about_the_key_of_a_removed_node_works() {
    let mut deployment = Cluster::builder().mode(Bootstrap::Tokens).size(2).deploy().await;
    deployment.until_succeeds(0, "quicraft member remove n2").await;
    deployment.cluster.exit(1).await;
    let peer = deployment.cluster.peer_endpoint(1);
    deployment.until_succeeds(0, &format!("quicraft member add n2 --peer {peer}")).await;
    let join = format!("quicraft node --join {} --rejoin", deployment.cluster.endpoint(0));
    let token = suggested(&deployment.error_of(1, &join), "token node");
    deployment.start_node_with(1, &deployment.printed_by(&token));
    deployment.cluster.until_voters(2).await;

    // A node does not delete a key that other nodes may use.
    fs::write(deployment.node_dir(1).join("certs/n1.key"), "").unwrap();
    deployment.until_succeeds(0, "quicraft member remove n2").await;
    let warning = deployment.until_succeeds(0, "quicraft cert revoke n2 --node").await;
    for step in ["ca add", "ca use --now", "ca drop --now", "status --check"] {
        deployment.until_succeeds(0, &suggested(&warning, step)).await;
    }
}

#[tokio::test]
async fn the_advice_about_a_local_cluster_works() {
    let mut deployment = empty_machine();
    deployment.env.push(("QUICRAFT_BASE_PORT".to_owned(), base_port().to_string()));
    fs::remove_file(deployment.node_dir(0).join("node.toml")).unwrap();
    let start = "quicraft cluster start n2 --data 'my data'";
    let cluster = suggested(&deployment.error_of(0, start), "cluster --data");
    let log = open_log(&deployment.cluster.log_path(0));
    let mut command = deployment.command(&deployment.node_dir(0), &cluster);
    deployment.cluster.spawn_command(0, command.stdout(log));
    deployment.until_logged(0, "Status pages").await;
    let log = deployment.cluster.log(0);
    let pages = log.lines().find(|line| line.contains("Status pages")).unwrap();
    deployment.until_succeeds(0, &suggested(pages, "ui")).await;

    deployment.until_succeeds(0, "quicraft put key value").await;
    deployment.run_on(0, "quicraft cluster kill n2 --data 'my data'");
    fs::remove_dir_all(deployment.node_dir(0).join("my data/n2")).unwrap();
    let rejoin = suggested(&deployment.error_of(0, start), "cluster start --rejoin --data");
    deployment.run_on(0, &rejoin);
    deployment.until_logged(0, "member 4").await;
    deployment.cluster.term(0).await;
}

#[tokio::test]
async fn a_planned_node_starts() {
    let mut deployment = empty_machine();
    let plan = deployment.until_succeeds(0, "quicraft cluster plan n1=127.0.0.1").await;
    // The test's own ports replace the default ports.
    let config = fs::read_to_string(deployment.node_dir(0).join("cluster/n1/node.toml")).unwrap();
    let config = config.replace("127.0.0.1:7001", &deployment.cluster.endpoint(0));
    let config = config.replace("127.0.0.1:7101", &deployment.cluster.peer_endpoint(0));
    let config = format!("segment = \"1MiB\"\nhttp_listen = \"off\"\n{config}");
    fs::write(deployment.node_dir(0).join("node.toml"), config).unwrap();
    deployment.run_on(0, "mv cluster/n1/certs certs");
    deployment.run_on(0, &suggested(&plan, "node --init"));
    deployment.start_node_with(0, "quicraft node");
    deployment.until_logged(0, "became leader").await;
}

#[tokio::test]
async fn a_member_list_of_other_machines_starts_a_node_on_each() {
    let mut deployment = empty_machine();
    let path = deployment.node_dir(0).join("nodes.conf");
    let port = base_port() + 100;
    let list = |host| fs::write(&path, format!("node0ip={host}\nnode0port={port}\n")).unwrap();
    // The command only tries to bind this documentation address.
    list("192.0.2.1");
    let error = deployment.error_of(0, "quicraft cluster --members-from nodes.conf");
    list("127.0.0.1");
    deployment.run_on(0, "quicraft cert init");
    deployment.run_on(0, "quicraft cert node n1 --host 127.0.0.1");
    deployment.start_node_with(0, &suggested(&error, "node --members-from --init-or-join"));
    deployment.until_logged(0, "became leader").await;
}

#[tokio::test]
async fn an_undelete_without_space_writes_nothing_and_saves_the_values() {
    let settings = "store_max = \"16MiB\"\nhistory_age = \"unlimited\"\n";
    let deployment = Cluster::builder().mode(Bootstrap::Tokens).settings(settings).deploy().await;
    let client = deployment.cluster.client().await;
    for i in 0..100 {
        client.put(format!("big/{i}"), incompressible(100_000)).await.unwrap();
    }
    let revision = client.delete_keys(quicraft::client::prefix("big/")).await.unwrap().revision;
    let line = format!("env TMPDIR=. quicraft undelete --prefix big/ --at {} --yes", revision - 1);
    let import = until_suggested(&deployment, 0, &line, "import --if-absent").await;
    assert!(client.get("big/0").await.unwrap().is_none());
    client.compact(revision).await.unwrap();
    until("space for a put", async || client.put("big/0", "newer").await.ok()).await;
    deployment.until_succeeds(0, &import).await;
    assert_eq!(client.get("big/0").await.unwrap().unwrap().bytes, "newer");
    assert!(client.get("big/99").await.unwrap().is_some());
}
