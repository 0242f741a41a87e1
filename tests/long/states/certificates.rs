//! Health findings for expiring certificates and for clock skew.

use std::time::Duration;

use harness::preload::Clock;
use harness::short_lived::shorten;
use harness::states::deployment::Deployment;
use harness::states::expected::{HEALTHY, State};
use harness::states::sources::Finding;
use harness::states::suggestions::commands_in;
use harness::{Bootstrap, Cluster, test_each_bootstrap};

test_each_bootstrap! {
    a_clock_is_wrong,
}

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Certificates that were issued for join tokens renew themselves, and do not reach this state.
#[tokio::test]
async fn a_certificate_expires() {
    let mut deployment = Cluster::builder().size(3).deploy().await;
    let certs = deployment.node_dir(2).join("certs");
    shorten(&certs, "n3", DAY * 10);
    let expiring = ["certificate_expiring: n3's certificate expires in … days"];
    let findings = deployment
        .expect_state(State { name: "expiry is near", findings: &expiring, ..HEALTHY })
        .await;
    renew_as_suggested(&deployment, &findings[0]);
    deployment.expect_state(State { name: "renewed with the suggested command", ..HEALTHY }).await;

    shorten(&certs, "n3", Duration::from_secs(15));
    // Clients cannot query a node whose certificate has expired. Only its logs have the finding.
    deployment.exclude(2);
    // n3 still votes, on the connections that its peers dialed under its former, valid certificate.
    let expired = ["?certificate_expired: n3's certificate has expired: new connections fail"];
    let findings = deployment
        .expect_state(State { name: "a certificate has expired", findings: &expired, ..HEALTHY })
        .await;
    renew_as_suggested(&deployment, &findings[0]);
    deployment.include(2);
    deployment.expect_state(State { name: "renewed, and the node is back", ..HEALTHY }).await;
    deployment.finish();
}

/// The finding's command keeps a short lifetime, and prints the command that extends it.
fn renew_as_suggested(deployment: &Deployment, finding: &Finding) {
    let output = deployment.exec(&deployment.cluster.path(""), finding.command.as_ref().unwrap());
    assert!(output.status.success(), "{output:?}");
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let extend = commands_in(&printed).find(|command| command.ends_with("renew n3"));
    deployment.printed_by(extend.expect(&printed));
}

#[tokio::test]
async fn a_revoked_node_may_have_the_key_of_the_intermediate_ca() {
    const TWO: &str = "healthy: Healthy: 2 of 2 nodes up, leader n1. Tolerates no failures";
    let mut deployment = Cluster::builder().size(3).mode(Bootstrap::Tokens).deploy().await;
    deployment.cluster.kill9(2);
    deployment.run_with_retries("quicraft member remove n3 --timeout 30s").await;
    deployment.run_with_retries("quicraft cert revoke n3 --node").await;

    // Each state runs the command of its finding.
    let exposed = ["ca_key_exposed: the revoked node n3 may still have the intermediate …"];
    deployment.expect_state(State { name: "n3 is revoked", findings: &exposed, ..HEALTHY }).await;
    deployment.run_with_retries("quicraft ca use --now").await;
    let replaced = ["ca_key_exposed: the revoked node n3 … until the old CA is dropped", TWO];
    deployment.expect_state(State { name: "a new CA", findings: &replaced, ..HEALTHY }).await;
    deployment.expect_state(State { name: "no old CA", findings: &[TWO], ..HEALTHY }).await;
    deployment.finish();
}

async fn a_clock_is_wrong(bootstrap: Bootstrap) {
    let mut deployment = Cluster::builder().size(3).mode(bootstrap).prepare_deployment(0).await;
    let clock = Clock::create(&deployment.cluster.path(""), "n3");
    clock.set(3600);
    (0..2).for_each(|i| deployment.start_node(i));
    deployment.start_node_with(2, &format!("env {} quicraft node", clock.variables()));
    deployment.make_n1_leader().await;
    let skewed =
        ["clock_wrong: n3's clock is … s ahead: synchronize it with NTP", HEALTHY.findings[0]];
    deployment.expect_state(State { name: "a clock is wrong", findings: &skewed, ..HEALTHY }).await;
    deployment.finish();
}
