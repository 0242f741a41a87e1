//! Keeps the most recent log lines in memory.
//!
//! At most [`LINES_MAX`] lines and [`BYTES_MAX`] bytes are kept. The oldest lines are dropped.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;

use crate::lock::Mutex;

/// A bounded buffer of recent log lines, shared between clones.
#[derive(Clone, Default)]
pub(super) struct RecentLines(Arc<Mutex<Buffer>>);

#[derive(Default)]
struct Buffer {
    lines: VecDeque<Box<[u8]>>,
    bytes: usize,
}

impl RecentLines {
    /// All lines, oldest first.
    pub(super) fn text(&self) -> Vec<u8> {
        let buffer = self.0.lock();
        let mut text = Vec::with_capacity(buffer.bytes);
        buffer.lines.iter().for_each(|line| text.extend_from_slice(line));
        text
    }
}

/// Each `write` call must pass one complete line.
impl Write for RecentLines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut buffer = self.0.lock();
        buffer.bytes += line.len();
        buffer.lines.push_back(line.into());
        while buffer.lines.len() > LINES_MAX || buffer.bytes > BYTES_MAX {
            let Some(oldest) = buffer.lines.pop_front() else { break };
            buffer.bytes -= oldest.len();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

const LINES_MAX: usize = 10_000;
/// Maximum total size of the buffered log lines. A typical line is about 100 bytes long.
const BYTES_MAX: usize = 2 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_lines_go_first() {
        let recent = RecentLines::default();
        for number in 0..LINES_MAX + 3 {
            recent.clone().write_all(format!("{number}\n").as_bytes()).unwrap();
        }
        let text = String::from_utf8(recent.text()).unwrap();
        assert_eq!((text.lines().next(), text.lines().count()), (Some("3"), LINES_MAX));
        let long = vec![b'x'; BYTES_MAX / 2];
        (0..3).for_each(|_| recent.clone().write_all(&long).unwrap());
        assert_eq!(recent.text().len(), BYTES_MAX);
        recent.clone().write_all(&[b'y'; BYTES_MAX + 1]).unwrap();
        assert_eq!((recent.text().len(), recent.0.lock().bytes), (0, 0));
    }
}
