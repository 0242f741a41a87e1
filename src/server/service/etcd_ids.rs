//! Chooses the cluster and member IDs that are reported to etcd clients.
//!
//! The replicated IDs take precedence. Until a member has them, it uses those from its flags, or
//! from the member through which it has joined. A cluster without them derives its IDs from its
//! name.

use std::sync::{Arc, OnceLock};

use super::Service;
use crate::datadir::MemberFile;
use crate::pki;
use crate::proto::etcd_ids::EtcdIds;
use crate::proto::mode::Mode;
use crate::proto::users::MetadataOp;
use crate::server::Settings;

#[derive(Default)]
pub(crate) struct IdSources {
    replicated: OnceLock<Arc<EtcdIds>>,
    initial: Option<EtcdIds>,
    derived: OnceLock<EtcdIds>,
}

impl IdSources {
    pub(crate) fn new(settings: &Settings) -> IdSources {
        // The settings of a member that has just joined precede its file.
        let initial = settings.etcd_member.as_ref().and_then(|member| {
            member.etcd_ids.clone().or_else(|| MemberFile::read(&member.dir).ok()?.etcd_ids)
        });
        IdSources { initial, ..IdSources::default() }
    }
}

impl Service {
    pub fn etcd_ids(&self) -> &EtcdIds {
        let derive = || EtcdIds::derived(pki::cluster_id(&self.status().cluster));
        self.assigned_ids().unwrap_or_else(|| self.id_sources.derived.get_or_init(derive))
    }

    pub(in crate::server) fn assigned_ids(&self) -> Option<&EtcdIds> {
        self.replicated_ids().or(self.id_sources.initial.as_ref())
    }

    pub(in crate::server) fn replicated_ids(&self) -> Option<&EtcdIds> {
        let replicated = &self.id_sources.replicated;
        if self.mode == Mode::EtcdFlags && replicated.get().is_none() {
            let ids = self.published().metadata.as_ref()?.etcd_ids.clone()?;
            replicated.get_or_init(|| ids);
        }
        replicated.get().map(|ids| &**ids)
    }

    /// The operation that replicates the initial IDs, if that is necessary.
    pub(super) fn unreplicated_ids(&self) -> Option<MetadataOp> {
        let ids = self.id_sources.initial.as_ref().filter(|_| self.replicated_ids().is_none())?;
        Some(MetadataOp::SetEtcdIds(ids.clone()))
    }
}
