//! Deletes or damages a file in a data directory, whose member may be running.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::plan::machine_set::MachineId;
use crate::plan::script::FileFault;

/// More than the parity of a snapshot file corrects.
const DAMAGED_BYTES: u64 = 256 << 10;

/// Returns the affected file. Each machine chooses a value file of a different age.
pub(super) fn inject(fault: FileFault, data: &Path, machine: MachineId) -> Option<PathBuf> {
    let extension = match fault {
        FileFault::LoseValues | FileFault::DamageValues | FileFault::LoseKeys => "values",
        FileFault::LoseSnapshot | FileFault::DamageSnapshot => "snap",
        FileFault::DamageWal => "wal",
    };
    let nested = data.join("member/quicraft");
    let mut paths = Vec::new();
    list_files(if nested.exists() { &nested } else { data }, &mut paths);
    paths.retain(|path| path.extension().is_some_and(|it| it == extension));
    // Small files hold keys. The oldest is the most likely to be used by both snapshots.
    let wants_keys = fault == FileFault::LoseKeys;
    let rank = |file: fs::Metadata| ((file.len() < 1 << 20) != wants_keys, file.modified().ok());
    paths.sort_by_cached_key(|path| path.metadata().map(rank).ok());
    let age = if wants_keys { 0 } else { machine.0 };
    let path = paths.swap_remove(age.checked_rem(paths.len())?);
    // A running member may delete the file at any time.
    if matches!(fault, FileFault::LoseValues | FileFault::LoseKeys | FileFault::LoseSnapshot) {
        fs::remove_file(&path).ok()?;
    } else {
        let file = File::options().write(true).open(&path).ok()?;
        let length = file.metadata().unwrap().len();
        let garbage = vec![0xa5; DAMAGED_BYTES.min(length / 2) as usize];
        file.write_all_at(&garbage, length / 8).unwrap();
        file.sync_all().unwrap();
    }
    Some(path)
}

fn list_files(dir: &Path, files: &mut Vec<PathBuf>) {
    for path in fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() { list_files(&path, files) } else { files.push(path) }
    }
}
