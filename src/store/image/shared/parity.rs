//! The parity trailer of a shared file, with which a node corrects bad sectors without its peers.
//!
//! Peers supply whole shards, so they cannot help if each of them has a bad sector in the same
//! shard. The trailer covers that case for 2.3% of the space of a second copy.
//!
//! The contents are divided into `n` blocks of 512 bytes, and block `i` belongs to group `i % g`.
//! One block per group can be corrected, and therefore any `g` consecutive blocks.
//!
//! | size | meaning |
//! |---|---|
//! | 4 × `n` | the CRC-32 of each block, little-endian, seeded with the first 4 bytes of the file's hash |
//! | 512 × `g` | the XOR of each group's blocks; the last block is zero-padded |
//!
//! Corrected contents are accepted only if they have the file's hash. The checksums also verify
//! the reads of single values, and their seed rejects the blocks of any other file.

/// Computes the trailer of contents that arrive in pieces.
pub(crate) struct Parity {
    hash: [u8; 32],
    checksums: Vec<u8>,
    groups: Vec<Block>,
    /// The start of the next block.
    partial: Vec<u8>,
}

type Block = [u8; BLOCK_BYTES];

impl Parity {
    /// Prepares for contents of this length and hash.
    pub(crate) fn new(bytes: usize, hash: [u8; 32]) -> Parity {
        let groups = vec![[0; BLOCK_BYTES]; group_count(bytes)];
        Parity { hash, checksums: Vec::new(), groups, partial: Vec::new() }
    }

    pub(super) fn of(contents: &[u8], hash: [u8; 32]) -> Parity {
        let mut parity = Parity::new(contents.len(), hash);
        parity.update(contents);
        parity
    }

    pub(crate) fn update(&mut self, mut bytes: &[u8]) {
        if !self.partial.is_empty() {
            let start;
            (start, bytes) = bytes.split_at(bytes.len().min(BLOCK_BYTES - self.partial.len()));
            self.partial.extend_from_slice(start);
            if self.partial.len() == BLOCK_BYTES {
                self.add_partial();
            }
        }
        let (blocks, rest) = bytes.as_chunks();
        blocks.iter().for_each(|block| self.add(block));
        self.partial.extend_from_slice(rest);
    }

    pub(crate) fn trailer(mut self) -> Vec<u8> {
        if !self.partial.is_empty() {
            self.add_partial();
        }
        [&self.checksums, self.groups.as_flattened()].concat()
    }

    fn add_partial(&mut self) {
        let mut block = [0; BLOCK_BYTES];
        block[..self.partial.len()].copy_from_slice(&self.partial);
        self.partial.clear();
        self.add(&block);
    }

    fn add(&mut self, block: &Block) {
        let group = self.checksums.len() / CRC_BYTES % self.groups.len();
        self.checksums.extend_from_slice(&checksum(block, &self.hash));
        let sums = self.groups[group].as_chunks_mut().0;
        for (sum, word) in sums.iter_mut().zip(block.as_chunks().0) {
            *sum = (u128::from_ne_bytes(*sum) ^ u128::from_ne_bytes(*word)).to_ne_bytes();
        }
    }
}

/// The checksum of a block in the file with this hash.
pub(super) fn checksum(block: &Block, &[a, b, c, d, ..]: &[u8; 32]) -> [u8; CRC_BYTES] {
    let mut hasher = crc32fast::Hasher::new_with_initial(u32::from_le_bytes([a, b, c, d]));
    hasher.update(block);
    hasher.finalize().to_le_bytes()
}

/// The length of the trailer that follows contents of this length.
pub(super) fn trailer_bytes(bytes: usize) -> usize {
    bytes.div_ceil(BLOCK_BYTES) * CRC_BYTES + group_count(bytes) * BLOCK_BYTES
}

/// Corrects each block that is the only corrupt one in its group.
pub(super) fn correct(contents: &mut [u8], trailer: &[u8], hash: [u8; 32]) {
    let groups = group_count(contents.len());
    let mut difference = Parity::of(contents, hash).trailer();
    difference.iter_mut().zip(trailer).for_each(|(found, stored)| *found ^= stored);
    let (checksums, errors) = difference.split_at(difference.len() - groups * BLOCK_BYTES);
    let blocks = contents.chunks_mut(BLOCK_BYTES).zip(errors.chunks(BLOCK_BYTES).cycle());
    for ((block, error), checksum) in blocks.zip(checksums.chunks(CRC_BYTES)) {
        if checksum != [0; CRC_BYTES] {
            block.iter_mut().zip(error).for_each(|(byte, error)| *byte ^= error);
        }
    }
}

/// One group per 64 blocks. From 16 KiB, there are enough groups for a sector of 4 KiB.
fn group_count(bytes: usize) -> usize {
    let blocks = bytes.div_ceil(BLOCK_BYTES);
    blocks.div_ceil(64).max(blocks.div_ceil(4).min(8))
}

pub(super) const BLOCK_BYTES: usize = 512;
pub(super) const CRC_BYTES: usize = 4;
