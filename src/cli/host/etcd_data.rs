//! Keeps a node from starting empty on a data directory of etcd.
//!
//! Its clients would take the empty store for their data: Kubernetes would delete every workload.

use std::path::{self, Path};

use crate::cli::console::{Failure, Result};
use crate::config::Config;
use crate::disk::OsDisk;
use crate::{node, text};

/// Checks the data directory and, if that is the default, the current directory which contains it.
pub(crate) fn check_config(config: &Config) -> Result {
    let data = &config.settings.data;
    if !config.is_given("data") && !data.exists() && Path::new("member/snap").is_dir() {
        check(Path::new("."))?;
    }
    check(data)
}

/// Fails if `data` is etcd's `member` directory, or contains it and no data of a node.
pub(crate) fn check(data: &Path) -> Result {
    let data = data.canonicalize().or_else(|_| path::absolute(data)).unwrap_or(data.to_owned());
    let etcd_dir = if data.join("snap/db").exists() {
        data.parent().unwrap_or(&data)
    } else if data.join("member").is_dir() && !node::holds_data(&OsDisk, &data).unwrap_or(false) {
        &data
    } else {
        return Ok(());
    };
    Err(Failure::refused(format!(
        "{} contains etcd's data, and this node would start without it; nothing was changed. To \
         take the data over, stop etcd and run `quicraft etcd --data-dir {}`, adding etcd's other \
         flags. To start empty, use another directory",
        data.display(),
        text::shell_quote(&etcd_dir.to_string_lossy())
    )))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_error_gives_the_directory_that_etcd_was_started_with() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().canonicalize().unwrap().join("my etcd");
        check(&dir).unwrap();
        fs::create_dir_all(dir.join("member/snap")).unwrap();
        fs::write(dir.join("member/snap/db"), "").unwrap();
        for data in [dir.clone(), dir.join("member"), dir.join("member/snap/..")] {
            let error = check(&data).unwrap_err().to_string();
            let command = format!("`quicraft etcd --data-dir '{}'`", dir.display());
            assert!(error.contains(&command), "{error}");
        }
    }

    #[test]
    fn a_node_with_data_of_its_own_may_start() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("member")).unwrap();
        fs::create_dir_all(dir.path().join("wal")).unwrap();
        check(dir.path()).unwrap_err();
        fs::write(dir.path().join("wal/1.wal"), "").unwrap();
        check(dir.path()).unwrap();
    }
}
