//! Tests of lookups while the resolver fails, hangs or changes its records.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::lock::Mutex;
use crate::quic;

type Response = io::Result<Vec<SocketAddr>>;
type Responses = Arc<Mutex<mpsc::Receiver<Response>>>;

static SCRIPTS: Mutex<BTreeMap<&str, Responses>> = Mutex::new(BTreeMap::new());

/// The mock resolver. A query for a scripted name blocks until the test sends its response.
pub(crate) fn lookup(address: &str) -> Option<Response> {
    let script = SCRIPTS.lock().get(address).cloned();
    match script {
        Some(script) => Some(script.lock().recv().unwrap_or_else(|_| failure())),
        None => super::resolve::lookup(address).map(Ok),
    }
}

/// Once the sender is dropped, all queries fail.
fn script(address: &'static str) -> mpsc::SyncSender<Response> {
    let (sender, responses) = mpsc::sync_channel(0);
    SCRIPTS.lock().insert(address, Arc::new(Mutex::new(responses)));
    sender
}

fn failure() -> Response {
    Err(io::Error::other("no such name"))
}

fn record(host: u8) -> Vec<SocketAddr> {
    vec![([127, 0, 0, host], 1).into()]
}

/// Starts lookups and abandons them, until a query has taken `response`.
async fn respond(address: &str, script: &mpsc::SyncSender<Response>, mut response: Response) {
    while let Err(mpsc::TrySendError::Full(unsent)) = script.try_send(response) {
        response = unsent;
        let _ = timeout(Duration::ZERO, quic::lookup(address)).await;
        sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn the_last_addresses_are_used_until_the_record_changes() {
    const NAME: &str = "outage.test:1";
    let script = script(NAME);
    for host in [1, 2] {
        // No caller waits for this response, as with a resolver that is slower than all timeouts.
        respond(NAME, &script, Ok(record(host))).await;
        for unusable in [failure(), Ok(Vec::new()), Ok(vec![([0; 4], 1).into()])] {
            respond(NAME, &script, unusable).await;
            assert_eq!(quic::lookup(NAME).await.unwrap(), record(host));
        }
    }
}

#[tokio::test]
async fn lookups_of_a_name_that_hangs_leave_threads_for_other_names() {
    const NAME: &str = "hung.test:1";
    let script = script(NAME);
    respond(NAME, &script, Ok(record(1))).await;
    respond(NAME, &script, failure()).await;
    for _ in 0..100 {
        assert_eq!(quic::lookup(NAME).await.unwrap(), record(1));
    }
    assert_eq!(quic::lookup("two.test:1").await.unwrap().len(), 2);
}

#[tokio::test]
async fn a_name_that_never_resolved_reports_the_error_of_the_resolver() {
    drop(script("never.test:1"));
    assert_eq!(quic::lookup("never.test:1").await.unwrap_err().to_string(), "no such name");
}
