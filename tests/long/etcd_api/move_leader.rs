//! `MoveLeader` to a voter that is not ready to lead.

use harness::drop_in::DropIn;
use harness::until;
use serde_json::json;

#[tokio::test]
async fn a_transfer_waits_for_a_voter_that_is_down() {
    let mut members = DropIn::cluster::<3>();
    members.iter_mut().for_each(|member| member.start(harness::binary()));
    members[0].put("k", "v").await;
    // The leader's successor never receives a response from it.
    let first = leader(&members).await;
    members.swap(0, first);
    let [target, others @ ..] = &mut members;
    let status = target.call("maintenance/status", json!({})).await;
    let request = json!({"targetID": status["header"]["member_id"]});
    target.kill9();
    let transfer = async || {
        let leader = &others[leader(others).await];
        leader.try_call("maintenance/transfer-leadership", &request).await
    };
    let error = until("the leader's response", async || {
        Some(transfer().await.unwrap_err()).filter(|error| !error.contains("not leader"))
    })
    .await;
    assert!(error.contains("timed out"), "{error}");

    target.start(harness::binary());
    until("the transfer", async || {
        let current = leader(&members).await;
        let result = members[current].try_call("maintenance/transfer-leadership", &request).await;
        result.inspect_err(|error| assert!(!error.contains("bad leader"), "{error}")).ok()
    })
    .await;
}

/// Waits until one of the members is the leader, and returns its position.
async fn leader(members: &[DropIn]) -> usize {
    until("a leader", async || {
        for (position, member) in members.iter().enumerate() {
            let status = member.try_call("maintenance/status", &json!({})).await;
            if status.is_ok_and(|status| status["leader"] == status["header"]["member_id"]) {
                return Some(position);
            }
        }
        None
    })
    .await
}
