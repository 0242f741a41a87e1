//! A block-aligned write buffer, as direct I/O requires.

use std::hint::black_box;
use std::sync::LazyLock;

use super::BLOCK_BYTES;

/// A buffer of bytes to be written at a block boundary of a file. The last, partial block is
/// retained, because it is rewritten together with the next bytes.
#[derive(Debug, Default)]
pub struct AlignedBuffer {
    memory: Vec<u8>,
    /// The offset of the first block-aligned address in `memory`.
    skip: usize,
    len: usize,
}

impl AlignedBuffer {
    pub fn extend(&mut self, bytes: &[u8]) {
        let end = self.len + bytes.len();
        if self.skip + end.next_multiple_of(BLOCK_BYTES) > self.memory.len() {
            self.reallocate((2 * end).next_multiple_of(BLOCK_BYTES));
        }
        self.memory[self.skip + self.len..self.skip + end].copy_from_slice(bytes);
        self.len = end;
    }

    /// The buffered bytes, zero-padded to a multiple of the block size.
    pub fn padded(&mut self) -> &[u8] {
        let end = self.len.next_multiple_of(BLOCK_BYTES);
        self.memory[self.skip + self.len..self.skip + end].fill(0);
        &self.memory[self.skip..self.skip + end]
    }

    /// Drops all but the partial last block, and shrinks the buffer to about `capacity_max`.
    pub fn keep_last(&mut self, capacity_max: usize) {
        let full = self.len / BLOCK_BYTES * BLOCK_BYTES;
        self.memory.copy_within(self.skip + full..self.skip + self.len, self.skip);
        self.len -= full;
        if self.memory.len() > capacity_max + 2 * BLOCK_BYTES {
            self.reallocate(capacity_max.next_multiple_of(BLOCK_BYTES));
        }
    }

    /// Reallocates the buffer with a capacity of `bytes`, and realigns its content.
    fn reallocate(&mut self, bytes: usize) {
        let mut memory = vec![0; bytes + BLOCK_BYTES];
        let skip = memory.as_ptr().align_offset(BLOCK_BYTES);
        memory[skip..skip + self.len].copy_from_slice(&self.memory[self.skip..][..self.len]);
        (self.memory, self.skip) = (memory, skip);
    }
}

/// Up to [`ZEROS_BYTES_MAX`] zeros at a block-aligned address. The buffer is shared, because
/// faulting in a new one costs more than writing it.
pub(super) fn aligned_zeros(bytes: usize) -> &'static [u8] {
    static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let zeros = vec![0; ZEROS_BYTES_MAX + BLOCK_BYTES];
        // Reading faults the pages in, so that no direct write has to.
        black_box(black_box(&zeros).iter().step_by(BLOCK_BYTES / 2).chain(zeros.last()).max());
        zeros
    });
    &ZEROS[ZEROS.as_ptr().align_offset(BLOCK_BYTES)..][..bytes]
}

pub(super) const ZEROS_BYTES_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_block_aligned_and_the_partial_block_is_retained() {
        let mut blocks = AlignedBuffer::default();
        let mut file = Vec::new();
        let mut at = 0;
        let mut wanted = Vec::new();
        for length in [1, 0, 63, 4032, 1, 4096, 70_000, 5, 200_000, 4091] {
            let bytes: Vec<u8> = (0..length).map(|i| (i % 251) as u8 + 1).collect();
            wanted.extend_from_slice(&bytes);
            blocks.extend(&bytes);
            let padded = blocks.padded();
            assert!(padded.as_ptr().align_offset(BLOCK_BYTES) == 0);
            assert!(padded.len().is_multiple_of(BLOCK_BYTES));
            file.truncate(at);
            file.extend_from_slice(padded);
            assert_eq!(file[..wanted.len()], wanted);
            assert!(file[wanted.len()..].iter().all(|&byte| byte == 0));
            blocks.keep_last(8192);
            at = wanted.len() / BLOCK_BYTES * BLOCK_BYTES;
            assert!(blocks.memory.len() <= 8192 + 3 * BLOCK_BYTES);
        }
    }
}
