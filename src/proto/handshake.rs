//! Protocol version negotiation.
//!
//! A connection starts with a hello message: [`Hello`] or [`super::peer::PeerHello`]. Even peers
//! without a common version must be able to parse it, so these parts never change:
//!
//! - The header of a hello frame, and the numbers of both frame kinds.
//! - The body starts with [`Versions`] and ends with a [`TailWith`]. The fields between them are
//!   fixed, and new fields go into the tail.
//! - A receiver without a common version closes the connection with
//!   [`super::closing::Closing::VersionMismatch`]. The close reason starts with the receiver's
//!   [`Versions`], and any bytes after them are ignored.

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Malformed, encode};

/// The protocol versions that this build supports.
///
/// `QUICRAFT_PROTOCOL=1-2 cargo build` produces a build that advertises other versions, for
/// mixed-version cluster tests.
pub const VERSIONS: Versions = match option_env!("QUICRAFT_PROTOCOL") {
    None => Versions { min: 1, max: 1 },
    Some(range) => match range.as_bytes() {
        [min @ b'1'..=b'9', b'-', max @ b'1'..=b'9'] if *min <= *max => {
            Versions { min: (*min - b'0') as u16, max: (*max - b'0') as u16 }
        }
        _ => panic!("QUICRAFT_PROTOCOL must be MIN-MAX with one digit each, such as 1-2"),
    },
};

/// An inclusive range of protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// The lowest supported version.
    pub min: u16,
    /// The highest supported version.
    pub max: u16,
}

impl Versions {
    /// Decodes the versions at the start of a hello message, or of the close reason after a version
    /// mismatch.
    ///
    /// # Errors
    /// [`Malformed`] if the bytes do not start with a version range.
    pub fn at_start_of(bytes: &[u8]) -> Result<Versions, Malformed> {
        let (versions, _) = postcard::take_from_bytes(bytes).map_err(|_| Malformed("greeting"))?;
        Ok(versions)
    }

    /// The highest version that both ranges contain.
    pub fn common(self, other: Versions) -> Option<u16> {
        let min = self.min.max(other.min);
        let max = self.max.min(other.max);
        (min <= max).then_some(max)
    }

    /// Encodes the versions as the close reason for a version mismatch.
    pub fn to_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode(&self, &mut bytes);
        bytes
    }

    /// Describes a mismatch between `they` (these versions) and `we`, and which side to upgrade.
    pub fn disagreement(self, they: &str, we: &str) -> String {
        let older = if self.max < VERSIONS.max { they } else { we };
        format!("{they} speaks protocol versions {self}, {we} speaks {VERSIONS}: upgrade {older}")
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.min, self.max)
    }
}

/// A client's hello message. Its format never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The protocol versions that the client supports.
    pub versions: Versions,
    /// Fields that later versions add.
    pub tail: TailWith<()>,
}

impl Hello {
    /// The hello message of this build.
    pub const OWN: Hello = Hello { versions: VERSIONS, tail: TailWith(()) };
}

/// The extensible end of a hello message: a length-prefixed byte string. The default content is
/// encoded as zero bytes. Later versions append fields after the content, and older versions skip
/// them.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct TailWith<T>(pub T);

impl<T: fmt::Debug + Default + PartialEq> fmt::Debug for TailWith<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == T::default() { f.write_str("Tail") } else { self.0.fmt(f) }
    }
}

impl<T: Serialize + Default + PartialEq> Serialize for TailWith<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut bytes = Vec::new();
        if self.0 != T::default() {
            encode(&self.0, &mut bytes);
        }
        serializer.serialize_bytes(&bytes)
    }
}

impl<'de, T: DeserializeOwned + Default> Deserialize<'de> for TailWith<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<TailWith<T>, D::Error> {
        let bytes = <&[u8]>::deserialize(deserializer)?;
        let content = postcard::take_from_bytes(bytes).map(|(content, _)| content);
        Ok(TailWith(content.unwrap_or_default()))
    }
}
