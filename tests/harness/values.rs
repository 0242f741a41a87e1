//! Values whose size in the store is predictable although nodes compress by default.
//!
//! A test that fills a disk, memory, a WAL or a link needs a new value for each write: a dictionary
//! shrinks even random bytes once they are repeated.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Random bytes that differ with each call.
pub fn incompressible(bytes: usize) -> Vec<u8> {
    static NEXT_SEED: AtomicUsize = AtomicUsize::new(usize::MAX);
    seeded(NEXT_SEED.fetch_sub(1, Ordering::Relaxed), bytes)
}

/// Random bytes that depend only on `seed`, for values that a test reads back.
pub fn seeded(seed: usize, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut value);
    value
}

/// Like [`incompressible`], for a string without escapes. `bytes` must be a multiple of 4.
pub fn incompressible_text(bytes: usize) -> &'static str {
    // Generating text is slow without optimization, so values are slices of one text that is much
    // longer than a dictionary. ASCII alone would be compressed to less than 7 bits per byte.
    static TEXT: LazyLock<String> = LazyLock::new(|| {
        let ascii = |byte: u8| if b'(' + byte % 87 == b'\\' { b'!' } else { b'(' + byte % 87 };
        let mut text = incompressible(8 << 20);
        for it in text.as_chunks_mut().0 {
            let [a, b, lead, continuation] = *it;
            *it = [ascii(a), ascii(b), 0xc4 + lead % 28, 0x80 + continuation % 64];
        }
        String::from_utf8(text).unwrap()
    });
    static USED: AtomicUsize = AtomicUsize::new(0);
    assert!(bytes.is_multiple_of(4));
    let start = USED.fetch_add(bytes + (100 << 10), Ordering::Relaxed) % (TEXT.len() - bytes);
    &TEXT[start..start + bytes]
}

/// ASCII text that compresses to about 200 bytes, which is still long enough to be evicted.
pub fn compressible(seed: usize, bytes: usize) -> String {
    let hash = |part: usize| blake3::hash(format!("{seed} {part}").as_bytes()).to_hex();
    let line = format!("uid={} owner={} image={} config={} ", hash(0), hash(1), hash(2), hash(3));
    let mut text = line.repeat(bytes.div_ceil(line.len()));
    text.truncate(bytes);
    text
}
