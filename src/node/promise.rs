//! Persists how long this node may have promised not to vote, which lease reads rely on.
//!
//! A promise (see `raft::lease`) remains binding across a restart and a change of settings, so the
//! file `promise` in the data directory stores its duration in milliseconds, as text.
//!
//! A duration is durable before any promise of that length is made. It is lowered only after the
//! longer promises of earlier runs have expired; see [`Promise::shorten`].

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::Error;
use crate::datadir;
use crate::disk::{self, Disk};
use crate::wal;

/// The file that records how long this node may have promised not to vote (for lease reads).
#[derive(Debug)]
pub struct Promise {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The longest time for which this node may have promised not to vote before it restarted.
    given_ms: u64,
    /// How long the current process promises not to vote after each heartbeat.
    own_ms: u64,
}

impl Promise {
    /// Records that the node in a new data directory has promised nothing, so that it can vote as
    /// soon as it starts.
    ///
    /// # Errors
    /// I/O errors.
    pub fn record_none(disk: Arc<dyn Disk>, dir: &Path) -> Result<(), Error> {
        Promise { disk, dir: dir.to_owned(), given_ms: 0, own_ms: 0 }.write()
    }

    /// Reads the stored lease promise duration, and raises it to `own_ms` if that is longer. Older
    /// versions wrote no file, so a missing file is treated as containing `usual_ms`.
    ///
    /// # Errors
    /// I/O errors. After [`wal::Error::NoSpace`] the file is unchanged.
    pub(super) fn open(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        own_ms: u64,
        usual_ms: u64,
    ) -> Result<Promise, Error> {
        let given_ms = read(&**disk, dir).map_err(wal::Error::from)?.unwrap_or(usual_ms);
        let promise = Promise { disk: Arc::clone(disk), dir: dir.to_owned(), given_ms, own_ms };
        if own_ms > given_ms {
            promise.write()?;
        }
        Ok(promise)
    }

    /// The longest time (ms) for which this node may have promised not to vote before restarting.
    pub(super) fn given_ms(&self) -> u64 {
        self.given_ms
    }

    /// How long after startup [`Promise::shorten`] should be called, if at all.
    pub fn shorten_after(&self) -> Option<Duration> {
        (self.given_ms > self.own_ms).then(|| Duration::from_millis(self.given_ms))
    }

    /// Stores the current, shorter promise duration. Call once pre-restart promises have expired.
    ///
    /// # Errors
    /// I/O errors. The next start then assumes the longer duration.
    pub fn shorten(&self) -> Result<(), Error> {
        self.write()
    }

    fn write(&self) -> Result<(), Error> {
        let write = || {
            let path = datadir::promise_file(&self.dir);
            let new = path.with_extension("new");
            let file = self.disk.create(&new)?;
            file.write_at(0, format!("{}\n", self.own_ms).as_bytes())?;
            file.sync()?;
            self.disk.rename(&new, &path)?;
            self.disk.sync_dir(&self.dir)
        };
        Ok(write().map_err(wal::Error::from)?)
    }
}

fn read(disk: &dyn Disk, dir: &Path) -> disk::Result<Option<u64>> {
    let file = match disk.open(&datadir::promise_file(dir)) {
        Err(error) if error.is_not_found() => return Ok(None),
        opened => opened?,
    };
    let mut text = vec![0; usize::try_from(file.bytes()?).unwrap_or(0).min(BYTES_MAX)];
    file.read_at(0, &mut text)?;
    let number = str::from_utf8(&text).ok().and_then(|text| text.trim_end().parse().ok());
    Ok(Some(number.unwrap_or(LONGEST_MS).min(LONGEST_MS)))
}

/// Maximum number of bytes to read from the file, more than any number needs.
const BYTES_MAX: usize = 32;
/// The maximum election timeout, which is assumed if the file cannot be parsed.
const LONGEST_MS: u64 = 60_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    #[test]
    fn the_record_is_as_long_as_the_longest_promise_that_may_still_hold() {
        let memory = MemDisk::new();
        let dir = Path::new("/data");
        let disk: Arc<dyn Disk> = Arc::new(memory.clone());
        disk.create_dir(dir).unwrap();
        let open = |own_ms| {
            memory.crash();
            Promise::open(&disk, dir, own_ms, 300).unwrap()
        };
        assert_eq!((open(0).given_ms, open(290).given_ms), (300, 300), "no file yet");
        open(290).shorten().unwrap();
        assert_eq!((open(290).given_ms, open(1490).given_ms), (290, 290));
        let shorter = open(290);
        assert_eq!(
            (shorter.given_ms, shorter.shorten_after()),
            (1490, Some(Duration::from_millis(1490)))
        );
        assert_eq!(open(0).given_ms, 1490, "the run before may have been too short");
        open(290).shorten().unwrap();
        assert_eq!((open(290).given_ms, open(290).shorten_after()), (290, None));
        memory.tamper(&datadir::promise_file(dir), |bytes| bytes.fill(0xFF));
        assert_eq!(open(290).given_ms, LONGEST_MS);
    }
}
