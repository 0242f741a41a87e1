//! Records the example programs.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use harness::files::files;
use harness::programs::code;

use crate::layout::releases;

/// Copies the current examples into a release directory, unless a release has the same code.
pub(crate) fn freeze(release: &Path) {
    let programs = release.join("programs");
    let recorded = releases("programs").into_iter().flat_map(|dir| files(&dir, "rs"));
    let recorded: BTreeSet<_> = recorded.map(|program| code(&program)).collect();
    let mut changed = files(Path::new("examples"), "rs");
    changed.retain(|example| !recorded.contains(&code(example)));
    // These two run only together.
    let pair = ["provider.rs", "consumer.rs"].map(|name| Path::new("examples").join(name));
    if pair.iter().any(|example| changed.contains(example)) {
        changed.extend(pair);
    }
    for path in changed {
        fs::create_dir_all(&programs).unwrap();
        fs::write(programs.join(path.file_name().unwrap()), frozen(&path)).unwrap();
    }
}

/// Returns an example's source with attributes that exempt it from future lints and formatting.
fn frozen(example: &Path) -> String {
    let text = fs::read_to_string(example).unwrap_or_default();
    format!("#![allow(warnings)]\n#![cfg_attr(rustfmt, rustfmt_skip)]\n{text}")
}
