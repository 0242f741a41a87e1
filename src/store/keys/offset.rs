//! Arena offsets.

/// An offset into an arena, in units of 8 bytes. Zero is the null offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Offset(pub(crate) u32);

impl Offset {
    /// The null offset, which refers to no record.
    pub(crate) const NULL: Offset = Offset(0);

    pub(crate) fn is_null(self) -> bool {
        self == Offset::NULL
    }

    pub(crate) fn bytes(self) -> usize {
        self.0 as usize * UNIT_BYTES
    }
}

/// Packs two `u32`s into a `u64`, so that they appear in memory in the given order.
#[inline]
pub(crate) fn word_of(pair: [u32; 2]) -> u64 {
    let [low, high] = if cfg!(target_endian = "little") { pair } else { [pair[1], pair[0]] };
    u64::from(high) << 32 | u64::from(low)
}

/// The size of an arena unit, which is the granularity of offsets.
pub(crate) const UNIT_BYTES: usize = 8;
