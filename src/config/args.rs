//! The sources of a node's configuration, which a first start reads before its file exists.

use std::io;
use std::path::PathBuf;

use super::file::toml;
use super::{Config, Error, KEYS};

/// The files and flags that a command line gives. Environment variables apply too.
#[derive(Clone, Debug)]
pub struct ConfigArgs {
    /// The configuration file, unless it is the default.
    pub config: Option<PathBuf>,
    /// A file with the member list.
    pub members_from: Option<PathBuf>,
    /// The settings given as flags, as (name, unparsed value) pairs.
    pub flags: Vec<(&'static str, String)>,
}

impl ConfigArgs {
    /// Returns the path of the configuration file and whether it exists.
    pub(crate) fn file(&self) -> (PathBuf, bool) {
        let file = self.config.clone().unwrap_or_else(|| CONFIG_FILE.into());
        // Errors other than "not found" are reported when the file is read.
        let is_missing = |error: io::Error| error.kind() == io::ErrorKind::NotFound;
        let exists = !file.symlink_metadata().is_err_and(is_missing);
        (file, exists)
    }

    /// Builds the configuration from flags and environment variables only, for a first start that
    /// has yet to write the configuration file.
    pub(crate) fn load_without_file(&self) -> Result<Config, Error> {
        Config::load(None, |name| std::env::var_os(name), &self.flags, None)
    }

    /// Loads the configuration from the file, environment variables and flags.
    pub(crate) fn load(&self) -> Result<Config, Error> {
        let (file, exists) = self.file();
        let file = (exists || self.config.is_some()).then_some(&*file);
        let variable = |name: &str| std::env::var_os(name);
        let mut config = Config::load(file, variable, &self.flags, self.members_from.as_deref())?;
        if file.is_none() {
            config.notes.push(format!(
                "no {CONFIG_FILE} in the current directory: using flags, environment variables \
                 and defaults"
            ));
        }
        Ok(config)
    }

    /// The TOML lines of the settings that a start without these flags would not have.
    pub(crate) fn unsaved_settings(&self) -> Vec<String> {
        let Ok(given) = self.load() else { return Vec::new() };
        let saved = ConfigArgs { flags: Vec::new(), ..self.clone() }.load();
        let keys = KEYS.iter().filter(|key| self.flags.iter().any(|(name, _)| *name == key.name));
        let lines = keys.filter_map(|key| {
            let value = key.field.show(&given);
            let is_saved = saved.as_ref().is_ok_and(|saved| key.field.show(saved) == value);
            (!is_saved).then(|| format!("{} = {}", key.name, toml(&value)))
        });
        lines.collect()
    }
}

const CONFIG_FILE: &str = "node.toml";
