//! Names, renames and removes contexts, together with everything that refers to them.

use std::fs;
use std::path::{Path, PathBuf};

use super::{Context, Contexts, FIRST_LOGIN_FILE, SELECTION_FILE, below, remove_file};
use crate::cli::console::failure::{Failure, Result};
use crate::cli::console::target::write_text;

impl Contexts {
    /// Gives a certificate directory a context that is named after its cluster, unless it has a
    /// context already. Returns the name of the context.
    pub(crate) fn adopt(&self, certs: &Path, cluster: &str) -> Result<String> {
        if let Some((name, _)) = self.readable().into_iter().find(|it| it.1.has_directory(certs)) {
            return Ok(name);
        }
        let mut name = cluster.to_owned();
        let mut number = 1;
        while self.contains(&name) {
            number += 1;
            name = format!("{cluster}-{number}");
        }
        let certs = certs.canonicalize().map_err(Failure::io("read", certs))?;
        self.save(&name, &Context::of_directory(certs))?;
        Ok(name)
    }

    /// Gives a context another name, and updates the contexts that use its files.
    pub(crate) fn rename(&self, old: &str, new: &str) -> Result {
        let (from, to) = (self.dir(old), self.dir(new));
        let mut users = self.readable();
        users.retain(|(_, context)| context.uses_files_in(&from));
        for (name, context) in &mut users {
            let base = if name == old { Path::new("") } else { &to };
            for path in context.paths() {
                *path = below(path, &from).map_or_else(|| path.clone(), |rest| base.join(rest));
            }
        }

        fs::rename(&from, &to).map_err(Failure::io("rename", &from))?;
        for (name, context) in &users {
            self.save(if name == old { new } else { name }, context)?;
        }
        self.defaults_naming(old)?.iter().try_for_each(|file| write_text(file, &format!("{new}\n")))
    }

    /// Removes a context with all files in its directory.
    pub(crate) fn remove(&self, name: &str) -> Result {
        self.defaults_naming(name)?.iter().try_for_each(|file| remove_file(file))?;
        fs::remove_dir_all(self.dir(name)).map_err(Failure::io("remove", &self.dir(name)))
    }

    /// The files that make this context a default.
    fn defaults_naming(&self, name: &str) -> Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for file in [SELECTION_FILE, FIRST_LOGIN_FILE] {
            if self.name_in(file)?.as_deref() == Some(name) {
                files.push(self.0.join(file));
            }
        }
        Ok(files)
    }
}
