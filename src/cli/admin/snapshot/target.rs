//! Recovers a state from a backup target, for a restore.

use std::sync::Arc;
use std::time::SystemTime;

use super::{NewCluster, PointFlags};
use crate::backup::{
    self, CarryOptions, Descendant, Location, Progress, RecoveryOptions, RecoveryTarget, Target,
};
use crate::cli::admin::client::print_withdrawal;
use crate::cli::console::{
    Failure, HistoryPoint, Result, eprint_line, human_bytes, retry_warnings, with_progress,
};
use crate::lock::Mutex;
use crate::pki;
use crate::proto::command::Revision;
use crate::server::Settings;
use crate::startup::{Backup, Reservation};
use crate::store::{self, Scratch, Withdrawal, snapshot::Label};
use crate::unix_time::unix_ms;

/// Loads the newest backup before the requested point and replays the archive on it, within the
/// memory limits of a node with these settings.
pub(super) fn recover(
    source: &str,
    flags: &PointFlags,
    new: NewCluster<'_>,
    limits: &Settings,
    scratch: Scratch,
    reservation: &Reservation,
) -> Result<Backup> {
    let failure = |error: backup::Error| {
        if error.is_usage() || error.is_mismatch() {
            reservation.cancel();
        }
        failure(error, reservation)
    };
    let location = Location::parse(source).map_err(failure)?;
    let latest = Arc::new(Mutex::new(None));
    let reported = Arc::clone(&latest);
    let on_progress = Arc::new(move |progress: Progress| *reported.lock() = Some(progress));
    let options =
        backup::Options { on_progress, on_retry: retry_warnings(), ..backup::Options::default() };
    let target = Target::open(&location, options).map_err(failure)?;
    let status = || match *latest.lock() {
        None => format!("reading {location}"),
        Some(Progress { phase, done, total: 0 }) => format!("{phase}: {}", human_bytes(done)),
        Some(Progress { phase, done, total }) => {
            format!("{phase}: {} of {}", human_bytes(done), human_bytes(total))
        }
    };
    let now = SystemTime::now();
    let wanted = match flags.point()? {
        None => RecoveryTarget::Latest,
        Some(HistoryPoint::Revision(revision)) => RecoveryTarget::Revision(Revision(revision)),
        Some(HistoryPoint::Time(time)) => RecoveryTarget::Time(unix_ms(time)),
        Some(HistoryPoint::Ago(ago)) => {
            RecoveryTarget::Time(now.checked_sub(ago).map_or(0, unix_ms))
        }
    };
    // A loaded backup brings its own hash seed.
    let store = store::Options {
        shard_bytes: limits.store_shard_bytes,
        split_bytes_max: limits.store_split_bytes_max,
        cache_bytes: limits.value_cache_bytes,
        ..store::Options::new(limits.store_address_bytes, 0)
    };
    let store_bytes_max = limits.store_bytes_max;
    let load_bytes_max = limits.memory.deleting_store_bytes(store_bytes_max);
    let options =
        RecoveryOptions { store, scratch, store_bytes_max, load_bytes_max, now_ms: unix_ms(now) };
    let members = new.members.map(|all| all.iter().map(|member| member.name.clone()).collect());
    let (creates_ca, ca_cluster) = (new.ca.is_none(), new.ca.and_then(pki::cluster_in));
    let carry = CarryOptions { members, creates_ca, ca_cluster, ..flags.carry_options() };
    let recover = || {
        if wanted == RecoveryTarget::Latest {
            target.check_descendants(&carry)?;
        }
        let mut recovered = target.recover(wanted, &options)?;
        let withdrawals = target.carry_withdrawals(&mut recovered, &carry)?;
        Ok((recovered, withdrawals))
    };
    let (recovered, withdrawals) = with_progress(status, recover).map_err(failure)?;
    withdrawals.iter().for_each(|it| print_withdrawal(it, &carry.successors));
    recovered.warnings.iter().for_each(|text| eprint_line(format_args!("warning: {text}")));
    let mut backup = Backup::of_store(recovered.store, recovered.meta.cluster);
    backup.about.membership = recovered.meta.decoded_membership().unwrap_or_default();
    let cluster = recovered.backup.timeline.cluster;
    backup.about.label = Some(Label { taken_ms: recovered.time_ms, cluster });
    Ok(Backup { highest_revision: recovered.highest_revision, ..backup })
}

/// Prints the lists in an error, because an error message is a single line.
fn failure(error: backup::Error, reservation: &Reservation) -> Failure {
    match &error {
        backup::Error::SeveralClusters { url, choices } => {
            eprint_line(format_args!("the target contains these clusters:{choices}"));
            print_reservation(reservation);
            return Failure::refused(format!(
                "{url} contains backups of several clusters: specify one of the URLs above instead"
            ));
        }
        backup::Error::Undeclared { descendants, missing } => {
            descendants.iter().for_each(print_descendant);
            for cause in missing {
                eprint_line(format_args!("{cause}: also add {ALLOW_MISSING}"));
            }
            print_reservation(reservation);
        }
        _ => {}
    }
    error.into()
}

/// Reports the only change that a refused restore has made.
fn print_reservation(reservation: &Reservation) {
    if reservation.is_held() {
        eprint_line(format_args!(
            "{} stays reserved until a restore succeeds, so that no node starts empty in it.",
            reservation.dir().display()
        ));
    }
}

/// Prints how a later cluster differs, and the two flags for it.
fn print_descendant(Descendant { name, withdrawals, gap }: &Descendant) {
    eprint_line(format_args!("{name} may have replaced the cluster that you are restoring. It"));
    for withdrawal in withdrawals.iter().take(LISTED_MAX) {
        let text = match withdrawal {
            Withdrawal::Certificates(name) => format!("has revoked the certificates of {name:?}"),
            Withdrawal::Authority(id) => format!("has dropped CA {id}"),
            Withdrawal::Authentication => "has enabled etcd authentication".to_owned(),
            Withdrawal::User(name) => format!("lacks the user {name:?}"),
            Withdrawal::Password(name) => format!("has another password for {name:?}"),
            Withdrawal::Ranges(name, _) => format!("gives {name:?} fewer permissions"),
        };
        eprint_line(format_args!("  - {text}"));
    }
    if withdrawals.len() > LISTED_MAX {
        eprint_line(format_args!("  - has {} more such changes", withdrawals.len() - LISTED_MAX));
    }
    gap.iter().for_each(|gap| eprint_line(format_args!("  - {gap}")));

    let also = if gap.is_some() { format!(" {ALLOW_MISSING}") } else { String::new() };
    let action = if withdrawals.iter().any(|it| matches!(it, Withdrawal::User(_))) {
        "delete the users that it lacks and adopt its other changes"
    } else {
        "adopt these changes"
    };
    eprint_line(format_args!(
        "  If it was in production, {action} with --successor {name}{also}\n  \
         If it was a test or a mistake, ignore them with --rehearsal {name}"
    ));
}

const ALLOW_MISSING: &str = "--allow-missing-withdrawals";
/// The number of differences that are listed for each cluster.
const LISTED_MAX: usize = 10;
