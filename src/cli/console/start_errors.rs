//! Adds advice and an exit code to the error that kept a node from starting.

use std::path::{self, Path};

use super::failure::{Exit, Failure};
use crate::datadir::{self, EtcdDir, MemberFile};
use crate::startup::{Error, Intent, Obstacle};
use crate::{node, text, wal};

/// How the operator of `quicraft etcd` replaces a member. Only a quorum is sure to have its data.
pub(crate) fn add_again(member: &str) -> String {
    format!(
        "If the other members have a quorum, remove {member} with `etcdctl member remove`, add it \
         again with `etcdctl member add`, and start it with an empty --data-dir and \
         --initial-cluster-state=existing"
    )
}

/// The name of the member of `quicraft etcd` in `dir`, or else a description of that member.
fn member_in(dir: &Path) -> String {
    let file = MemberFile::read(&datadir::node_dir(dir));
    file.map_or_else(|_| format!("the member in {}", dir.display()), |file| file.name)
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error {
            Error::Plan { dir, intent, obstacle } => {
                let text = match earlier_restore(&dir, &intent) {
                    Some(text) if obstacle == Obstacle::HasData => text,
                    Some(_) | None => explain(&dir, &intent, &obstacle),
                };
                Failure::new(exit_code(&intent, &obstacle), text)
            }
            Error::Server(error) => error.into(),
            Error::Invalid(text) => Failure::usage(text),
            error @ Error::Io { .. } => Failure::usage(error.to_string()),
            Error::Unavailable(text) => Failure::unavailable(text),
            Error::Refused(text) => Failure::refused(text),
            Error::Rejected(text) => Failure::new(Exit::DATA_REJECTED, text),
            Error::Failed(text) => Failure::failed(text),
        }
    }
}

/// Converts the error of a command that only creates a data directory.
pub(crate) fn init_failure(error: Error) -> Failure {
    match error {
        Error::Server(error) => Failure::init_failed(&error),
        error => error.into(),
    }
}

fn exit_code(intent: &Intent, obstacle: &Obstacle) -> Exit {
    use Obstacle::{Joining, LostWal, NoData, Outdated, Restoring};
    match (obstacle, intent) {
        (_, Intent::ToEtcd) => Exit::REFUSED,
        (Outdated, _) => Exit::DATA_REJECTED,
        // The disk may not be mounted yet, so a service manager should try again.
        (
            NoData | LostWal | Joining | Restoring,
            Intent::Restart | Intent::Join | Intent::Force,
        ) => Exit::FAILED,
        _ => Exit::REFUSED,
    }
}

/// Whether etcd's files are kept next to the node directory `member/quicraft`.
fn has_outdated_etcd(dir: &Path) -> bool {
    dir.ancestors().nth(2).is_some_and(|data_dir| EtcdDir::new(data_dir).has_outdated_etcd())
}

/// Describes a complete restore that the command does not repeat, unless it is `snapshot restore`
/// and a node has run since. The earlier command may have been killed before it reported success.
fn earlier_restore(dir: &Path, intent: &Intent) -> Option<String> {
    let start = match intent {
        Intent::Restore(_) => return other_restore(dir),
        Intent::InitFromBackup => "Start that node with `quicraft node`",
        Intent::InitEtcdFromBackup => "Start the member with its usual flags",
        _ => return None,
    };
    let node_dir = datadir::node_dir(dir);
    let record = datadir::restore_record(&node_dir).ok()??;
    if record.arguments.is_empty() || wal::membership_path(&datadir::wal_dir(&node_dir)).exists() {
        return None;
    }
    Some(format!(
        "{} has already been restored completely ({}); nothing was changed. {start}. To restore \
         another backup, or with other flags or members, first move the directory away",
        dir.display(),
        record.arguments
    ))
}

fn other_restore(dir: &Path) -> Option<String> {
    let record =
        datadir::restore_record(dir).ok()?.filter(|record| !record.arguments.is_empty())?;
    Some(format!(
        "{} was restored with other arguments ({}{}); nothing was changed. To start that node, run \
         `quicraft node`. To discard all writes since that restore and restore again, stop all \
         nodes and move the directory away. With another --ca-from, also move the certificate \
         directory away",
        dir.display(),
        record.arguments,
        record.flags.unwrap_or_default()
    ))
}

