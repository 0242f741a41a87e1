//! Generates etcd auth tokens and tracks their expiry.
//!
//! The cluster replicates only a digest of each token, so every node can verify a token but nobody
//! can recover it from the Raft log. A token expires a fixed time after its last use. Each node
//! sees only its own uses, so a client that switches nodes may have to authenticate again.

use std::collections::BTreeMap;

use std::time::{Duration, SystemTime};

use tokio::time::Instant;
use tonic::Status;

use super::errors::Result;
use crate::lock::Mutex;
use crate::pki::generate_token;
use crate::proto::limits::TOKENS_MAX;
use crate::unix_time::unix_ms;

/// The time at which each auth token was last used on this node.
pub(super) struct Tokens {
    ttl: Duration,
    used: Mutex<BTreeMap<[u8; 32], Instant>>,
}

impl Tokens {
    pub(super) fn new(ttl: Duration) -> Tokens {
        Tokens { ttl, used: Mutex::default() }
    }

    /// Returns whether the token was used or issued within the TTL, and if so records this use.
    pub(super) fn touch(&self, token: &str, digest: [u8; 32]) -> bool {
        self.touch_at(token, digest, Instant::now())
    }

    fn touch_at(&self, token: &str, digest: [u8; 32], now: Instant) -> bool {
        let mut used = self.used.lock();
        let is_fresh = match used.get(&digest) {
            Some(last) => now.duration_since(*last) <= self.ttl,
            None => created_ms(token).is_some_and(|created_ms| {
                u128::from(wall_ms().saturating_sub(created_ms)) <= self.ttl.as_millis()
            }),
        };
        if is_fresh {
            if used.len() >= TOKENS_MAX {
                used.retain(|_, last| now.duration_since(*last) <= self.ttl);
            }
            used.insert(digest, now);
        }
        is_fresh
    }

    /// Records another use of the token with this digest, by a stream that was authenticated with
    /// it. An expired token stays expired.
    pub(super) fn refresh(&self, digest: &[u8; 32]) {
        let mut used = self.used.lock();
        if let Some(last) = used.get_mut(digest).filter(|last| last.elapsed() <= self.ttl) {
            *last = Instant::now();
        }
    }
}

/// Generates a random auth token, with its creation time as a suffix.
///
/// After a rollback, etcd must reject the token. With only one dot, etcd would take the suffix for
/// a Raft index, and wait until it has applied that index.
pub(super) fn generate() -> Result<String> {
    let random = generate_token();
    let random = random.ok_or_else(|| Status::internal("cannot generate random bytes"))?;
    Ok(format!("{random}..{}", wall_ms()))
}

fn created_ms(token: &str) -> Option<u64> {
    token.rsplit_once('.')?.1.parse().ok()
}

fn wall_ms() -> u64 {
    unix_ms(SystemTime::now())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::token_digest;

    #[test]
    fn a_token_does_not_have_the_form_of_etcds_tokens() {
        assert_ne!(generate().unwrap().split('.').count(), 2);
    }

    #[test]
    fn each_use_resets_the_ttl_of_a_token() {
        let tokens = Tokens::new(Duration::from_secs(10));
        let token = generate().unwrap();
        let start = Instant::now();
        let uses = |after_s| {
            tokens.touch_at(&token, token_digest(&token), start + Duration::from_secs(after_s))
        };
        assert!(uses(0) && uses(8) && uses(16) && uses(24));
        assert!(!uses(35) && !uses(36));
        let (random, created_ms) = token.rsplit_once('.').unwrap();
        let old = format!("{random}.{}", created_ms.parse::<u64>().unwrap() - 60_000);
        for token in [&old, "", "a.b"] {
            assert!(!tokens.touch(token, token_digest(token)), "{token}");
        }
    }
}
