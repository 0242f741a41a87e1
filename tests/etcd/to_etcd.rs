//! `quicraft migrate to-etcd`. The long tier starts a real etcd on the result.

use harness::binary;
use harness::to_etcd::{convert, convert_single};
use rustix::process::Signal;

#[tokio::test]
async fn a_killed_member_is_converted_and_taken_over_again() {
    let (mut member, content) = convert_single().await;
    assert!(convert(&member).unwrap().contains("already has etcd's format"));
    // The second conversion reads the snapshot that the takeover wrote.
    for _ in 0..2 {
        member.start(binary());
        member.login("root").await;
        assert_eq!(member.content().await, content);
        member.stop(Signal::KILL).await;
        convert(&member).unwrap();
    }
}
