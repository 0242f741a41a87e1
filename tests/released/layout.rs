//! The directories of the releases, and the names of the samples in them.

use std::fs;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use harness::test_size;

pub(crate) const ROOT: &str = "tests/released";
/// The record of the latest release's interfaces.
pub(crate) const LATEST: &str = "tests/released/latest";
/// The name and the digest of each release with data samples, from the oldest to the latest.
pub(crate) const DIGESTS: &str = "tests/released/digests.txt";
pub(crate) const PROTOCOL: &str = "tests/golden/protocol-v1.txt";

pub(crate) const COMPRESSED: &str = "compressed";
/// The compressed values in each of the three groups of [`COMPRESSED`].
pub(crate) const GROUP_KEYS: usize = 16;
pub(crate) const CREATED: &str = "etcd-created";
pub(crate) const TAKEN_OVER: &str = "etcd-taken-over";
pub(crate) const STANDBY: &str = "etcd-standby";
pub(crate) const ETCD_SNAPSHOT: &str = "etcd-snapshot";
pub(crate) const LEVEL_12: &str = "level-12";
pub(crate) const RESTORED: &str = "restored";
pub(crate) const RESTORED_MEMBERS: &str = "etcd-restored";
pub(crate) const ALTERNATING_SETS: &str = "second-copies/alternating";
pub(crate) const KEY_COPIES: &str = "second-copies/keys";
pub(crate) const VALUE_COPIES: &str = "second-copies/values";

/// Returns the directory of each release that contains `file`, from the oldest to the latest.
pub(crate) fn releases(file: &str) -> Vec<PathBuf> {
    let digests = fs::read_to_string(DIGESTS).unwrap();
    let dirs = digests.lines().map(|line| Path::new(ROOT).join(line.split(' ').next().unwrap()));
    let dirs: Vec<_> = dirs.filter(|dir| dir.join(file).exists()).collect();
    assert!(!dirs.is_empty(), "no release has {file}");
    dirs
}

/// Returns the sample with this name from each release that has it.
pub(crate) fn samples(name: &str) -> Vec<PathBuf> {
    releases(name).iter().map(|release| release.join(name)).collect()
}

/// Keeps only the last element at the quick size.
pub(crate) fn latest_or_all<T>(mut all: Vec<T>) -> Vec<T> {
    all.split_off(test_size(all.len() - 1, 0))
}

pub(crate) fn digest_line(release: &Path) -> String {
    format!("{} {}\n", release.file_name().unwrap().display(), digest(release))
}

/// Computes a SHA-256 digest of all file names and contents under a directory.
pub(crate) fn digest(dir: &Path) -> String {
    fn add(dir: &Path, context: &mut Context) {
        let mut paths: Vec<_> =
            fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        for path in paths {
            context.update(path.file_name().unwrap().as_encoded_bytes());
            if path.is_dir() {
                add(&path, context);
            } else {
                let content = fs::read(path).unwrap();
                context.update(&(content.len() as u64).to_le_bytes());
                context.update(&content);
            }
        }
    }
    let mut context = Context::new(&SHA256);
    add(dir, &mut context);
    context.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
