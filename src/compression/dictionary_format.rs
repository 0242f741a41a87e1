//! Puts selected content into zstd's dictionary format (RFC 8878, section 5).

use zstd::zstd_safe::get_dict_id_from_dict;
use zstd::zstd_safe::zstd_sys::{ZDICT_finalizeDictionary, ZDICT_params_t};

use super::encoder::ZSTD_LEVEL;
use crate::proto::compression::DICTIONARY_BYTES_MAX;

/// Adds a header to `content`. The concatenated `samples` contribute only symbol frequencies.
pub(super) fn finalize(content: &[u8], samples: &[u8], lengths: &[usize]) -> Option<Vec<u8>> {
    assert_eq!(lengths.iter().sum::<usize>(), samples.len(), "the lengths match the samples");
    let count = lengths.len().try_into().ok()?;
    let mut dictionary = vec![0_u8; DICTIONARY_BYTES_MAX];
    // SAFETY: each pointer is passed with the length of its slice, except the sample pointer, from
    // which zstd reads the sum of `lengths`. zstd keeps no pointer.
    let len = unsafe {
        ZDICT_finalizeDictionary(
            dictionary.as_mut_ptr().cast(),
            dictionary.len(),
            content.as_ptr().cast(),
            content.len(),
            samples.as_ptr().cast(),
            lengths.as_ptr(),
            count,
            ZDICT_params_t { compressionLevel: ZSTD_LEVEL, notificationLevel: 0, dictID: ID },
        )
    };
    // An error code is larger than any length.
    dictionary.get(..len).map(<[u8]>::to_vec)
}

/// Whether a dictionary may contain whole values, as dictionaries from earlier releases do.
pub(super) fn may_contain_secrets(dictionary: &[u8]) -> bool {
    !dictionary.is_empty() && get_dict_id_from_dict(dictionary).is_none_or(|id| id.get() != ID)
}

/// The most content that fits next to the header.
pub(super) const CONTENT_BYTES_MAX: usize = DICTIONARY_BYTES_MAX - 256;
/// Marks the dictionaries that hold only shared content. zstd's trainers assign IDs from 32,768.
const ID: u32 = 1;
