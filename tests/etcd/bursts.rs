//! Many logins or keep-alives arrive at the same time.

use harness::drop_in::DropIn;
use harness::rpc::Connection;
use harness::test_size;
use serde_json::json;
use tokio::task::JoinSet;

async fn member_with_users() -> (DropIn, Connection) {
    let mut member = DropIn::new("n1");
    member.flags.push("--bcrypt-cost=5".to_owned());
    // With this budget, a batch has fewer than 1,000 requests.
    member.env.push(("QUICRAFT_MEMORY_MAX", "1GiB".to_owned()));
    member.start(harness::binary());
    member.enable_auth().await;
    let connection = Connection::open(member.client).await;
    (member, connection)
}

fn login(user: &str, password_of: &str) -> String {
    format!("name: \"{user}\" password: \"of {password_of}\"")
}

#[tokio::test]
async fn simultaneous_logins_are_all_verified_at_the_configured_cost() {
    let (_member, mut connection) = member_with_users().await;
    let mut logins = JoinSet::new();
    let attempts = [("ann", "ann"), ("root", "ann"), ("root", "root")];
    for (user, password_of) in attempts.repeat(test_size(10, 70)) {
        let mut connection = connection.share();
        logins.spawn(async move {
            let request = login(user, password_of);
            let response = connection.call("Auth/Authenticate", &request).await.unwrap();
            let wanted = if user == password_of { "token:" } else { "invalid user ID or password" };
            assert!(response.contains(wanted), "{request}: {response}");
        });
    }
    logins.join_all().await;
    connection.call("Auth/Authenticate", &login("root", "root")).await.unwrap();
    assert!(connection.call("Maintenance/Snapshot", "").await.unwrap().contains("$2b$05$"));
}

#[tokio::test]
async fn keep_alives_get_their_responses_in_order_up_to_the_first_denial() {
    let (member, mut connection) = member_with_users().await;
    for id in [1, 1100, 1200] {
        member.call("lease/grant", json!({"ID": id, "TTL": 600})).await;
    }
    member.call("kv/put", json!({"key": "aw==", "lease": 1200})).await;
    connection.call("Auth/Authenticate", &login("ann", "ann")).await.unwrap();
    let requests: Vec<_> = (1..1210).map(|id| format!("ID: {id}")).collect();
    let responses = connection.call("Lease/LeaseKeepAlive", &requests.join("; ")).await.unwrap();
    assert_eq!(responses.lines().count(), 1200);
    for (id, response) in (1..).zip(responses.lines()) {
        let wanted = match id {
            1 | 1100 => format!("ID:{id},TTL:600}}"),
            1200 => "permission denied".to_owned(),
            _ => format!("ID:{id}}}"),
        };
        assert!(response.ends_with(&wanted), "{response}");
    }
}