/// The advice for a member of `quicraft etcd`, where it differs from that for `quicraft node`.
fn etcd_advice(dir: &Path, obstacle: &Obstacle) -> Option<String> {
    Some(match obstacle {
        Obstacle::LostWal => format!(
            "keep a copy of the directory. {}. Otherwise restore a backup into another --data-dir",
            add_again(&member_in(dir))
        ),
        Obstacle::Outdated => format!(
            "move it aside, because it may hold other writes. If a restore omitted the member, \
             restore it. {} (see \
             `quicraft manual membership-rules.md#first-member-without-its-data`)",
            add_again(&member_in(dir))
        ),
        Obstacle::Joining => {
            "start it with --initial-cluster-state=existing and without --force-new-cluster, or \
             delete member and member.joining to reset it"
                .to_owned()
        }
        _ => return None,
    })
}

fn explain(dir: &Path, intent: &Intent, obstacle: &Obstacle) -> String {
    if matches!(intent, Intent::Etcd { .. } | Intent::ToEtcd)
        && let Some(advice) = etcd_advice(dir, obstacle)
    {
        return format!("{} {obstacle}: {advice}", dir.display());
    }
    let advice = match (obstacle, intent) {
        (Obstacle::NoData, Intent::ToEtcd) => "specify the member's --data-dir",
        (Obstacle::NoData, Intent::Force) if has_outdated_etcd(dir) => {
            "etcd's files are still there. If the takeover was interrupted, see `quicraft manual \
             migrate-reference.md#interrupted-takeover`. Otherwise, use another member or a backup"
        }
        (Obstacle::NoData, Intent::Force) => {
            "force a new cluster on another member, or restore a backup"
        }
        (Obstacle::NoData, _) => return node::Error::Empty(dir.to_owned()).to_string(),
        (Obstacle::HasData, Intent::Restore(_)) => {
            "this command did not restore it, and nothing was changed. To start that node, run \
             `quicraft node`. To restore, move the directory away or use another one"
        }
        (Obstacle::HasData, Intent::InitEtcdFromBackup) => {
            "nothing was changed. To restore, move the directory away or choose another --data-dir"
        }
        (Obstacle::HasData, _) => return node::Error::NotEmpty(dir.to_owned()).to_string(),
        (Obstacle::LostWal, _) => {
            "if the other members have a quorum, run `quicraft node --rejoin`. Otherwise move the \
             directory away, and restore a backup (see `quicraft manual restore.md`)"
        }
        (Obstacle::Outdated, _) => return node::Error::Outdated(dir.to_owned()).to_string(),
        (Obstacle::Joining, _) => {
            "resume with `quicraft node --join HOST:PORT`, or use an empty directory for a new \
             cluster"
        }
        (Obstacle::Restoring, _) => {
            "repeat the restore command, or move the directory away to join or to start empty"
        }
        (Obstacle::EtcdData, _) => &format!(
            "this node would start without it, so nothing was changed. To take the data over, stop \
             etcd and {}. To start empty, use another directory",
            run_etcd(dir)
        ),
        (Obstacle::Fenced, _) => &format!(
            "to complete it, {} (see `quicraft manual migrate-reference.md#interrupted-takeover`)",
            run_etcd(dir)
        ),
        (Obstacle::EtcdMember, _) => &run_etcd(dir),
        (Obstacle::Inside(outer), Intent::ToEtcd) => &format!("specify {}", quoted(outer)),
        (Obstacle::Inside(outer), _) => &run_etcd(outer),
        (Obstacle::NativeNode, Intent::ToEtcd) => {
            "convert a backup instead (see `quicraft manual \
             migrate-reference.md#converting-to-etcd`)"
        }
        (Obstacle::NativeNode, _) => "start it with `quicraft node`, or choose another --data-dir",
        (Obstacle::Conflict, _) => &format!(
            "to continue with Quicraft's data, run `mv {} {}`. To continue with etcd's data, move \
             everything except member/snap and member/wal out of the directory. A snapshot file \
             cannot be copied into place: replace member with the result of `etcdutl snapshot \
             restore`",
            quoted(&EtcdDir::new(dir).database()),
            quoted(&dir.join("etcd-db.outdated"))
        ),
    };
    format!("{} {obstacle}: {advice}", dir.display())
}

fn run_etcd(dir: &Path) -> String {
    format!("run `quicraft etcd --data-dir {}`, adding etcd's other flags", quoted(dir))
}

fn quoted(path: &Path) -> String {
    let path = path::absolute(path).unwrap_or_else(|_| path.to_owned());
    text::shell_quote(&path.to_string_lossy()).to_string()
}
