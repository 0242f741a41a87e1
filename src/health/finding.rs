//! The kinds of health findings, and helpers to build them.

use serde::Deserialize;

use crate::proto::report::{Finding, Severity};
use crate::proto::variant;

/// A kind of finding. Its name is stable, because programs read it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub enum Name {
    /// No problems were found.
    Healthy,
    /// Too few voters are available to elect a leader.
    MajorityDown,
    /// A voter is unavailable, but a quorum remains.
    VoterDown,
    /// A non-voting member is unavailable.
    LearnerDown,
    /// An initial member has never started, or still runs etcd.
    NotStarted,
    /// A member is partitioned from the other members.
    Partitioned,
    /// A member is reachable from other members, but not from the observer.
    Unreachable,
    /// No leader has the support of a quorum.
    NoLeader,
    /// No quorum acknowledges the leader's writes.
    Unconfirmed,
    /// One more voter failure would block writes.
    NoFaultTolerance,
    /// A member is lagging but catching up.
    CatchingUp,
    /// A member is lagging and not catching up.
    Behind,
    /// A node's event loop is stalled.
    Stalled,
    /// There is no disk space for the WAL.
    DiskFull,
    /// Disk space is running low.
    DiskNearlyFull,
    /// The store is full, so writes that add data are rejected.
    StoreFull,
    /// The store is close to `store_max`.
    StoreNearlyFull,
    /// A member's `store_max` is too small for the data, so it receives no entries.
    TooSmall,
    /// Snapshots are failing, so the WAL keeps growing.
    SnapshotFails,
    CertificateExpired,
    /// A certificate expires soon.
    CertificateExpiring,
    /// A member's clock differs from the other members' clocks.
    ClockSkew,
    /// A `CORRUPT` alarm is raised.
    Diverged,
    /// A member has rejected connections or requests because of its limits.
    Rejected,
    /// Members belong to separate clusters, or have different histories.
    SplitBrain,
    /// A member has lost entries that it acknowledged, and must be replaced.
    LostEntries,
    /// Two running voters cannot reach each other.
    LinkDown,
    /// A node's machine does not have the node's configured address.
    AddressLost,
    /// Links between members use TCP, because UDP is blocked.
    TcpFallback,
    /// Backups are scheduled. States the age of the last one and the archive's lag.
    Backups,
    /// The backup archive lacks recent writes.
    ArchiveBehind,
    /// A full backup is failing or late.
    BackupOverdue,
    /// A member cannot use the backup target, so it cannot become the uploader.
    BackupTargetUnusable,
    /// A restored cluster does not follow the backup schedule that it inherited.
    BackupsSuspended,
    /// A client uses a certificate although its renewal is overdue.
    ClientCertificateExpiring,
    /// A member cannot read some values, and no peer has supplied them.
    ValuesUnreadable,
    /// A write to a member's disk does not complete.
    DiskHung,
    /// A member could not start, or would be rejected, with the files on its disk.
    FilesUnusable,
    /// A revoked node may still have the intermediate CA's key.
    CaKeyExposed,
    /// A member's fsyncs have been slow for several seconds.
    SlowDisk,
    /// A member's event loop has been delayed for several seconds.
    SlowCpu,
    /// The link between two members has been slow or lossy for several seconds.
    SlowNetwork,
    /// Other machines get full access without credentials.
    OpenPort,
    /// A member's etcd port is closed, because the root user has no password yet.
    AwaitingRoot,
    /// A member's data directory is held in memory.
    VolatileData,
    /// Writes are rejected until the cluster reaches the lowest supported feature level.
    LevelTooLow,
}

impl Name {
    /// All kinds of findings.
    pub fn all() -> impl Iterator<Item = Name> {
        (0..).map_while(variant)
    }

