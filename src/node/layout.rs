//! The location of the snapshots in a data directory.

use std::path::Path;
use std::sync::Arc;

use crate::datadir;
use crate::disk::Disk;
use crate::store::snapshot;

pub fn snapshots_dir(disk: &Arc<dyn Disk>, data: &Path) -> snapshot::Dir {
    snapshot::Dir::new(Arc::clone(disk), datadir::snapshots_dir(data)).sharing_files()
}
