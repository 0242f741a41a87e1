//! Builds a node's [`Service`] once its data has been loaded.

use std::sync::Arc;

use quinn::Endpoint;

use crate::enrollment::Issuer;
use crate::lock::Mutex;
use crate::node::Admission;
use crate::quic::Keyring;
use crate::server::clients::urls;
use crate::server::{
    Accounts, DialBack, Findings, Gates, Inbox, Membership, Overview, ProbeCache, Published,
    Recorder, Service, SessionPool, Settings, SlowClients, SlowSyncs, Source, Traffic,
    TransferFailures, Trends, Watches,
};

/// Builds the service from the node's initial state. `endpoint` is used for peer connections.
pub(crate) fn service(
    (settings, overview): (&Settings, &Overview),
    keyring: &Keyring,
    (gates, endpoint): (Gates, Option<Endpoint>),
    (admission, published): (Admission, Published),
    (snapshots, hash_seed): (Source, u64),
) -> Service {
    let metrics = Arc::default();
    let membership = Membership::new(admission);
    if let Some(users) = &published.users {
        membership.set_revocations(&users.enrollment.revocations);
    }
    Service {
        inbox: Inbox::default(),
        membership,
        accounts: Accounts::new(),
        gates,
        dial_back: DialBack::new(endpoint, &settings.members),
        value_bytes_max: settings.value_bytes_max,
        txn_operations_max: settings.txn_operations_max,
        snapshots,
        keyring: keyring.clone(),
        published: Mutex::new(published),
        was_read: false.into(),
        knows_users: false.into(),
        has_caught_up: false.into(),
        session_pool: SessionPool::default(),
        watches: Watches::new(hash_seed),
        slow_clients: SlowClients::new(settings.slow_request, &metrics, overview.activity()),
        slow_syncs: SlowSyncs::default(),
        undelivered: TransferFailures::default(),
        metrics,
        traffic: Traffic::default(),
        activity: Arc::clone(overview.activity()),
        probe_cache: ProbeCache::default(),
        store_bytes_max: settings.store_bytes_max,
        etcd_url: urls::advertised(&settings.etcd),
        http: settings.http.clone(),
        tokens: Arc::clone(&overview.tokens),
        recorder: Recorder::default(),
        trends: Trends::default(),
        findings: Findings::default(),
        start: overview.start.clone(),
        issuer: Issuer::new(settings.certs.clone(), settings.certificate_life),
    }
}
