//! Detects paths that do not refer to the directory that their author meant.

use std::path::Path;

use super::{Config, Error, Origin};
use crate::pki::CA_CERT_FILE;

/// The first component of `path`, if it is shell syntax and no directory really has that name.
pub(crate) fn unexpanded_prefix(path: &str) -> Option<&str> {
    path.split('/').next().filter(|it| it.starts_with(['~', '$']) && !Path::new(it).exists())
}

impl Config {
    /// Rejects a path that starts with shell syntax.
    pub(super) fn check_unexpanded_paths(&self) -> Result<(), Error> {
        for key in super::KEYS.iter().filter(|key| matches!(key.value_name, "DIR" | "FILE")) {
            let path = key.field.show(self);
            if let Some(first) = unexpanded_prefix(&path) {
                let rule = format!(
                    "{} = {path:?} is invalid, because {first} is not expanded; use the full path",
                    key.name
                );
                return Err(Error::Rule { origin: self.origin(key.name), rule });
            }
        }
        Ok(())
    }

    /// Fails if the node's files are next to the configuration file, but its relative paths do not
    /// find them. The usual advice for missing files would create a second CA or an empty member.
    pub(crate) fn check_relative_paths(&self) -> Result<(), Error> {
        let Some(dir) = self.settings.file.as_deref().and_then(Path::parent) else { return Ok(()) };
        let (certs, data) = (&self.settings.certs, &self.settings.data);
        // Certificates in the current directory show that it was chosen deliberately.
        let paths = [("certs", certs.join(CA_CERT_FILE)), ("data", data.clone())];
        let first = paths.into_iter().find(|(key, path)| {
            path.is_relative() && matches!(self.origin(key), Origin::File { .. } | Origin::Default)
        });
        match first {
            Some((key, path)) if !path.exists() && dir.join(&path).exists() => {
                let (path, dir) = (path.display(), dir.display());
                let rule = format!(
                    "{key} is relative to the current directory, but {path} is in {dir}; run the \
                     command there, or set certs and data to absolute paths"
                );
                Err(Error::Rule { origin: self.origin(key), rule })
            }
            Some(_) | None => Ok(()),
        }
    }
}
