//! Prepares the data directory of `quicraft node`.

use super::bootstrap::bootstrap_or_join;
use super::directory::{decide, preview};
use super::error::{Error, Result};
use super::local_member::known_membership;
use super::plan::{Action, Intent};
use super::{join, listeners};
use crate::disk::{self, ReadDisk};
use crate::server::{self, Overview, Phase, Settings};
use crate::{api, datadir};

/// Makes the data directory hold a member that may run. `via` is the client address of a node in
/// the cluster to join. A bootstrap, restore or forced recovery that the command asks for
/// unconditionally has already been performed.
pub async fn prepare(
    settings: &Settings,
    intent: &Intent,
    via: Option<&str>,
    overview: &Overview,
) -> Result {
    let data = &settings.data;
    let _lock = datadir::lock(data)?;
    let action = decide(data, intent).map_err(|error| first_cause(settings, error))?;
    if action != Action::Open {
        overview.activity().enter(Phase::Joining);
    }
    match action {
        Action::Open => {}
        Action::BootstrapOrJoin => bootstrap_or_join(settings).await?,
        Action::Join | Action::Replace | Action::Verify => {
            join::join_natively(settings, intent, action, via).await?;
        }
        Action::Bootstrap
        | Action::Restore
        | Action::Force
        | Action::TakeOver
        | Action::Unfence
        | Action::Finish(_) => {
            let text = format!("another process changed {} during the start", data.display());
            return Err(Error::Refused(text));
        }
    }
    datadir::finish_restore(data)?;
    if !intent.forces() {
        datadir::allow_forcing(data)?;
    }
    join::check_not_running(settings).await
}

/// Before a node without data can follow the advice to create some, it needs its certificates and a
/// writable directory.
fn first_cause(settings: &Settings, error: Error) -> Error {
    if !matches!(error, Error::Plan { obstacle: super::Obstacle::NoData, .. }) {
        return error;
    }
    let checked = server::load_credentials(settings).and_then(|_| server::check_writable(settings));
    checked.map_or_else(Error::from, |()| error)
}

/// Checks each precondition of a start without changing anything, and returns one result for each.
pub fn check(settings: &Settings, intent: &Intent) -> Vec<Result<String>> {
    let mut results = check_planned(settings, check_plan(settings, intent), &[]);
    if settings.etcd.root_password_file.is_some() && may_bootstrap(settings, intent) {
        let read = server::read_root_password(settings);
        results.push(read.map(|_| "root_password_file".to_owned()).map_err(Error::from));
    }
    results
}

/// Whether the node has yet to become a member of any cluster, or is an initial member of an empty
/// cluster that has had no leader. Only such a node needs its root password.
fn may_bootstrap(settings: &Settings, intent: &Intent) -> bool {
    match preview(&settings.data, intent) {
        Ok(Action::Open) => known_membership(settings).starts_empty(),
        Ok(action) => matches!(action, Action::Bootstrap | Action::BootstrapOrJoin),
        Err(error) => matches!(error, Error::Plan { obstacle: super::Obstacle::NoData, .. }),
    }
}

/// The result for a data directory that the start would not simply open.
pub(super) fn check_plan(settings: &Settings, intent: &Intent) -> Option<Result<String>> {
    let action = preview(&settings.data, intent);
    let opens = matches!(action, Ok(Action::Open));
    let planned = action.map(|action| {
        let state = match action {
            Action::Bootstrap | Action::BootstrapOrJoin | Action::Join | Action::Restore => {
                "not created yet"
            }
            Action::Open | Action::Verify | Action::Force | Action::TakeOver | Action::Unfence => {
                "already exists"
            }
            Action::Replace => "to be replaced",
            Action::Finish(_) => "an interrupted operation is completed at startup",
        };
        format!("data directory {} ({state})", settings.data.display())
    });
    (!opens).then_some(planned)
}

/// The remaining checks of [`check`]. The arguments are those of [`server::check`].
pub(super) fn check_planned(
    settings: &Settings,
    planned: Option<Result<String>>,
    running: &[&Settings],
) -> Vec<Result<String>> {
    let mut results = server::check(settings, planned, running);
    if results.iter().all(Result::is_ok) {
        let loaded = api::Frontends::check_files(settings);
        results.extend(loaded.err().map(|error| Err(Error::Invalid(error.to_string()))));
    }
    let is_locked = || {
        let locked = datadir::lock_wal(&ReadDisk::default(), &settings.data);
        matches!(locked, Err(disk::Error::Locked { .. }))
    };
    let running = if running.is_empty() && is_locked() { &[settings] } else { running };
    results.extend(listeners::check_free(settings, running).err().map(Err));
    results
}
