//! The key layout of the wait queue behind a lock or an election.
//!
//! Each waiter creates the key `NAME/LEASE`, with its lease ID in hexadecimal, and the oldest such
//! key holds the lock. etcd's client libraries use the same layout, so all clients share one queue.
//!
//! The native client ignores other keys under `NAME/`, whereas etcd's libraries and services wait
//! for them too. Every client waits at least for all earlier waiter keys.

use super::lease::LeaseId;
use super::range::KeyRange;

/// The key range of one named lock or election.
#[derive(Clone, Debug)]
pub struct Queue {
    /// The prefix of all keys in the queue: `NAME/`.
    pub from: Vec<u8>,
    /// The exclusive end of the prefix range.
    pub to: Vec<u8>,
}

impl Queue {
    /// The queue of the lock or election with this name.
    pub fn of(name: &[u8]) -> Queue {
        // The byte after `/` ends the range.
        Queue { from: [name, b"/"].concat(), to: [name, b"0"].concat() }
    }

    /// The range that contains all waiter keys.
    pub fn keys(&self) -> KeyRange<'_> {
        KeyRange::between(&self.from, Some(&self.to))
    }

    /// The waiter key of the client with this lease.
    pub fn waiter_key(&self, lease: LeaseId) -> Vec<u8> {
        [&self.from[..], hexadecimal(lease).as_bytes()].concat()
    }

    /// Whether a key with this lease and version is a waiter key of this queue.
    pub fn is_waiter_key(&self, key: &[u8], lease: LeaseId, version: u64) -> bool {
        let Some(name) = key.strip_prefix(&self.from[..]) else { return false };
        // A restarted leader may have rewritten its key with another lease (`ResumeElection` in
        // etcd's Go client), so also accept any suffix that is long enough to be a generated ID.
        let is_resumed = || {
            let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
            version > 1
                && (GENERATED_DIGITS_MIN..=16).contains(&name.len())
                && name.iter().all(is_digit)
        };
        lease.is_some() && (name == hexadecimal(lease).as_bytes() || is_resumed())
    }
}

/// Formats a lease ID like etcd's Go client: as a signed hexadecimal number.
fn hexadecimal(lease: LeaseId) -> String {
    let number = lease.0 as i64;
    let sign = if number < 0 { "-" } else { "" };
    format!("{sign}{:x}", number.unsigned_abs())
}

/// A key suffix needs this many hex digits to count as a lease ID. Random IDs rarely have fewer.
const GENERATED_DIGITS_MIN: usize = 9;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiter_keys_match_the_etcd_client_libraries() {
        let keys = [1, 0x1234_abcd, -3, i64::MIN].map(|lease| {
            String::from_utf8(Queue::of(b"l").waiter_key(LeaseId(lease as u64))).unwrap()
        });
        assert_eq!(keys, ["l/1", "l/1234abcd", "l/-3", "l/-8000000000000000"]);
    }

    #[test]
    fn only_a_key_named_after_its_lease_is_a_waiter() {
        let lease = LeaseId(0x694d_7ebf_2f1c_0e05);
        let queue = Queue::of(b"backup");
        assert!(queue.is_waiter_key(&queue.waiter_key(lease), lease, 1));
        for (key, lease, version, is_waiter) in [
            ("backup/694d7ebf2f1c0e05", LeaseId::NONE, 1, false),
            ("backup/694d7ebf2f1c0e05", LeaseId(7), 1, false),
            ("backup/694d7ebf2f1c0e05", LeaseId(7), 2, true),
            ("backup/694d7ebf2f1c0e05/1", lease, 2, false),
            ("backup/last", lease, 2, false),
            ("backup/1", lease, 2, false),
            ("backup/1", LeaseId(1), 1, true),
            ("backup/", lease, 2, false),
            ("backups", lease, 2, false),
        ] {
            assert_eq!(
                queue.is_waiter_key(key.as_bytes(), lease, version),
                is_waiter,
                "{key} {lease}"
            );
        }
    }
}
