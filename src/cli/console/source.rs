//! Opens user-specified input files.
//!
//! Files are opened read-only, and symbolic links are followed. A pipe can be used instead of a
//! file; if a command needs to seek, the pipe is first copied to an unnamed temporary file.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::Path;
use std::{thread, vec};

use tokio::sync::mpsc;

use super::failure::{Failure, Result};
use crate::proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_CEILING};
use crate::text_input;

/// Opens a file, pipe or device for reading. Fails for a directory.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    if file.metadata()?.is_dir() { Err(io::ErrorKind::IsADirectory.into()) } else { Ok(file) }
}

/// Reads a settings file, such as `client.toml`.
pub(crate) fn read_settings(path: &Path) -> io::Result<String> {
    text_input::read_settings(open(path)?)
}

/// Opens an input for random access. `-` means standard input.
pub(crate) fn open_seekable(path: &Path) -> Result<File> {
    let name = if is_stdin(path) { Path::new("/dev/stdin") } else { path };
    let read = || {
        let mut file = open(name)?;
        let file_type = file.metadata()?.file_type();
        if file_type.is_file() {
            return Ok(file);
        }
        if !file_type.is_fifo() {
            return Err(io::Error::other("not a regular file or a pipe"));
        }
        let mut copy = tempfile::tempfile()?;
        io::copy(&mut file, &mut copy)?;
        copy.rewind()?;
        Ok(copy)
    };
    read().map_err(Failure::io("read", path))
}

/// Rejects a compressed file, which would otherwise be reported as corrupt, with an error that
/// suggests the command to decompress it.
pub(crate) fn check_uncompressed(path: &Path, file: &File) -> Result {
    let mut header = [0; 4];
    if file.read_exact_at(&mut header, 0).is_err() {
        return Ok(());
    }
    let formats = [
        (&[0x1f, 0x8b][..], "gzip", "gunzip"),
        (&[0x28, 0xb5, 0x2f, 0xfd], "zstd", "unzstd"),
        (b"\xfd7zX", "xz", "unxz"),
        (b"BZh", "bzip2", "bunzip2"),
    ];
    let formats = formats.into_iter().find(|(magic, ..)| header.starts_with(magic));
    formats.map_or(Ok(()), |(_, name, command)| {
        let path = path.display();
        Err(Failure::usage(format!(
            "{path} is compressed with {name}: decompress it with `{command}`"
        )))
    })
}

/// Opens a file, or standard input at its current position if `path` is `-`.
pub(crate) fn open_or_stdin(path: &Path) -> io::Result<File> {
    if is_stdin(path) {
        io::stdin().as_fd().try_clone_to_owned().map(File::from)
    } else {
        open(path)
    }
}

/// Whether `path` is `-`, which means standard input.
pub(crate) fn is_stdin(path: &Path) -> bool {
    path == Path::new("-")
}

/// Reads lines of text on a dedicated thread, so that slow input does not stall the connections to
/// the cluster.
#[derive(Debug)]
pub(crate) struct Lines {
    batches: mpsc::Receiver<io::Result<Vec<Vec<u8>>>>,
    batch: vec::IntoIter<Vec<u8>>,
}

impl Lines {
    /// Spawns the thread that reads `source`.
    pub(crate) fn start(source: impl Read + Send + 'static) -> io::Result<Lines> {
        let (sender, batches) = mpsc::channel(BATCHES_MAX);
        thread::Builder::new().name("input".into()).spawn(move || {
            let mut source = BufReader::with_capacity(BUFFER_BYTES, text_input::decode(source));
            loop {
                let batch = read_batch(&mut source);
                let is_last = batch.as_ref().map_or(true, Vec::is_empty);
                if sender.blocking_send(batch).is_err() || is_last {
                    return;
                }
            }
        })?;
        Ok(Lines { batches, batch: Vec::new().into_iter() })
    }

