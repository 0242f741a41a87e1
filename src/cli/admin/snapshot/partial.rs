//! Turns a download with lost values into a valid backup of the remaining keys.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use super::sources::dir_of;
use crate::cli::console::{Failure, Result, Target, eprint_line, keys, terminal_text};
use crate::disk::{OsDisk, parent};
use crate::store::snapshot::{Copies, Dir};
use crate::store::{self, Options, Outgoing, Pace, Scratch, Store};

/// Rewrites the staging file of the backup at `path`, and lists the omitted keys.
pub(super) fn omit_lost_values(staged: &File, path: &Path, target: &Target) -> Result {
    let failed = |error| target.staging_failure(Failure::Output(error));
    let near = target.staging_path();
    let parent = if near.is_dir() { &near } else { parent(&near) };
    let temporary = tempfile::TempDir::with_prefix_in(".quicraft-", parent).map_err(failed)?;
    let from = dir_of(path, staged.try_clone()?).offline(Scratch::Files(near));
    let to = Dir::new(Arc::new(OsDisk), temporary.path().to_owned()).sharing_files();
    let snapshot = rewrite(&from, path, &to).map_err(Failure::refused)?;
    let snapshot = snapshot.ok_or_else(|| Failure::refused("a temporary file was removed"))?;
    staged.set_len(0).map_err(failed)?;
    let mut offset = 0;
    while offset < snapshot.bytes() {
        let chunk = snapshot.read(offset, CHUNK_BYTES).map_err(Failure::refused)?;
        staged.write_all_at(&chunk, offset).map_err(failed)?;
        offset += chunk.len() as u64;
    }
    Ok(())
}

fn rewrite(
    from: &Dir,
    path: &Path,
    to: &Dir,
) -> std::result::Result<Option<Outgoing>, store::Error> {
    let (mut store, meta) = Store::load_with_lost_values(from, path, Options::OFFLINE)?;
    let omitted = store.discard_lost_values()?;
    let mut checkpoint = store.checkpoint();
    checkpoint.copies = Copies::One;
    checkpoint.write(to, &meta, &Pace::default(), &mut || ())?;
    for key in &omitted {
        eprint_line(format_args!("the value of {} is corrupt", terminal_text(key)));
    }
    eprint_line(format_args!(
        "the backup lacks {} with corrupt values, and has no history",
        keys(omitted.len() as u64)
    ));
    Outgoing::open(to, meta.index)?.map(|it| it.redacted(to, &Pace::default())).transpose()
}

const CHUNK_BYTES: usize = 1 << 20;
