//! A [`Service`] without a running node, for frontend tests.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::clients::service::Service;
use super::clients::snapshot_source::Source;
use super::health::overview::Overview;
use super::lifecycle::new_service::service;
use super::limits::ports::Gates;
use super::published::Published;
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
        let state = (Admission::blank(NodeId(1), DataId(1)), Published::default());
        let dir = Dir::new(Arc::new(MemDisk::new()), "/nowhere".into());
        let service = service(
            (&settings, &Overview::default()),
            &keyring,
            (Gates::new(), None),
            state,
            (Source { dir, rate: 0 }, 1),
        );
        service.has_caught_up.store(true, Ordering::Relaxed);
        service
    }

    /// Sets the state that local reads see.
    pub(crate) fn publish(&self, view: ReadView) {
        self.published().view = Some(view.clone());
        self.watches.hub.advance(&view.reader, view.at);
    }

    /// Takes the requests that would go to the node.
    pub(crate) fn take_input(&self, input: &mut Input) {
        self.inbox.take(input);
    }
}
