//! Access begins and ends when the commands say so, and is shown as it is enforced.

use std::fs;

use harness::{Cluster, until};
use serde_json::Value as Json;

use super::{DENIED, Fixture, Mode, call, enroll, fails, run_as, succeeds};

fn json(cluster: &Cluster, name: &str, line: &str) -> Json {
    serde_json::from_str(&succeeds(cluster, name, &format!("{line} -o json"))).unwrap()
}

fn listed(cluster: &Cluster, name: &str) -> Json {
    let list = json(cluster, "client", "client list");
    list["clients"].as_array().unwrap().iter().find(|it| it["name"] == name).unwrap().clone()
}

async fn enroll_again(cluster: &Cluster, name: &str, flags: &str) {
    fs::remove_dir_all(cluster.path(name)).unwrap();
    enroll(cluster, name, flags).await;
}

async fn restart_from_snapshot(cluster: &mut Cluster) {
    succeeds(cluster, "client", "snapshot save backup.snap");
    cluster.kill9(0);
    cluster.spawn(0);
    cluster.leader().await;
}

#[tokio::test]
async fn prefixes_begin_with_the_use_of_a_token_and_end_with_the_revocation() {
    let Fixture { mut cluster, .. } = Fixture::start(Mode::Token).await;
    let pass = json(&cluster, "client", "token client app --prefix new/ --prefix out/");
    fails(&cluster, "app", "put new/a 1", DENIED);
    succeeds(&cluster, "client", "client deny app --prefix out/");
    restart_from_snapshot(&mut cluster).await;
    let [address, token] = ["address", "token"].map(|field| pass[field].as_str().unwrap());
    let login = cluster.cli(&["login", address, "--token", token, "--certs", "second"]);
    assert!(login.status.success(), "{login:?}");
    succeeds(&cluster, "app", "put new/a 1");
    fails(&cluster, "app", "get out/secret", DENIED);

    succeeds(&cluster, "client", "cert revoke app");
    enroll_again(&cluster, "app", "--prefix public/").await;
    succeeds(&cluster, "app", "put public/a 1");
    fails(&cluster, "app", "get in/a", DENIED);
}

#[tokio::test]
async fn enrolling_again_neither_promotes_a_client_nor_hides_its_role() {
    let Fixture { cluster, .. } = Fixture::start(Mode::Token).await;
    enroll(&cluster, "ann", "--role admin").await;
    for flags in ["--role readonly", ""] {
        enroll_again(&cluster, "ann", flags).await;
        fails(&cluster, "ann", "put a 1", DENIED);
        assert_eq!(listed(&cluster, "ann")["role"], "admin");
    }
    enroll_again(&cluster, "ann", "--role readwrite").await;
    succeeds(&cluster, "ann", "put a 1");

    cluster.cli(&["cert", "client", "bob", "--role", "readonly"]);
    let again = cluster.cli(&["cert", "client", "bob", "--overwrite"]);
    assert!(String::from_utf8_lossy(&again.stderr).contains("readonly role"), "{again:?}");
}

#[tokio::test]
async fn a_backup_client_is_not_promoted_by_enrolling_again() {
    let Fixture { cluster, .. } = Fixture::start(Mode::Token).await;
    enroll(&cluster, "job", "--role backup").await;
    succeeds(&cluster, "job", "snapshot save job.snap");
    enroll_again(&cluster, "job", "").await;
    fails(&cluster, "job", "put a 1", DENIED);
    fails(&cluster, "job", "snapshot save again.snap", "--role backup");
}

#[tokio::test]
async fn the_user_of_a_confined_client_can_be_given_a_password() {
    let mut fixture = Fixture::start(Mode::TokenAsRoot).await;
    fixture.admin("Auth/UserChangePassword", "name: 'app' password: 'chosen'").await;
    let login = fixture.admin("Auth/Authenticate", "name: 'app' password: 'chosen'").await;
    assert!(login.contains("token"), "{login}");
}

#[tokio::test]
async fn the_root_role_does_not_end_a_confinement() {
    let mut fixture = Fixture::start(Mode::Token).await;
    let response = call(&mut fixture.admin, "Auth/UserGrantRole", "user: 'app' role: 'root'").await;
    assert!(response.contains("`quicraft client reset app`"), "{response}");
    fails(&fixture.cluster, "app", "get out/secret", DENIED);
}

