//! A fast 64-bit hash based on folded multiplication (as in wyhash), used for the hash index,
//! skiplist heights, snapshot digests and the state hash.
//!
//! The output must be the same on every platform and in every release, because snapshots contain
//! hashes.
//!
//! The hash does not resist an attacker who knows the seed. Certificates keep out unauthenticated
//! clients, and files are also protected by CRCs.

/// Hashes `bytes`; different seeds give independent hashes.
#[inline]
pub(crate) fn hash64(seed: u64, bytes: &[u8]) -> u64 {
    let mut state = fold(seed ^ SECRET[0], SECRET[1]);
    let (pairs, rest) = bytes.as_chunks::<16>();
    for pair in pairs {
        let pair = u128::from_le_bytes(*pair);
        state = fold(pair as u64 ^ SECRET[1], (pair >> 64) as u64 ^ state);
    }
    let (low, high) = rest.split_at(rest.len().min(8));
    // Skip the copy if there is no remainder, the common case: even an empty copy has a cost.
    let [low, high] = if rest.is_empty() { [0, 0] } else { [read(low), read(high)] };
    state = fold(low ^ SECRET[2], high ^ state);
    fold(state ^ SECRET[0], bytes.len() as u64 ^ SECRET[1])
}

/// Mixes one integer into a running hash.
#[inline]
pub(crate) fn mix(state: u64, value: u64) -> u64 {
    // Adding the rotated state preserves it even if the product is zero.
    fold(state ^ SECRET[1], value ^ SECRET[2]).wrapping_add(state.rotate_left(23))
}

/// Reads up to 8 bytes as a zero-padded little-endian integer.
#[inline]
fn read(bytes: &[u8]) -> u64 {
    if let Ok(whole) = <[u8; 8]>::try_from(bytes) {
        return u64::from_le_bytes(whole);
    }
    let mut padded = [0; 8];
    padded[..bytes.len()].copy_from_slice(bytes);
    u64::from_le_bytes(padded)
}

#[inline]
fn fold(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);
    (product as u64) ^ ((product >> 64) as u64)
}

const SECRET: [u64; 3] = [0xa076_1d64_78bd_642f, 0xe703_7ed1_a0b4_28db, 0x8ebc_6af0_9c88_c6e3];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_depends_on_every_byte_the_length_and_the_seed() {
        let mut seen = std::collections::BTreeSet::new();
        let zeros = [0; 70];
        for len in 0..70 {
            assert!(seen.insert(hash64(1, &zeros[..len])), "length {len}");
            assert!(seen.insert(hash64(2, &zeros[..len])), "seed at {len}");
            let mut changed = zeros;
            changed[len] = 1;
            assert!(seen.insert(hash64(1, &changed)), "byte {len}");
        }
    }
}
