//! The digest that identifies a snapshot file, computed incrementally over its contents.
//!
//! It is not cryptographic and does not resist deliberate collisions.

use crate::store::keys::hash::{hash64, mix};

/// A running digest made of two independently seeded 64-bit hashes.
#[derive(Default)]
pub(crate) struct Digest([u64; 2]);

impl Digest {
    pub(crate) fn hash(bytes: &[u8]) -> [u64; 2] {
        DIGEST_SEEDS.map(|seed| hash64(seed, bytes))
    }

    pub(crate) fn add_hash(&mut self, hash: [u64; 2]) {
        for (state, hash) in self.0.iter_mut().zip(hash) {
            *state = mix(*state, hash);
        }
    }

    pub(crate) fn add(&mut self, bytes: &[u8]) {
        self.add_hash(Digest::hash(bytes));
    }

    pub(crate) fn bytes(&self) -> [u8; DIGEST_BYTES] {
        let [a, b] = self.0.map(u128::from);
        (a | b << 64).to_le_bytes()
    }
}

pub(crate) const DIGEST_BYTES: usize = 16;
const DIGEST_SEEDS: [u64; 2] = [0x5155_4943_534e_4150, 0xc2b2_ae3d_27d4_eb4f];
