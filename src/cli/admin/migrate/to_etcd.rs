//! `quicraft migrate to-etcd`: converts the data directory of a stopped member to etcd's format.

use std::path::Path;

use serde_json::json;

use crate::cli::console::{Failure, Output, Result, counted, eprint_line, human_bytes};
use crate::datadir::EtcdDir;
use crate::startup::takeover::rollback::{self, Conversion, Resolution, Rollback};
use crate::store::ClusterMetadata;

/// The operator's decision for an undecided member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Decision {
    /// The command has converted another member
    Convert,
    /// The command has run on all members, and converted none
    Cancel,
}

pub(super) fn run(data: &Path, undecided: Option<Decision>, output: &Output) -> Result {
    let name = data.display();
    let resolution = undecided.map(|decision| match decision {
        Decision::Convert => Resolution::Convert,
        Decision::Cancel => Resolution::Cancel,
    });
    let result = rollback::to_etcd(data, resolution);
    // A refused conversion also creates files.
    let restored = EtcdDir::new(data).restore_owner();
    let rollback = result?;
    restored.map_err(Failure::refused)?;
    let mut json = json!({ "phase": "finished", "revision": null, "keys": null });
    let text = match rollback {
        Rollback::Unchanged => format!("{name} already has etcd's format"),
        Rollback::Cancelled => format!(
            "cancelled the takeover of {name}, which has etcd's own files again. Run this command \
             on the other members too, then start etcd with the same flags"
        ),
        Rollback::Converted(conversion) => {
            let Conversion { revision, keys, members, bytes, metadata, .. } = conversion;
            if conversion.needs_start_order {
                eprint_line(format_args!("warning: {START_ORDER}"));
            }
            let quota = (bytes + bytes / 2).next_multiple_of(QUOTA_STEP_BYTES);
            eprint_line(format_args!(
                "etcd counts this data as {}. Unless its quota is higher (the default is 2 GiB), \
                 start etcd with --quota-backend-bytes={quota}",
                human_bytes(bytes)
            ));
            unenforced(&metadata).for_each(|it| eprint_line(format_args!("warning: {it}")));
            json["revision"] = revision.into();
            json["keys"] = keys.into();
            json["quota_bytes"] = quota.into();
            format!(
                "converted {name} at revision {revision} with {}. {} etcd with the same flags",
                counted(keys, "key"),
                if members == 1 { "Start" } else { "Convert the other members too, then start" },
            )
        }
    };
    output.line(|| text, || json).map_err(Failure::after_change)?;
    eprint_line(format_args!(
        "Change the service or image to run etcd itself: Quicraft would take the data over again"
    ));
    Ok(())
}

/// Describes the settings in use that have no effect in etcd.
fn unenforced(metadata: &ClusterMetadata) -> impl Iterator<Item = &'static str> {
    let ClusterMetadata { confinements, enrollment, read_only, alarms, .. } = metadata;
    let all = [
        confinements.has_clients().then_some(
            "the confinements of clients end with this conversion. etcd restricts a client to its \
             prefixes only while authentication is enabled",
        ),
        (!enrollment.revocations.is_empty()).then_some(
            "etcd accepts the revoked certificates, unless --client-crl-file lists them",
        ),
        (!read_only.is_empty())
            .then_some("etcd lets read-only clients write, unless their etcd roles forbid it"),
        (!alarms.is_empty()).then_some("the alarms are cleared"),
        metadata.backup_schedule().map(|_| "etcd does not take the scheduled backups"),
    ];
    all.into_iter().flatten()
}

const START_ORDER: &str = "an earlier version started this takeover, so only a minority of the \
    members may be converted. Start etcd on the converted members first, and then on one further \
    member at a time. Otherwise a converted member can overwrite etcd's later writes";
/// The suggested quota is a multiple of this size.
const QUOTA_STEP_BYTES: u64 = 16 << 20;
