//! The rollout with `QUICRAFT_ETCD_BINARY`. The long tier runs it with a real etcd.

use harness::binary;
use harness::drop_in::DropIn;

const BINARY: &str = "QUICRAFT_ETCD_BINARY";

#[tokio::test]
async fn etcd_is_not_started_on_an_empty_directory() {
    let mut member = DropIn::new("n1");
    member.env.push((BINARY, "/no/such/etcd".to_owned()));
    member.start(binary());
    member.put("key", "value").await;
    assert!(!member.log().contains(BINARY), "{}", member.log());
}
