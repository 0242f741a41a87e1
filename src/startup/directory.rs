//! Applies the plan to a real data directory.

use std::path::Path;

use tracing::info;

use super::error::{Error, Result};
use super::plan::{Action, Completion, Intent, Obstacle, plan};
use crate::config::Config;
use crate::datadir::{self, EtcdDir};

/// Returns the first action of a command, and changes nothing.
pub fn preview(data: &Path, intent: &Intent) -> Result<Action> {
    plan(&datadir::inspect(data)?, intent).map_err(|obstacle| Error::Plan {
        dir: data.to_owned(),
        intent: intent.clone(),
        obstacle,
    })
}

/// Completes interrupted operations, and returns the action that follows them, which is never
/// [`Action::Finish`]. The caller holds the lock of the directory.
pub(super) fn decide(data: &Path, intent: &Intent) -> Result<Action> {
    loop {
        let planned = preview(data, intent);
        if matches!(planned, Err(Error::Plan { obstacle: Obstacle::Outdated, .. }))
            && !intent.forces()
        {
            // The flag was not left in the command line, so its next use is deliberate.
            datadir::allow_forcing(&datadir::node_dir(data))?;
        }
        let Ok(Action::Finish(completion)) = planned else { return planned };
        match completion {
            Completion::Force => datadir::install_forced(&datadir::node_dir(data))?,
            Completion::Conversion => EtcdDir::new(data).finish_conversion()?,
            Completion::Relocation => EtcdDir::new(data).relocate()?,
        }
        info!("{}: {completion}", data.display());
    }
}

/// Refuses to run in the wrong directory for the configuration's relative paths, or to create the
/// default data directory inside one of etcd, whose clients would take the empty store for theirs.
pub fn check_working_directory(config: &Config) -> Result {
    config.check_relative_paths()?;
    let here = Path::new(".");
    let is_new = !config.is_given("data") && !config.settings.data.exists();
    if is_new && EtcdDir::new(here).database().exists() {
        preview(here, &Intent::Bootstrap)?;
    }
    Ok(())
}

/// Refuses to use the default data directory next to an interrupted restore. A restore writes its
/// configuration file last, and names its directory after the host.
pub fn check_unconfigured_restore(config: &Config) -> Result {
    let data = &config.settings.data;
    let parent = data.parent().filter(|_| !config.is_given("data") && !data.exists());
    let Some(Ok(siblings)) = parent.map(Path::read_dir) else { return Ok(()) };
    let mut errors = siblings.filter_map(|it| preview(&it.ok()?.path(), &Intent::Restart).err());
    let found = errors.find(|it| matches!(it, Error::Plan { obstacle: Obstacle::Restoring, .. }));
    found.map_or(Ok(()), Err)
}
