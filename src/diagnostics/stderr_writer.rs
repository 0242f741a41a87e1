//! Writes log lines to standard error without blocking the caller.
//!
//! A dedicated thread does the writing. If a full pipe or a hung disk blocks it, up to
//! [`LINES_MAX`] lines are queued, and further lines are dropped and counted.
//! [`StderrWriter::finish`] waits briefly for the queue to drain.

use std::io::{self, Write};
use std::sync::Arc;

use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};

use crate::lock::Mutex;
use crate::metrics::LOG_LINES_LOST;

/// A non-blocking log writer. Clones share the same writer thread.
#[derive(Clone)]
pub(super) struct StderrWriter {
    lines: NonBlocking,
    lost: ErrorCounter,
    /// Stops the writer thread when dropped.
    thread: Arc<Mutex<Option<WorkerGuard>>>,
}

impl StderrWriter {
    pub(super) fn new(target: impl Write + Send + 'static) -> StderrWriter {
        let builder = NonBlockingBuilder::default().lossy(true).thread_name("log lines");
        let (lines, thread) = builder.buffered_lines_limit(LINES_MAX).finish(target);
        StderrWriter {
            lost: lines.error_counter(),
            lines,
            thread: Arc::new(Mutex::new(Some(thread))),
        }
    }

    /// Waits at most 1 second for the queued lines to be written. Later lines are lost.
    pub(super) fn finish(&self) {
        // Dropping the guard flushes the queue and stops the writer thread.
        drop(self.thread.lock().take());
    }
}

/// Each `write` call must pass one complete line.
impl Write for StderrWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let written = self.lines.write(line);
        // Only increase the gauge: another thread may already have stored a higher count.
        LOG_LINES_LOST.raise(self.lost.dropped_lines() as u64);
        written
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Maximum number of queued log lines: enough for a burst, in less than 1 MiB.
const LINES_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn a_full_pipe_drops_lines_without_blocking() {
        let (mut reader, writer) = io::pipe().unwrap();
        let mut stderr = StderrWriter::new(writer);
        let line = [&[b'x'; 99][..], b"\n"].concat();
        // Write more than the pipe and the queue can hold.
        let written = LINES_MAX + (4 << 20) / line.len();
        (0..written).for_each(|_| stderr.write_all(&line).unwrap());
        let lost = stderr.lost.dropped_lines();
        assert!(lost > 0);
        let read = std::thread::spawn(move || {
            let mut text = Vec::new();
            reader.read_to_end(&mut text).map(|bytes| bytes / 100)
        });
        stderr.finish();
        drop(stderr);
        assert_eq!(read.join().unwrap().unwrap(), written - lost, "the other lines arrive");
    }
}
