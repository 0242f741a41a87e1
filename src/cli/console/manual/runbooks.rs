//! The sections to which the names of alerts lead.

/// The runbook of each alert. Alert rules, findings and one message of the protocol refer to it as
/// a page in the directory `alerts`.
pub(super) const SECTIONS: &[(&str, &str)] = &[
    ("BackupFailing", "recover.md#backups-fail"),
    ("CertificateExpiry", "recover.md#certificates-expire"),
    ("ClientCertificateExpiry", "recover.md#certificates-expire"),
    ("ClusterDown", "recover.md#no-node-responds"),
    ("Corruption", "recover.md#nodes-have-different-data"),
    ("DiskHung", "recover.md#a-disk-is-slow-or-hung"),
    ("DiskNearlyFull", "recover.md#the-disk-is-full"),
    ("HealthFinding", "monitor.md#findings"),
    ("Lag", "recover.md#a-node-lags"),
    ("LeaderFlapping", "recover.md#the-leader-keeps-changing"),
    ("MemberDown", "recover.md#a-node-is-down"),
    ("NoFailureTolerance", "recover.md#a-node-is-down"),
    ("NoLeader", "recover.md#there-is-no-leader"),
    ("SlowDisk", "recover.md#a-disk-is-slow-or-hung"),
    ("SlowRequests", "recover.md#requests-are-slow"),
    ("StoreNearlyFull", "recover.md#the-store-is-full"),
    ("VersionSkew", "recover.md#nodes-run-different-versions"),
    ("WatchSlow", "recover.md#watches-miss-changes"),
];
