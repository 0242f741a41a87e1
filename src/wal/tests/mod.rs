//! WAL tests, on the in-memory disk and on the real file system.

mod committed;
mod corruption;
mod full_disk;
mod golden;
mod ordinary;
mod repair;
mod rig;
mod skipping;
mod truncated;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::rig::{OWNER, Rig, hard, options};
use super::*;
use crate::disk::{Disk, MemDisk};
use crate::raft::{DataId, EntryKind};

fn for_each_io(test: impl Fn(LogIo)) {
    test(LogIo::Write);
    test(LogIo::Map);
}
