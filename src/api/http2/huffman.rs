//! Decodes the Huffman code of HPACK (RFC 7541, appendix B).
//!
//! The code is canonical: codewords are ordered by length and then by symbol, so the lengths alone
//! determine all codewords.

use std::sync::LazyLock;

/// The codeword length of each byte value, and of the EOS symbol.
#[rustfmt::skip]
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28,
    28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5,
    5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6,
    6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22,
    23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22,
    21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20,
    22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19,
    21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22,
    22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26, 30,
];

/// The codewords of one length.
#[derive(Clone, Copy, Default)]
struct Codewords {
    /// The first codeword of this length.
    first: u32,
    /// The exclusive upper bound of these codewords, left-aligned to `LENGTH_MAX` bits.
    end: u64,
    /// The index in [`Code::bytes`] of the first codeword's symbol.
    index: u32,
}

struct Code {
    words: [Codewords; LENGTH_MAX + 1],
    /// All symbols, in codeword order.
    bytes: Vec<u16>,
}

static CODE: LazyLock<Code> = LazyLock::new(|| {
    let mut bytes: Vec<u16> = (0..=EOS).collect();
    bytes.sort_by_key(|&byte| LENGTHS[usize::from(byte)]);
    let mut words = [Codewords::default(); LENGTH_MAX + 1];
    let mut first = 0;
    let mut index = 0;
    for (length, of_length) in words.iter_mut().enumerate() {
        let count = LENGTHS.iter().filter(|&&it| usize::from(it) == length).count() as u32;
        let end = u64::from(first + count) << (LENGTH_MAX - length);
        *of_length = Codewords { first, end, index };
        (first, index) = ((first + count) << 1, index + count);
    }
    Code { words, bytes }
});

/// Decodes a Huffman-coded string; `None` if the encoding is invalid.
pub(super) fn decode(bits: &[u8]) -> Option<Vec<u8>> {
    let code = &*CODE;
    let mut text = Vec::with_capacity(bits.len() * 8 / 5);
    let mut rest = bits.iter();
    // The bit buffer, and the number of bits in it.
    let mut next = 0_u64;
    let mut count = 0_usize;
    loop {
        while count < LENGTH_MAX
            && let Some(byte) = rest.next()
        {
            (next, count) = ((next << 8) | u64::from(*byte), count + 8);
        }
        // Look ahead by the longest codeword length, padding with ones at the end of the input.
        let missing = LENGTH_MAX.saturating_sub(count);
        let ahead = (((next + 1) << missing) - 1) >> (count + missing - LENGTH_MAX);
        let ahead = ahead & ((1 << LENGTH_MAX) - 1);
        let length = code.words.iter().position(|words| ahead < words.end)?;
        if length > count {
            // The last byte must be padded with ones.
            let padding = (1 << count) - 1;
            return (count < 8 && next & padding == padding).then_some(text);
        }
        let Codewords { first, index, .. } = code.words[length];
        let word = (ahead >> (LENGTH_MAX - length)) as u32;
        text.push(u8::try_from(code.bytes[(index + word - first) as usize]).ok()?);
        count -= length;
        next &= (1 << count) - 1;
    }
}

/// The end-of-string symbol, which is invalid inside a string.
const EOS: u16 = 256;
const LENGTH_MAX: usize = 30;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rfc_examples_are_decoded() {
        let text = |bits: &[u8]| decode(bits).map(|text| String::from_utf8(text).unwrap());
        let host = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(text(&host).as_deref(), Some("www.example.com"));
        assert_eq!(text(&[0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf]).as_deref(), Some("no-cache"));
        assert_eq!(text(&[]).as_deref(), Some(""));
    }

    #[test]
    fn padding_is_less_than_a_byte_of_ones() {
        // The codeword for `a` has five bits.
        assert_eq!(decode(&[0b0001_1111]), Some(b"a".to_vec()));
        assert_eq!(decode(&[0b0001_1110]), None);
        assert_eq!(decode(&[0b0001_1111, 0xff]), None);
        assert_eq!(decode(&[0xff; 4]), None, "the EOS symbol");
    }
}
