//! Passes a snapshot stream from an async task to the blocking thread that uploads it.

use std::io::{self, Read};

use bytes::{Buf, Bytes};
use tokio::sync::mpsc;

/// Reads the chunks that a task sends. The stream ends at an empty chunk or a dropped sender.
pub struct ChunkReader {
    receiver: mpsc::Receiver<Bytes>,
    chunk: Bytes,
}

impl ChunkReader {
    pub fn new() -> (mpsc::Sender<Bytes>, ChunkReader) {
        let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS);
        (sender, ChunkReader { receiver, chunk: Bytes::new() })
    }
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.is_empty() {
            self.chunk = self.receiver.blocking_recv().unwrap_or_default();
        }
        let bytes = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..bytes]);
        Ok(bytes)
    }
}

const QUEUED_CHUNKS: usize = 4;
