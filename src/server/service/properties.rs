//! What follows from a node's published state and its certificate, such as its alarms.

use std::time::SystemTime;

use super::Service;
use crate::proto::mode::Mode;
use crate::proto::users::AlarmKind;
use crate::server::Alarms;
use crate::server::credentials::certificates::renewal_ms;
use crate::store::snapshot::Label;
use crate::unix_time::unix_ms;

impl Service {
    /// This node's name, for a message that is read on another machine.
    pub(crate) fn name(&self) -> String {
        self.credentials().identity().name().to_owned()
    }

    /// The active alarms, which need an operator's attention.
    pub fn alarms(&self) -> Alarms {
        let is_full = self.full_member().is_some();
        let certificates = self.status().certificates;
        let has = |kind| self.metadata().is_some_and(|metadata| metadata.has_alarm(kind));
        Alarms {
            no_space: is_full || has(AlarmKind::NoSpace),
            corrupt: has(AlarmKind::Corrupt),
            certificate_expired: certificates.iter().any(|it| it.days_left < 0),
        }
    }

    /// The ID of a member whose full disk or store causes writes that add data to be rejected.
    pub fn full_member(&self) -> Option<u64> {
        let own = self.node_id();
        let numbers = self.stats();
        let store = numbers.is_store_full.then(|| numbers.store_limited_by.unwrap_or(own));
        // Only the leader knows whether hung or lagging voters make the quorum need a full one.
        let needed =
            numbers.full_voter.filter(|_| self.monitoring.findings.leader_lacks_disk_quorum());
        store.or(numbers.is_disk_full.then_some(own)).or(numbers.disks_limited_by).or(needed)
    }

    /// Whether the members were started with etcd's flags, and so are identified by peer URLs.
    pub fn has_peer_urls(&self) -> bool {
        Mode::of(self.members().iter()) == Mode::EtcdFlags
    }

    /// When this node is due to renew its certificate (Unix milliseconds), if it does so itself.
    pub fn certificate_renewal_ms(&self) -> Option<u64> {
        renewal_ms(&self.credentials())
    }

    /// The label for a backup that is taken now, with the cluster name from the certificate.
    pub fn backup_label(&self) -> Label {
        let cluster = self.credentials().identity().cluster.clone();
        Label { taken_ms: unix_ms(SystemTime::now()), cluster }
    }
}