    /// Returns the next line without its newline, or `None` at the end of the input. Fails with
    /// [`io::ErrorKind::InvalidData`] if the line exceeds [`LINE_BYTES_MAX`].
    pub(crate) async fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        if self.batch.len() == 0
            && let Some(batch) = self.batches.recv().await
        {
            self.batch = batch?.into_iter();
        }
        Ok(self.batch.next())
    }
}

/// Reads one line plus any complete lines already buffered. The batch is empty at end of input.
fn read_batch(source: &mut BufReader<impl Read>) -> io::Result<Vec<Vec<u8>>> {
    let mut batch = Vec::new();
    while batch.is_empty() || source.buffer().contains(&b'\n') {
        let mut line = Vec::new();
        source.take(LINE_BYTES_MAX + 1).read_until(b'\n', &mut line)?;
        match line.pop() {
            None => break,
            Some(b'\n') => drop(line.pop_if(|last| *last == b'\r')),
            Some(_) if line.len() as u64 == LINE_BYTES_MAX => {
                let error = format!("the line exceeds {LINE_BYTES_MAX} bytes");
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
            Some(last) => line.push(last),
        }
        batch.push(line);
    }
    Ok(batch)
}

/// Maximum line length: the largest key and value, with each byte escaped as six bytes of JSON.
const LINE_BYTES_MAX: u64 = 6 * (VALUE_BYTES_CEILING + KEY_BYTES_MAX) as u64 + 1024;
const BUFFER_BYTES: usize = 64 << 10;
/// Maximum batches of input lines queued by the reader thread; each is about one read buffer.
const BATCHES_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader that returns at most one chunk per call, followed by an optional error.
    struct Chunks(Vec<&'static [u8]>, Option<io::ErrorKind>);

    impl Read for Chunks {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            if self.0.is_empty() {
                return self.1.take().map_or(Ok(0), |kind| Err(kind.into()));
            }
            let bytes = self.0[0].read(buffer)?;
            self.0.retain(|chunk| !chunk.is_empty());
            Ok(bytes)
        }
    }

    async fn lines(parts: Chunks) -> (Vec<String>, Option<io::ErrorKind>) {
        let mut lines = Lines::start(parts).unwrap();
        let mut all = Vec::new();
        loop {
            match lines.next().await {
                Ok(Some(line)) => all.push(String::from_utf8(line).unwrap()),
                Ok(None) => return (all, None),
                Err(error) => return (all, Some(error.kind())),
            }
        }
    }

    #[tokio::test]
    async fn lines_are_reassembled_from_chunks() {
        let parts = Chunks(vec![b"a", b"b\n\nc\r\n", b"d", b"e"], None);
        assert_eq!(lines(parts).await, (["ab", "", "c", "de"].map(String::from).to_vec(), None));
        assert_eq!(lines(Chunks(vec![b"a\n"], None)).await, (vec!["a".into()], None));
        let broken = Chunks(vec![b"a\nb"], Some(io::ErrorKind::TimedOut));
        assert_eq!(lines(broken).await, (vec!["a".into()], Some(io::ErrorKind::TimedOut)));
    }

    #[test]
    fn a_compressed_file_is_detected() {
        let of = |bytes: &[u8]| {
            let mut file = tempfile::tempfile().unwrap();
            io::Write::write_all(&mut file, bytes).unwrap();
            check_uncompressed(Path::new("a.gz"), &file).map_err(|failure| failure.to_string())
        };
        let text = "a.gz is compressed with gzip: decompress it with `gunzip`".to_owned();
        assert_eq!(of(b"\x1f\x8b\x08\0\0"), Err(text));
        assert_eq!((of(b"\x1f"), of(b"plain text")), (Ok(()), Ok(())));
    }

    #[test]
    fn directories_and_devices_are_rejected_as_seekable_input() {
        let error = open_seekable(Path::new("/")).unwrap_err().to_string();
        assert!(error.starts_with("cannot read /: "), "{error}");
        let error = open_seekable(Path::new("/dev/zero")).unwrap_err().to_string();
        assert!(error.contains("not a regular file or a pipe"), "{error}");
    }
}
