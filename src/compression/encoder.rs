//! Compresses single values with one dictionary.

use std::cell::RefCell;
use std::ops::RangeInclusive;

use zstd::zstd_safe::{CCtx, CDict, compress_bound};

use crate::proto::compression::PLAIN_BYTES_MAX;

/// A dictionary that is prepared for compression.
pub(super) struct Encoder(CDict<'static>);

impl Encoder {
    /// Returns `None` if zstd does not accept the dictionary.
    pub(super) fn new(dictionary: &[u8]) -> Option<Encoder> {
        CDict::try_create(dictionary, ZSTD_LEVEL).map(Encoder)
    }

    /// The value as a zstd frame, if that saves at least 1/8.
    pub(super) fn compress(&self, value: &[u8]) -> Option<Vec<u8>> {
        thread_local!(static CONTEXT: RefCell<CCtx<'static>> = RefCell::default());
        let mut frame = Vec::with_capacity(compress_bound(value.len()));
        CONTEXT.with_borrow_mut(|it| it.compress_using_cdict(&mut frame, value, &self.0)).ok()?;
        (frame.len() <= value.len() / 8 * 7).then_some(frame)
    }
}

/// The lengths of the values that are compressed. A shorter value does not repay the CPU time.
pub(super) const VALUE_LENGTHS: RangeInclusive<usize> = 512..=PLAIN_BYTES_MAX;
pub(super) const ZSTD_LEVEL: i32 = 3;
