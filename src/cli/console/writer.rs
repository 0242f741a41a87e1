//! Writes output on a dedicated thread, because the destination can block: a paused pager, a full
//! pipe or a slow disk.
//!
//! A slow destination applies backpressure to the writing task without stalling the connections to
//! the cluster. At most [`CHUNKS_MAX`] chunks of [`CHUNK_BYTES`] are queued.

use std::io::{self, Write};
use std::thread;

use tokio::sync::{mpsc, oneshot};

use super::failure::{Failure, Result};
use crate::client::{Row, ScanStream};

/// The async handle that buffers bytes and sends them to the output thread.
#[derive(Debug)]
pub(crate) struct Writer {
    buffer: Vec<u8>,
    /// How many of the last bytes stay in `buffer` until [`Writer::finish`].
    withheld_bytes: usize,
    chunks: mpsc::Sender<Vec<u8>>,
    ended: oneshot::Receiver<io::Result<()>>,
}

impl Writer {
    /// Spawns the output thread, which calls `open` itself because opening a FIFO blocks until it
    /// has a reader.
    pub(crate) fn start<W: Write>(
        open: impl FnOnce() -> io::Result<W> + Send + 'static,
    ) -> io::Result<Writer> {
        let (chunks, mut waiting) = mpsc::channel::<Vec<u8>>(CHUNKS_MAX);
        let (end, ended) = oneshot::channel();
        thread::Builder::new().name("output".into()).spawn(move || {
            let write = || {
                let mut dest = open()?;
                while let Some(chunk) = waiting.blocking_recv() {
                    dest.write_all(&chunk)?;
                }
                dest.flush()
            };
            // Sending the result fails only if the `Writer` was dropped, so nobody needs it.
            let _ = end.send(write());
        })?;
        Ok(Writer { buffer: Vec::with_capacity(CHUNK_BYTES), withheld_bytes: 0, chunks, ended })
    }

    /// Leaves the last JSON line unclosed until the output is finished, so that the output of a
    /// command that fails or is killed never looks complete.
    pub(crate) fn unclosed_until_finished(self) -> Writer {
        Writer { withheld_bytes: "}\n".len(), ..self }
    }

    /// Buffers `bytes`, waiting if the queue is full. An error may stem from an earlier write.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() < CHUNK_BYTES {
            return Ok(());
        }
        self.send().await
    }

    /// Sends the buffered bytes to the output thread, without waiting for them to be written.
    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() { Ok(()) } else { self.send().await }
    }

    /// Waits until the output thread stops, for example on a broken pipe. Cancel safe.
    pub(crate) async fn closed(&mut self) -> io::Result<()> {
        outcome(&mut self.ended).await
    }

    /// Flushes the buffer and waits until everything has been written.
    pub(crate) async fn finish(self) -> io::Result<()> {
        Writer { withheld_bytes: 0, ..self }.close().await
    }

    async fn close(mut self) -> io::Result<()> {
        self.flush().await?;
        let Writer { chunks, mut ended, .. } = self;
        drop(chunks);
        outcome(&mut ended).await
    }

    async fn send(&mut self) -> io::Result<()> {
        let mut chunk = std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES));
        self.buffer.extend(chunk.drain(chunk.len().saturating_sub(self.withheld_bytes)..));
        if self.chunks.send(chunk).await.is_ok() {
            return Ok(());
        }
        outcome(&mut self.ended).await?;
        Err(io::Error::other("the output was closed before all data was written"))
    }
}

async fn outcome(ended: &mut oneshot::Receiver<io::Result<()>>) -> io::Result<()> {
    ended.await.unwrap_or_else(|_| Err(io::Error::other("the output thread failed")))
}

/// Writes all rows of a scan, each formatted by `line`. If the scan fails, the rows received so far
/// are still written.
pub(crate) async fn write_rows(
    stream: &mut ScanStream,
    mut writer: Writer,
    mut line: impl FnMut(&mut Vec<u8>, &Row),
) -> Result {
    let mut bytes = Vec::new();
    let mut rows = 0;
    loop {
        match stream.next().await {
            Ok(Some(row)) => {
                bytes.clear();
                line(&mut bytes, &row);
                writer.write(&bytes).await?;
                rows += 1;
            }
            Ok(None) => return Ok(writer.finish().await?),
            Err(error) => {
                writer.close().await?;
                return Err(Failure::Rows { rows, error });
            }
        }
    }
}

/// Buffer size at which a chunk is sent to the output thread.
const CHUNK_BYTES: usize = 32 << 10;
/// Maximum number of chunks queued for the output thread.
const CHUNKS_MAX: usize = 4;
