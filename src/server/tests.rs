//! A [`Service`] without a running node, for frontend tests.

mod interleavings;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::health::overview::Overview;
use super::lifecycle::new_service::InitialState;
use super::limits::ports::Gates;
use super::service::{Published, Service};
use crate::config::Config;
use crate::disk::MemDisk;
use crate::node::{Admission, Input, ReadView};
use crate::quic::Keyring;
use crate::raft::{DataId, NodeId};
use crate::store::snapshot::Dir;

impl Service {
    pub(crate) fn without_node(keyring: Keyring) -> Service {
        let mut settings = Config::parse(Path::new("node.toml"), "").unwrap().settings;
        settings.certs = "nowhere".into();
        settings.value_bytes_max = 1 << 20;
        settings.transfer_rate = 0;
        let state = InitialState {
            admission: Admission::blank(NodeId(1), DataId(1)),
            published: Published::default(),
            snapshot_dir: Dir::new(Arc::new(MemDisk::new()), "/nowhere".into()),
            disk: Default::default(),
            hash_seed: 1,
            predecessors: None,
        };
        let overview = Overview::default();
        let service =
            Service::new(&settings, &overview, keyring, Gates::new(settings.memory), None, state);
        service.has_caught_up.store(true, Ordering::Relaxed);
        service.monitoring.outage.send_replace(None);
        service
    }

    /// Sets the state that local reads see.
    pub(crate) fn publish_view(&self, view: &ReadView) {
        self.publish(view, |published| published.status.revision = view.at.0);
        while self.watches.hub.advance(&view.reader, view.at) < view.at {}
    }

    /// Takes the requests that would go to the node.
    pub(crate) fn take_input(&self, input: &mut Input) {
        self.inbox.take(input);
    }
}
