//! Builds a node's [`Service`] once its data has been loaded.

use std::sync::Arc;
use std::time::Instant;

use quinn::Endpoint;
use tokio::sync::watch;

use crate::compression::Compressor;
use crate::disk::CountedDisk;
use crate::enrollment::Issuer;
use crate::lock::Mutex;
use crate::metrics::Metrics;
use crate::node::{Admission, Predecessors};
use crate::quic::Keyring;
use crate::server::admin::node_joins;
use crate::server::limits::Limits;
use crate::server::limits::working::WorkingMemory;
use crate::server::monitoring::Monitoring;
use crate::server::monitoring::expiry::ExternalCertificates;
use crate::server::monitoring::exposure::Exposure;
use crate::server::service::confinement::AccessRules;
use crate::server::service::etcd_ids::IdSources;
use crate::server::service::former_data::FormerData;
use crate::server::service::urls;
use crate::server::service::{EnrollmentServices, UiAccess};
use crate::server::{
    Accounts, AdmissionState, Auditor, DialBack, Findings, Gates, Inbox, Outage, Overview,
    ProbeCache, Published, Recorder, Service, SessionPool, Settings, SlowClients, SlowSyncs,
    SlowWork, SnapshotSource, Traffic, TransferFailures, Trends, Watches,
};
use crate::store::snapshot;

/// The state of a node after its data is loaded and before its event loop starts.
pub(crate) struct InitialState {
    pub(crate) admission: Admission,
    pub(crate) published: Published,
    pub(crate) snapshot_dir: snapshot::Dir,
    pub(crate) disk: CountedDisk,
    pub(crate) hash_seed: u64,
    pub(crate) predecessors: Option<Predecessors>,
}

impl Service {
    pub(crate) fn new(
        settings: &Settings,
        overview: &Overview,
        keyring: Keyring,
        gates: Gates,
        peer_endpoint: Option<Endpoint>,
        state: InitialState,
    ) -> Service {
        let metrics = Arc::default();
        let membership = AdmissionState::new(state.admission);
        let access_rules = Arc::<AccessRules>::default();
        if let Some(metadata) = &state.published.metadata {
            access_rules.update(metadata);
            membership.set_revocations(&metadata.enrollment.revocations);
        }
        let limits = limits(settings, gates, state.published.status.store_bytes);
        let monitoring = monitoring(settings, overview, &metrics);
        let enrollment = EnrollmentServices {
            issuer: Issuer::new(settings.certs.clone(), settings.certificate_life),
            dial_back: DialBack::new(peer_endpoint, &settings.members),
            seen: Default::default(),
            listeners: node_joins::listeners(settings),
        };
        Service {
            inbox: Inbox::new(settings.memory.queued_request_bytes()),
            pulse: Default::default(),
            published: Mutex::new(state.published),
            entries_published: Default::default(),
            membership,
            mode: settings.mode(),
            node_dir: settings.data.clone(),
            disk: state.disk,
            configured_members: settings.members.clone(),
            keyring,
            access_rules,
            session_pool: SessionPool::default(),
            watches: Watches::new(state.hash_seed),
            compressor: Compressor::new(settings.compresses),
            snapshots: SnapshotSource::new(state.snapshot_dir, settings.transfer_rate),
            former_data: state.predecessors.map(FormerData::new),
            etcd_urls: urls::advertised(settings),
            id_sources: IdSources::new(settings),
            was_read: false.into(),
            auth_is_current: false.into(),
            has_caught_up: false.into(),
            activity: Arc::clone(overview.activity()),
            auditor: Arc::new(Auditor::new(&settings.name)),
            metrics,
            render_metrics: Default::default(),
            monitoring,
            limits,
            enrollment,
            ui: UiAccess { http: settings.http.clone(), tokens: Arc::clone(&overview.tokens) },
        }
    }
}

fn monitoring(settings: &Settings, overview: &Overview, metrics: &Arc<Metrics>) -> Monitoring {
    Monitoring {
        traffic: Traffic::default(),
        undelivered: TransferFailures::default(),
        slow_clients: SlowClients::new(settings.slow_request, metrics, overview.activity()),
        prefixes: Default::default(),
        slow_syncs: SlowSyncs::default(),
        slowness: Mutex::default(),
        exposure: Exposure::of(settings),
        is_volatile: crate::disk::is_volatile(&settings.data),
        probe_cache: ProbeCache::default(),
        recorder: Recorder::default(),
        trends: Trends::default(),
        external_certificates: ExternalCertificates::new(settings),
        findings: Findings::default(),
        outage: watch::Sender::new(Some(Outage::Starting)),
        is_behind: false.into(),
        backups: Default::default(),
        start: overview.start.clone(),
        started: Instant::now(),
        lost_address: Mutex::default(),
        unreadable_values: Default::default(),
        certificate_error: Arc::default(),
        file_errors: Mutex::default(),
        backup_target_error: Mutex::default(),
        has_signer_key: false.into(),
    }
}

fn limits(settings: &Settings, gates: Gates, store_bytes: u64) -> Limits {
    let accounts = Accounts::within(settings.memory);
    accounts.etcd.set_store_bytes(store_bytes);
    Limits {
        working: WorkingMemory::new(settings.memory.working_bytes(), &accounts.etcd),
        slow_work: SlowWork::new(settings.memory),
        archive_bytes: settings.memory.archive_bytes(),
        accounts,
        gates,
        value_bytes_max: settings.value_bytes_max,
        txn_operations_max: settings.txn_operations_max,
        store_bytes_max: settings.store_bytes_max,
        quota_bytes: settings.quota_bytes,
        incoming_snapshots: crate::quic::Meter::new(usize::MAX),
    }
}