#[tokio::test]
async fn permissions_count_toward_the_memory_of_the_store() {
    let mut fixture = Fixture::start(Mode::Token).await;
    fixture.cluster.kill9(0);
    fixture.cluster.spawn_with_settings(0, "store_max = '16MiB'");
    fixture.cluster.leader().await;
    fixture.admin = fixture.grpc("client").await;
    let long = "k".repeat(100_000);
    let grant = |n: usize, kind| format!("name: 'app' perm: {{permType: {kind} key: '{n}{long}'}}");
    let mut granted = 0;
    while !call(&mut fixture.admin, "Auth/RoleGrantPermission", &grant(granted, "READWRITE"))
        .await
        .contains("1/8 of store_max")
    {
        granted += 1;
        assert!(granted * long.len() < 2 << 20);
    }
    fixture.admin("Auth/RoleGrantPermission", &grant(0, "READ")).await;
    succeeds(&fixture.cluster, "client", "client deny app --prefix shared/");
}

#[tokio::test]
async fn a_second_token_does_not_silently_give_all_keys() {
    let Fixture { cluster, .. } = Fixture::start(Mode::Token).await;
    succeeds(&cluster, "client", "token client ann --prefix a/");
    fails(&cluster, "client", "token client ann", "repeat the prefixes");
    succeeds(&cluster, "client", "token client bob");
    let output = run_as(&cluster, "client", "token client bob --prefix b/");
    assert!(String::from_utf8_lossy(&output.stderr).contains("still gives bob"), "{output:?}");
}

#[tokio::test]
async fn authentication_does_not_make_an_admin_token_look_confined() {
    let Fixture { cluster, .. } = Fixture::start(Mode::EtcdUser).await;
    for (flags, is_limited) in [("--role admin", false), ("--role readonly", true)] {
        let output = run_as(&cluster, "client", &format!("token client ops {flags}"));
        let notes = String::from_utf8(output.stderr).unwrap();
        assert_eq!(notes.contains("no keys"), is_limited, "{notes}");
    }
    succeeds(&cluster, "client", "token client ann --prefix a/");
    fails(&cluster, "client", "token client ann --role admin", "repeat the prefixes");
}

#[tokio::test]
async fn the_leases_of_other_clients_are_out_of_reach() {
    let mut fixture = Fixture::start(Mode::Token).await;
    fixture.admin("Lease/LeaseGrant", "ID: 9 TTL: 3600").await;
    succeeds(&fixture.cluster, "client", "put in/foreign 1 --ttl 1h");
    restart_from_snapshot(&mut fixture.cluster).await;
    let cluster = &fixture.cluster;
    assert_eq!(json(cluster, "app", "lease list")["leases"].as_array().unwrap().len(), 1);
    for line in [
        "lease show 9",
        "lease show 1",
        "lease revoke 9",
        "lease keep 9 --once",
        "put in/b 1 --lease 9",
    ] {
        fails(cluster, "app", line, DENIED);
    }
    let mut grpc = fixture.grpc("app").await;
    for (method, request) in [
        ("Lease/LeaseRevoke", "ID: 9"),
        ("Lease/LeaseTimeToLive", "ID: 9"),
        ("KV/Put", "key: \"in/b\" lease: 9"),
        ("Lock/Lock", "name: \"in/lock\" lease: 9"),
    ] {
        assert!(call(&mut grpc, method, request).await.contains(DENIED), "{method}");
    }
    succeeds(cluster, "app", "lease grant 1h");
    assert_eq!(json(cluster, "app", "lease revoke --unused 0s --yes")["leases"], 1);
    succeeds(cluster, "client", "lease keep 9 --once");
}

#[tokio::test]
async fn a_confined_client_is_told_what_is_withheld() {
    let Fixture { cluster, .. } = Fixture::start(Mode::Token).await;
    for (name, is_withheld) in [("app", true), ("client", false)] {
        until("the status", async || {
            let status = json(&cluster, name, "status");
            let is_missing = status["nodes"][0]["keys"].is_null();
            (status["withheld"] == is_withheld && is_missing == is_withheld).then_some(())
        })
        .await;
    }
    until("the rejection", async || {
        let output = run_as(&cluster, "app", "backup status");
        String::from_utf8_lossy(&output.stderr).contains("withheld").then_some(())
    })
    .await;
    for line in ["backup list", "backup verify"] {
        fails(&cluster, "app", line, "withheld");
    }
}

