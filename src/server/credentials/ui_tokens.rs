//! UI tokens, which give a browser the read permissions of the client that requested them.
//!
//! The node stores only a digest of each token, and only in memory. A token expires after one hour
//! or when the process exits. It survives a repair of the node.

use std::collections::BTreeMap;

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::lock::Mutex;
use crate::pki::{Identity, token_digest};
use crate::proto::client::Refusal;
use crate::random;

/// The UI tokens issued by this node, keyed by digest.
#[derive(Default)]
pub(crate) struct Tokens(Mutex<BTreeMap<[u8; 32], Holder>>);

/// The client that requested a token.
#[derive(Clone, Debug)]
pub(crate) struct Holder {
    pub(crate) identity: Identity,
    /// The latest revocation of the client's certificates that was known when the token was issued.
    pub(crate) revoked: Option<SystemTime>,
    pub(crate) until: Instant,
}

impl Tokens {
    /// Issues a new token.
    ///
    /// # Errors
    /// If there are too many tokens.
    pub(crate) fn issue(
        &self,
        identity: Identity,
        revoked: Option<SystemTime>,
        now: Instant,
    ) -> Result<String, Refusal> {
        let secret = random::hex::<32>();
        let token = format!("{PREFIX}{secret}");
        let mut all = self.0.lock();
        all.retain(|_, holder| now < holder.until);
        let own = all.iter().filter(|(_, holder)| holder.identity == identity);
        let own: Vec<_> = own.map(|(digest, holder)| (holder.until, *digest)).collect();
        if own.len() >= TOKENS_PER_CLIENT_MAX
            && let Some((_, oldest)) = own.iter().min()
        {
            all.remove(oldest);
        }
        if all.len() >= TOKENS_MAX {
            return Err(Refusal::BUSY);
        }
        all.insert(token_digest(&token), Holder { identity, revoked, until: now + TTL });
        Ok(token)
    }

    /// Looks up the holder of an unexpired token.
    pub(crate) fn find(&self, token: &str, now: Instant) -> Option<Holder> {
        let all = self.0.lock();
        all.get(&token_digest(token)).filter(|holder| now < holder.until).cloned()
    }
}

/// The prefix of every UI token, which lets secret scanners recognize leaked tokens.
const PREFIX: &str = "qct_";
/// Lifetime of a UI token.
pub(crate) const TTL: Duration = Duration::from_secs(3600);
/// Maximum tokens per client. Issuing another one evicts the oldest.
const TOKENS_PER_CLIENT_MAX: usize = 16;
/// Maximum tokens across all clients.
const TOKENS_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::Role;

    #[test]
    fn a_token_expires_after_an_hour_or_is_evicted_by_newer_ones() {
        let tokens = Tokens::default();
        let start = Instant::now();
        let client = |name| Identity::client("demo-00c0ffee", name, Role::ReadOnly);
        let first = tokens.issue(client("ann"), None, start).unwrap();
        let other_token = tokens.issue(client("bob"), None, start).unwrap();
        let finds = |token: &str, after: Duration| {
            tokens.find(token, start + after).map(|holder| holder.identity)
        };
        assert_eq!(finds(&first, TTL - Duration::from_secs(1)), Some(client("ann")));
        assert_eq!(finds(&first, TTL), None);
        assert_eq!(finds(&first[1..], Duration::ZERO), None);
        let later = start + Duration::from_secs(1);
        for _ in 0..TOKENS_PER_CLIENT_MAX {
            tokens.issue(client("ann"), None, later).unwrap();
        }
        assert_eq!(finds(&first, Duration::ZERO), None);
        assert_eq!(finds(&other_token, Duration::ZERO), Some(client("bob")));
    }
}
