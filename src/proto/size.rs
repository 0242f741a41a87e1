//! The two units in which the size of values is measured, as types that cannot be mixed.

use std::ops::{Add, AddAssign};

use serde::{Deserialize, Serialize};

macro_rules! unit {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
        #[derive(Serialize, Deserialize)]
        pub struct $name(pub u64);

        impl $name {
            /// No limit.
            pub const MAX: $name = $name(u64::MAX);

            /// The difference, or 0 if `other` is larger.
            #[must_use]
            pub fn saturating_sub(self, other: $name) -> $name {
                $name(self.0.saturating_sub(other.0))
            }
        }

        /// Saturates, so that [`Self::MAX`] remains unlimited.
        impl Add for $name {
            type Output = $name;

            fn add(self, other: $name) -> $name {
                $name(self.0.saturating_add(other.0))
            }
        }

        impl AddAssign for $name {
            fn add_assign(&mut self, other: $name) {
                *self = *self + other;
            }
        }
    };
}

unit! {
    /// A size as clients see it, without compression. `value_max` and etcd's quota limit it.
    PlainBytes
}

unit! {
    /// A size in the store, after compression. `store_max` limits it.
    StoredBytes
}

impl PlainBytes {
    /// The stored size of this data if the store saves `saved_bytes` of it.
    pub fn stored(self, saved_bytes: u64) -> StoredBytes {
        StoredBytes(self.0.saturating_sub(saved_bytes))
    }
}

impl StoredBytes {
    /// The plain size of this data if the store has saved `saved_bytes` of it.
    pub fn plain(self, saved_bytes: u64) -> PlainBytes {
        PlainBytes(self.0.saturating_add(saved_bytes))
    }
}

/// The size of the same data in both units, which converts the size of similar data.
#[derive(Clone, Copy, Debug)]
pub struct CompressionRatio {
    plain: PlainBytes,
    stored: StoredBytes,
}

impl CompressionRatio {
    /// The ratio of data that would be `saved_bytes` larger without compression.
    pub fn of(stored: StoredBytes, saved_bytes: u64) -> CompressionRatio {
        CompressionRatio { plain: stored.plain(saved_bytes), stored }
    }

    /// Estimates a plain size.
    pub fn plain(self, size: StoredBytes) -> PlainBytes {
        PlainBytes(scale(size.0, self.plain.0, self.stored.0))
    }

    /// Estimates a stored size.
    pub fn stored(self, size: PlainBytes) -> StoredBytes {
        StoredBytes(scale(size.0, self.stored.0, self.plain.0))
    }
}

fn scale(bytes: u64, to: u64, from: u64) -> u64 {
    let scaled = u128::from(bytes) * u128::from(to.max(1)) / u128::from(from.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX)
}
