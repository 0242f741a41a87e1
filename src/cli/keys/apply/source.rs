//! Reads the keys that `apply` is to write: from a directory, an export file, or the history.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::ApplyArgs;
use crate::cli::console::{Failure, Leased, Output, Result, terminal_text};
use crate::cli::keys::jsonl::{Rows, open_input};
use crate::cli::keys::tree::{Tree, Versions};
use crate::client::{Client, Revision, ScanRequest};
use crate::task;

#[derive(Default)]
pub(super) struct Source {
    /// The wanted keys, all of which have the target prefix.
    pub(super) entries: BTreeMap<Vec<u8>, Content>,
    /// Counts the keys that were skipped because they have a lease.
    pub(super) leased: Leased,
    pub(super) versions: Versions,
}

pub(super) enum Content {
    Value(Bytes),
    /// Read only when it is compared, so that a directory need not fit in memory.
    File(PathBuf),
}

impl Content {
    /// Returns the value. A file is read into `buffer`, up to one byte more than `bytes_max`.
    pub(super) fn read<'a>(&'a self, buffer: &'a mut Vec<u8>, bytes_max: u64) -> Result<&'a [u8]> {
        let path = match self {
            Content::Value(value) => return Ok(value),
            Content::File(path) => path,
        };
        buffer.clear();
        let read = File::open(path).and_then(|file| file.take(bytes_max + 1).read_to_end(buffer));
        read.map_err(Failure::io("read", path))?;
        Ok(buffer)
    }
}

impl Source {
    pub(super) async fn read(args: &ApplyArgs, client: &Client, output: &Output) -> Result<Source> {
        let to = args.prefix.as_bytes();
        let from = args.from_prefix.as_ref().map_or(to, |prefix| prefix.as_bytes());
        match (&args.source, args.at) {
            (_, Some(at)) => Source::of_history(client, at.revision(client).await?, from, to).await,
            (Some(dir), None) if dir.is_dir() && args.from_prefix.is_some() => Err(Failure::usage(
                "--from-prefix does not apply to a directory: specify its subdirectory instead",
            )),
            (Some(dir), None) if dir.is_dir() => Source::of_directory(dir.clone(), to).await,
            (Some(path), None) => {
                let file = open_input(path, output)?;
                let is_regular = file.metadata().map_err(Failure::io("read", path))?.is_file();
                if args.prune && !is_regular {
                    return Err(Failure::usage(
                        "--prune needs a directory or a regular file, because a pipe may end \
                         early: save the export to a file first",
                    ));
                }
                Source::of_export(Rows::start(file, path, Leased::default(), None)?, path, from, to)
                    .await
            }
            (None, None) => unreachable!("the arguments must have a source"),
        }
    }

    async fn of_directory(dir: PathBuf, prefix: &[u8]) -> Result<Source> {
        let listed = task::spawn_blocking(move || Tree::list(&dir)).await;
        let Tree { files, versions } = listed.map_err(Failure::failed)??;
        let entry = |(name, path): (Vec<u8>, _)| ([prefix, &name].concat(), Content::File(path));
        Ok(Source {
            entries: files.into_iter().map(entry).collect(),
            versions,
            ..Source::default()
        })
    }

    async fn of_export(mut rows: Rows<'_>, path: &Path, from: &[u8], to: &[u8]) -> Result<Source> {
        let mut entries = BTreeMap::new();
        let mut add_next = async || {
            let Some(line) = rows.next().await? else { return Ok(false) };
            let key = terminal_text(&line.key);
            let Some(name) = line.key.strip_prefix(from) else {
                return Err(Failure::usage(format!(
                    "the key {key} does not start with {}: specify the prefix of the file's keys \
                     with --from-prefix",
                    terminal_text(from)
                )));
            };
            match entries.insert([to, name].concat(), Content::Value(line.value.into())) {
                Some(_) => Err(Failure::usage(format!("the key {key} appears twice"))),
                None => Ok(true),
            }
        };
        let ended = loop {
            match add_next().await {
                Ok(true) => {}
                ended => break ended,
            }
        };
        ended.map_err(|cause| Failure::At {
            location: format!("{} line {}", path.display(), rows.number),
            cause: Box::new(cause),
            rest: "nothing was written".to_owned(),
        })?;
        Ok(Source { entries, leased: rows.leased, ..Source::default() })
    }

    async fn of_history(client: &Client, at: Revision, from: &[u8], to: &[u8]) -> Result<Source> {
        let request = ScanRequest { revision: Some(at), ..ScanRequest::prefix(from) };
        let mut rows = client.scan(request).await?;
        let mut source = Source::default();
        while let Some(row) = rows.next().await? {
            if !source.leased.skips(row.lease.is_some()) {
                let key = [to, &row.key[from.len()..]].concat();
                source.entries.insert(key, Content::Value(row.value));
            }
        }
        Ok(source)
    }
}