#[tokio::test]
async fn a_denial_withdraws_what_it_can_and_reports_the_rest() {
    let Fixture { cluster, .. } = Fixture::start(Mode::Token).await;
    let output = run_as(&cluster, "client", "client deny app --read-prefix in/");
    assert!(String::from_utf8_lossy(&output.stderr).contains("can still write"), "{output:?}");
    let output = run_as(&cluster, "client", "client deny app --prefix typo/ --prefix shared/");
    assert_eq!(output.status.code(), Some(7), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("typo/"), "{output:?}");
    fails(&cluster, "app", "get shared/a", DENIED);
}

#[tokio::test]
async fn a_confined_undelete_saves_the_values_that_it_skips() {
    let Fixture { cluster, .. } = Fixture::start(Mode::Token).await;
    let at = &json(&cluster, "app", "put in/b first")["revision"];
    succeeds(&cluster, "app", "put in/b second");
    succeeds(&cluster, "app", "del in/a");
    let output = run_as(&cluster, "app", &format!("undelete --prefix in/ --at {at} --yes"));
    let notes = String::from_utf8(output.stderr).unwrap();
    let import = notes.split('`').find(|it| it.starts_with("quicraft import ")).unwrap();
    let (succeeded, text) = harness::documents::run(&cluster.path(""), import);
    assert!(succeeded && import.contains("--name app"), "{import}: {text}");
    fs::remove_file(import.rsplit(' ').next().unwrap()).unwrap();
    assert_eq!(succeeds(&cluster, "app", "get in/b"), "first");
}

#[tokio::test]
async fn the_list_shows_who_etcd_authentication_and_a_new_ca_exclude() {
    let Fixture { cluster, .. } = Fixture::start(Mode::EtcdUser).await;
    enroll(&cluster, "ann", "").await;
    assert_eq!(listed(&cluster, "ann")["permissions"], serde_json::json!([]));
    assert_eq!(listed(&cluster, "ann")["etcd_permissions"], serde_json::json!([]));
    assert!(listed(&cluster, "client")["etcd_permissions"].is_null());
    enroll(&cluster, "ops", "--role admin").await;
    assert!(succeeds(&cluster, "client", "client list").contains("all keys (etcd port: no keys)"));
    succeeds(&cluster, "client", "ca add");
    succeeds(&cluster, "app", "cert renew");
    assert_eq!(listed(&cluster, "ann")["state"], "valid");
    succeeds(&cluster, "client", "ca use --now");
    for (name, state) in [("ann", "locked-out"), ("app", "valid"), ("client", "valid")] {
        assert_eq!(listed(&cluster, name)["state"], state, "{name}");
    }
}

#[tokio::test]
async fn a_rotation_names_the_clients_that_it_locks_out() {
    let Fixture { mut cluster, .. } = Fixture::start(Mode::Token).await;
    let output = run_as(&cluster, "client", "ca drop");
    assert!(String::from_utf8_lossy(&output.stderr).contains("nothing was dropped"), "{output:?}");
    // The new certificate is postdated.
    succeeds(&cluster, "client", "cert revoke app");
    enroll_again(&cluster, "app", "--prefix in/").await;
    enroll(&cluster, "renewing", "").await;
    for (step, next) in [("ca add", "ca use"), ("ca use --now", "ca drop")] {
        succeeds(&cluster, "client", step);
        fails(&cluster, "client", next, "(app, renewing)");
        succeeds(&cluster, "renewing", "cert renew");
        assert!(succeeds(&cluster, "client", "ca status").ends_with("would lock out: app\n"));
    }
    succeeds(&cluster, "client", "ca drop --now");
    restart_from_snapshot(&mut cluster).await;
    assert_eq!(listed(&cluster, "app")["state"], "untrusted");
    assert_eq!(listed(&cluster, "renewing")["state"], "valid");
}
