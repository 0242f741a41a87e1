//! What members that were restored independently exchange to agree on their first revision.

use super::command::Revision;
use super::revision_clock;

/// The origin of a cluster whose first revision is the time at which one of its members was
/// restored; see [`crate::raft::Bootstrap::origin`].
///
/// | Bytes | Content |
/// |--:|---|
/// | 8 | The first revision, little-endian |
/// | 6 | The start of the restored state's digest; its first bit is inverted if the revision is short |
/// | 2 | `RS` |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoreOrigin([u8; 16]);

impl RestoreOrigin {
    /// The origin of a cluster that continues the state with this digest at `revision`.
    pub fn new(digest: [u8; 16], revision: Revision) -> RestoreOrigin {
        let mut bytes = u128::from(revision.0).to_le_bytes();
        bytes[8..14].copy_from_slice(&digest[..6]);
        // A build with only long revisions would compute another log index for this origin.
        bytes[8] ^= u8::from(revision_clock::time_us(revision).is_some());
        bytes[14..].copy_from_slice(TAG);
        RestoreOrigin(bytes)
    }

    /// Decodes an origin, unless it is of another kind.
    pub fn from_bytes(origin: [u8; 16]) -> Option<RestoreOrigin> {
        origin.ends_with(TAG).then_some(RestoreOrigin(origin))
    }

    /// Encodes the origin.
    pub fn to_bytes(self) -> [u8; 16] {
        self.0
    }

    /// The cluster's first revision.
    pub fn revision(self) -> Revision {
        Revision(u128::from_le_bytes(self.0) as u64)
    }

    /// The time of the restore, in Unix microseconds.
    pub fn restored_us(self) -> u64 {
        revision_clock::time_us(self.revision()).unwrap_or(self.revision().0)
    }

    /// Whether `other` continues the same state at another revision.
    pub fn is_alternative(self, other: RestoreOrigin) -> bool {
        self != other && self.0[8..] == other.0[8..]
    }
}

/// Asks a restored member to adopt the sender's origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OriginOffer {
    /// The sender's origin.
    pub origin: RestoreOrigin,
    /// The time of the sender's restore or of its cluster's formation in Unix microseconds, or
    /// [`OriginOffer::COMMITTED`].
    pub rank: u64,
}

impl OriginOffer {
    /// The rank of a cluster that has committed an entry.
    pub const COMMITTED: u64 = u64::MAX;

    /// Encodes the offer as a close reason, which appears in logs.
    pub fn encode(self) -> String {
        format!("{PREFIX}{:x}/{:x}", u128::from_le_bytes(self.origin.0), self.rank)
    }

    /// Decodes a close reason.
    pub fn decode(reason: &[u8]) -> Option<OriginOffer> {
        let (origin, rank) = str::from_utf8(reason).ok()?.strip_prefix(PREFIX)?.split_once('/')?;
        let origin = u128::from_str_radix(origin, 16).ok()?.to_le_bytes();
        let rank = u64::from_str_radix(rank, 16).ok()?;
        Some(OriginOffer { origin: RestoreOrigin::from_bytes(origin)?, rank })
    }
}

const TAG: &[u8] = b"RS";
/// Nodes of other versions compare this text, so it must not change.
const PREFIX: &str = "continue with restore ";
