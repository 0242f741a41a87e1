//! Lists the files of a directory tree, each of which stands for one key.
//!
//! Kubernetes mounts a ConfigMap as a set of links into [`CURRENT`], which is a link to a hidden
//! directory with one version of the files. `export --dir` uses the same layout. A listing has only
//! the visible names.
//!
//! Nothing else but `.git` is skipped, because `apply --prune` deletes the key of a missing file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, FileType};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use clap::builder::{OsStringValueParser, TypedValueParser};

use crate::cli::console::{Failure, Result};

/// The link to the current version of the files.
pub(super) const CURRENT: &str = "..data";
/// The file that identifies the directory of an export.
pub(super) const MARKER: &str = "..quicraft";
/// The start of the hidden names next to [`CURRENT`].
pub(super) const HIDDEN: &[u8] = b"..";
pub(super) const GIT: &str = ".git";

/// Parses a prefix that stands for a directory. Without a final slash, it would also match the keys
/// of another directory.
pub(super) fn prefix_parser() -> impl TypedValueParser<Value = OsString> {
    OsStringValueParser::new().try_map(|prefix| check_prefix(&prefix).map(|()| prefix))
}

pub(super) fn check_prefix(prefix: &OsString) -> Result<(), &'static str> {
    if prefix.as_bytes().ends_with(b"/") { Ok(()) } else { Err("the prefix must end in /") }
}

pub(super) struct Tree {
    /// The path of each regular file, by its name relative to the root.
    pub(super) files: BTreeMap<Vec<u8>, PathBuf>,
    /// The paths that select a version of the files, each with the directory that it has selected.
    pub(super) versions: Versions,
}

#[derive(Default)]
pub(super) struct Versions(Vec<(PathBuf, PathBuf)>);

impl Versions {
    /// Fails if the files may belong to different versions. Call this after reading them.
    pub(super) fn check(&self) -> Result {
        for (link, target) in &self.0 {
            if !fs::canonicalize(link).is_ok_and(|now| now == *target) {
                return Err(Failure::usage(format!(
                    "{} was replaced while it was read: run the command again",
                    link.display()
                )));
            }
        }
        Ok(())
    }
}

impl Tree {
    pub(super) fn list(path: &Path) -> Result<Tree> {
        let root = fs::canonicalize(path).map_err(Failure::io("read", path))?;
        let versions = Versions(vec![(path.to_owned(), root.clone())]);
        let tree = Tree { files: BTreeMap::new(), versions };
        let mut walk = Walk { root: &root, ancestors: Vec::new(), tree };
        walk.visit(root.clone(), b"")?;
        Ok(walk.tree)
    }
}

struct Walk<'a> {
    root: &'a Path,
    /// The directories that are being visited.
    ancestors: Vec<PathBuf>,
    tree: Tree,
}

impl Walk<'_> {
    /// Adds the files of `dir`, which is a canonical path. Their names start with `prefix`.
    fn visit(&mut self, dir: PathBuf, prefix: &[u8]) -> Result {
        let current = dir.join(CURRENT);
        // An export without files has no current version.
        let has_versions = current.is_symlink() || dir.join(MARKER).exists();
        if current.is_symlink() {
            let (target, _) = self.follow(&current)?;
            self.tree.versions.0.push((current, target));
        }

        let unreadable = Failure::io("read", &dir);
        self.ancestors.push(dir.clone());
        for entry in fs::read_dir(&dir).map_err(&unreadable)? {
            let entry = entry.map_err(&unreadable)?;
            let name = entry.file_name().into_vec();
            if name == GIT.as_bytes() || (has_versions && name.starts_with(HIDDEN)) {
                continue;
            }
            let file_type = entry.file_type().map_err(&unreadable)?;
            self.add(entry.path(), file_type, [prefix, &name].concat())?;
        }
        self.ancestors.pop();
        Ok(())
    }

    fn add(&mut self, path: PathBuf, file_type: FileType, name: Vec<u8>) -> Result {
        let (target, file_type) =
            if file_type.is_symlink() { self.follow(&path)? } else { (path.clone(), file_type) };
        if file_type.is_file() {
            self.tree.files.insert(name, target);
            return Ok(());
        }
        if !file_type.is_dir() {
            return Err(refusal(&path, "is neither a regular file nor a directory"));
        }
        if self.ancestors.contains(&target) {
            return Err(refusal(&path, "is a link to a directory that contains it"));
        }

        // An empty directory may be a volume that is not mounted, or a missing Git submodule.
        let count = self.tree.files.len();
        self.visit(target, &[&name[..], b"/"].concat())?;
        if self.tree.files.len() == count {
            return Err(refusal(&path, "is an empty directory"));
        }
        Ok(())
    }

    fn follow(&self, link: &Path) -> Result<(PathBuf, FileType)> {
        let unreadable = Failure::io("follow the link", link);
        let target = fs::canonicalize(link).map_err(&unreadable)?;
        let inside = target.strip_prefix(self.root);
        if !inside.is_ok_and(|inside| inside.iter().all(|name| name != GIT)) {
            let reason = format!("is a link to {}, which is outside the source", target.display());
            return Err(refusal(link, &reason));
        }
        let file_type = fs::metadata(&target).map_err(&unreadable)?.file_type();
        Ok((target, file_type))
    }
}

fn refusal(path: &Path, reason: &str) -> Failure {
    Failure::usage(format!("{} {reason}, so it cannot become a key: remove it", path.display()))
}
