//! Preserves a replaced member's data inside the data directory, for inspection.

use std::path::Path;

use crate::disk::{Disk, Reserve, Result};

/// Moves the WAL and snapshots to `lost-N`. Only the two newest such directories are kept.
///
/// # Errors
/// On a disk error, after which the call can be retried.
pub(crate) fn set_aside(disk: &dyn Disk, data: &Path) -> Result<()> {
    let lost = |number: u64| data.join(format!("lost-{number}"));
    let names = disk.list_dirs(data)?;
    let numbers = names.iter().filter_map(|name| name.strip_prefix("lost-")?.parse().ok());
    let mut numbers: Vec<u64> = numbers.collect();
    numbers.sort_unstable();
    let next = numbers.last().map_or(1, |last| last + 1);
    for old in numbers.iter().rev().skip(KEPT - 1) {
        disk.remove_dir(&lost(*old))?;
    }
    disk.create_dir(&lost(next))?;
    for part in ["wal", "snapshots"] {
        if names.iter().any(|name| name == part) {
            disk.rename(&data.join(part), &lost(next).join(part))?;
        }
    }
    Reserve::discard(disk, &lost(next).join("wal"))?;
    disk.sync_dir(&lost(next))?;
    disk.sync_dir(data)
}

/// Number of `lost-N` directories to keep.
const KEPT: usize = 2;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    #[test]
    fn the_two_newest_are_kept() {
        let disk = MemDisk::new();
        let data = Path::new("/data");
        for round in 1..=4_u8 {
            disk.create_dir(&data.join("wal")).unwrap();
            let file = disk.create(&data.join("wal/1.wal")).unwrap();
            file.write_at(0, &[round]).unwrap();
            file.sync().unwrap();
            disk.sync_dir(&data.join("wal")).unwrap();
            set_aside(&disk, data).unwrap();
        }
        disk.crash();
        assert_eq!(disk.list_dirs(data).unwrap(), ["lost-3", "lost-4"]);
        assert_eq!(disk.dump(Path::new("/data/lost-3/wal/1.wal")), Some(vec![3]));
        assert_eq!(disk.files().len(), 2);
    }
}
