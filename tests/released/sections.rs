//! Reads the sections of a snapshot file as `internals/format.md` specifies them, so that tests can
//! check the properties of a sample independently of the current build.

use std::fs;
use std::path::{Path, PathBuf};

use harness::files::files;

/// The main file of the newest snapshot in a data directory.
pub(crate) fn newest_snapshot(data: &Path) -> PathBuf {
    files(data, "snap").pop().expect("the sample has no snapshot")
}

/// Returns the content of a section that has at most one block.
pub(crate) fn section(snapshot: &Path, tag: &str) -> Option<Vec<u8>> {
    let file = fs::read(snapshot).unwrap();
    let number = |at: usize| u32::from_le_bytes(file[at..at + 4].try_into().unwrap()) as usize;
    let (table, sections) = (104 + number(12), number(96));
    let mut offset = table + 16 * sections + CRC_BYTES;
    for entry in (table..).step_by(16).take(sections) {
        let bytes = number(entry + 8);
        if file[entry..].starts_with(tag.as_bytes()) {
            return Some(file[offset..offset + bytes].to_vec());
        }
        offset += bytes + CRC_BYTES * bytes.div_ceil(1 << 20);
    }
    None
}

const CRC_BYTES: usize = 4;
