//! A count of more keys than one page of a scan visits.

use harness::Cluster;
use quicraft::client::{ScanMode, ScanRequest, key};

#[tokio::test]
async fn a_long_range_is_counted_up_to_the_limit() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    for batch in 0..80 {
        let puts = (0..100).map(|number| key(format!("k{batch:02}{number:02}")).put("v"));
        puts.fold(client.txn(), |txn, put| txn.then(put)).commit().await.unwrap();
    }
    for (limit, expected) in
        [(u64::MAX, (7800, false)), (7800, (7800, false)), (7799, (7799, true))]
    {
        let range = ScanRequest::range("k01", "k79");
        let request = ScanRequest { mode: ScanMode::Count, limit, ..range };
        let end = client.scan(request).await.unwrap().finish().await.unwrap();
        assert_eq!((end.rows, end.more), expected, "limit {limit}");
    }
}