    /// The finding's stable name, and its documentation page.
    fn entry(self) -> (&'static str, &'static str) {
        match self {
            Name::Healthy => ("healthy", "monitor.md"),
            Name::MajorityDown => ("majority_down", "recover.md#there-is-no-leader"),
            Name::VoterDown => ("voter_down", "recover.md#a-node-is-down"),
            Name::LearnerDown => ("learner_down", "recover.md#a-node-is-down"),
            Name::NotStarted => ("not_started", "drop-in.md#static-bootstrap"),
            Name::Partitioned => ("cut_off", "recover.md#nodes-cannot-reach-each-other"),
            Name::Unreachable => ("unreachable", "recover.md#nodes-cannot-reach-each-other"),
            Name::NoLeader => ("no_leader", "alerts/NoLeader.md"),
            Name::Unconfirmed => ("unconfirmed", "alerts/NoLeader.md"),
            Name::NoFaultTolerance => ("no_reserve", "alerts/NoFailureTolerance.md"),
            Name::CatchingUp => ("catching_up", "alerts/Lag.md"),
            Name::Behind => ("behind", "alerts/Lag.md"),
            Name::Stalled => ("hangs", "alerts/SlowDisk.md"),
            Name::DiskHung => ("disk_hung", "alerts/DiskHung.md"),
            Name::DiskFull => ("disk_full", "recover.md#the-disk-is-full"),
            Name::DiskNearlyFull => ("disk_nearly_full", "alerts/DiskNearlyFull.md"),
            Name::StoreFull => ("store_full", "alerts/StoreNearlyFull.md"),
            Name::StoreNearlyFull => ("store_nearly_full", "alerts/StoreNearlyFull.md"),
            Name::TooSmall => ("too_small", "recover.md#the-store-is-full"),
            Name::SnapshotFails => ("snapshot_fails", "alerts/DiskNearlyFull.md"),
            Name::ValuesUnreadable => ("values_unreadable", "recover.md#values-are-unreadable"),
            Name::CertificateExpired => ("certificate_expired", "recover.md#certificates-expire"),
            Name::CertificateExpiring => ("certificate_expiring", "alerts/CertificateExpiry.md"),
            Name::ClientCertificateExpiring => {
                ("client_certificate_expiring", "alerts/ClientCertificateExpiry.md")
            }
            Name::FilesUnusable => ("files_unusable", "recover.md#nodes-reject-each-other"),
            Name::CaKeyExposed => ("ca_key_exposed", "membership.md#retire-a-lost-machine"),
            Name::ClockSkew => ("clock_wrong", "recover.md#nodes-cannot-reach-each-other"),
            Name::Diverged => ("data_differs", "alerts/Corruption.md"),
            Name::SplitBrain => ("split_brain", "recover.md#split-brain"),
            Name::LostEntries => ("lost_entries", "recover.md#a-node-lost-its-data"),
            Name::Rejected => ("turned_away", "tune.md"),
            Name::LinkDown => ("link_down", "recover.md#nodes-cannot-reach-each-other"),
            Name::AddressLost => ("address_lost", "membership.md#change-a-nodes-address"),
            Name::TcpFallback => ("tcp_fallback", "tune.md#network"),
            Name::SlowDisk => ("slow_disk", "alerts/SlowDisk.md"),
            Name::SlowCpu => ("slow_cpu", "alerts/SlowRequests.md"),
            Name::SlowNetwork => ("slow_network", "tune.md#network"),
            Name::OpenPort => ("open_port", "security.md#etcd-users-and-permissions"),
            Name::AwaitingRoot => ("awaiting_root", "security.md#etcd-users-and-permissions"),
            Name::VolatileData => ("volatile_data", "guarantees.md"),
            Name::LevelTooLow => ("level_too_low", "upgrade.md#feature-levels"),
            Name::Backups => ("backups", "backup.md"),
            Name::ArchiveBehind => ("archive_behind", "alerts/BackupFailing.md"),
            Name::BackupOverdue => ("backup_overdue", "alerts/BackupFailing.md"),
            Name::BackupTargetUnusable => ("backup_target_unusable", "alerts/BackupFailing.md"),
            Name::BackupsSuspended => ("backups_suspended", "restore.md#after-a-restore"),
        }
    }

    /// The stable name that programs read.
    pub fn as_str(self) -> &'static str {
        self.entry().0
    }

    /// The finding's documentation page, relative to `docs`.
    pub fn page(self) -> &'static str {
        self.entry().1
    }
}

/// Builds a finding about these members, without a suggested command.
pub(super) fn finding(
    name: Name,
    severity: Severity,
    members: Vec<String>,
    text: String,
) -> Finding {
    let page = name.page().to_owned();
    let name = name.as_str().to_owned();
    Finding { name, severity, members, text, page, ..Finding::default() }
}

/// Adds a suggested command to a finding, and where to run it.
pub(super) fn with_command(
    finding: Finding,
    command: impl Into<String>,
    location: &str,
) -> Finding {
    Finding { command: Some(command.into()), place: Some(location.to_owned()), ..finding }
}
