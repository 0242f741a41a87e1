//! Issues etcd auth tokens, verifies them, and tracks their expiry.
//!
//! A token has the form `ID.NONCE.TIME.SIGNATURE`. The ID is a public key whose private key exists
//! only in the memory of the issuing node. That node registers one ID per user in the Raft
//! log, and a password change revokes it. Logins therefore do not displace each other, and nobody
//! can create a token from the log or from a backup.
//!
//! A node of release 0.1.4 that has not caught up issues tokens of the form `NONCE..TIME`, each of
//! which is its own ID. Neither form has exactly one dot, because etcd would take the suffix for a
//! Raft index after a rollback, and wait.
//!
//! As in etcd, a token expires a fixed time after its last use on the node that verifies it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tonic::Status;

use super::errors::Result;
use crate::lock::Mutex;
use crate::pki::token_digest;
use crate::random;
use crate::store::ClusterMetadata;
use crate::unix_time::unix_ms;

/// This node's signers, and its record of the tokens in use.
pub(super) struct Tokens {
    ttl: Duration,
    signers: Mutex<BTreeMap<String, Arc<OnceCell<Signer>>>>,
    /// The signers of a node that cannot register any, because it has lost its files.
    local_signers: Mutex<BTreeMap<String, Signer>>,
    uses: Mutex<Uses>,
}

struct Uses {
    /// The last use of each verified token, by [`TokenDigests::whole`].
    last: BTreeMap<[u8; 32], Instant>,
    swept_at: Instant,
}

/// Identifies a token without revealing it.
#[derive(Clone, Copy)]
pub(super) struct TokenDigests {
    /// The digest under which the cluster has registered the token.
    pub(super) id: [u8; 32],
    whole: [u8; 32],
}

impl TokenDigests {
    pub(super) fn of(token: &str) -> TokenDigests {
        let whole = token_digest(token);
        TokenDigests { id: signed_parts(token).map_or(whole, |[id, ..]| token_digest(id)), whole }
    }
}

/// Signs the tokens of one user.
pub(super) struct Signer(Ed25519KeyPair);

impl Signer {
    pub(super) fn generate() -> Result<Signer> {
        Ed25519KeyPair::generate()
            .map(Signer)
            .map_err(|_| Status::internal("cannot generate a key"))
    }

    fn id(&self) -> String {
        BASE64.encode(self.0.public_key())
    }

    /// The digest to register for the signer's user.
    pub(super) fn digest(&self) -> [u8; 32] {
        token_digest(self.id())
    }

    pub(super) fn issue(&self) -> String {
        let nonce = random::hex::<8>();
        let message = format!("{}.{nonce}.{}", self.id(), wall_ms());
        format!("{message}.{}", BASE64.encode(self.0.sign(message.as_bytes())))
    }
}

impl Tokens {
    pub(super) fn new(ttl: Duration) -> Tokens {
        let uses = Mutex::new(Uses { last: BTreeMap::new(), swept_at: Instant::now() });
        Tokens { ttl, signers: Mutex::default(), local_signers: Mutex::default(), uses }
    }

    /// The registered signer of a user. If the cell is empty, the caller registers a new one:
    /// registering a revoked signer again would make its tokens valid again.
    pub(super) fn signer(&self, metadata: &ClusterMetadata, name: &str) -> Arc<OnceCell<Signer>> {
        let mut signers = self.signers.lock();
        if signers.len() > 2 * metadata.users.len() {
            signers.retain(|name, _| metadata.users.contains_key(name));
        }
        let cell = signers.entry(name.to_owned()).or_default();
        if cell.get().is_some_and(|signer| metadata.user_of(&signer.digest()).is_none()) {
            *cell = Arc::default();
        }
        Arc::clone(cell)
    }

    /// Issues a token that only this node accepts, until it restarts. Nothing revokes it, so the
    /// node's users must no longer change.
    pub(super) fn issue_local(&self, name: &str) -> Result<String> {
        Ok(match self.local_signers.lock().entry(name.to_owned()) {
            Entry::Occupied(entry) => entry.get().issue(),
            Entry::Vacant(entry) => entry.insert(Signer::generate()?).issue(),
        })
    }

    /// The user of a token from [`Tokens::issue_local`].
    pub(super) fn local_user(&self, digests: &TokenDigests) -> Option<String> {
        let signers = self.local_signers.lock();
        signers.iter().find(|(_, signer)| signer.digest() == digests.id).map(|it| it.0.clone())
    }

    /// Returns whether a token with a registered ID is authentic, and was used or issued within the
    /// TTL. If so, records this use.
    pub(super) fn touch(&self, token: &str, digests: &TokenDigests) -> bool {
        if self.refresh(digests) {
            return true;
        }
        let age = verified_time_ms(token).map(|issued_ms| wall_ms().saturating_sub(issued_ms));
        if age.is_none_or(|age_ms| Duration::from_millis(age_ms) > self.ttl) {
            return false;
        }
        let (mut uses, now) = (self.uses.lock(), Instant::now());
        let is_unexpired = now - *uses.last.entry(digests.whole).or_insert(now) <= self.ttl;
        if now - uses.swept_at > self.ttl {
            uses.last.retain(|_, last| now - *last <= self.ttl);
            uses.swept_at = now;
        }
        is_unexpired
    }

    /// Records another use of a token. Returns false if the token is unknown or has expired.
    pub(super) fn refresh(&self, digests: &TokenDigests) -> bool {
        let (mut uses, now) = (self.uses.lock(), Instant::now());
        let last = uses.last.get_mut(&digests.whole).filter(|last| now - **last <= self.ttl);
        last.map(|last| *last = now).is_some()
    }
}

fn signed_parts(token: &str) -> Option<[&str; 4]> {
    let mut parts = token.splitn(4, '.');
    Some([parts.next()?, parts.next()?, parts.next()?, parts.next()?])
}

/// The time at which a token was issued; `None` if it is malformed or its signature is invalid.
fn verified_time_ms(token: &str) -> Option<u64> {
    let (message, suffix) = token.rsplit_once('.')?;
    let Some([id, _, time_ms, signature]) = signed_parts(token) else { return suffix.parse().ok() };
    let key = UnparsedPublicKey::new(&ED25519, BASE64.decode(id).ok()?);
    key.verify(message.as_bytes(), &BASE64.decode(signature).ok()?).ok()?;
    time_ms.parse().ok()
}

fn wall_ms() -> u64 {
    unix_ms(SystemTime::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(1000);

    #[tokio::test(start_paused = true)]
    async fn each_use_resets_the_ttl_of_a_token() {
        for token in
            [Signer::generate().unwrap().issue(), format!("{}..{}", random::hex::<32>(), wall_ms())]
        {
            assert_ne!(token.split('.').count(), 2, "the form of etcd's tokens");
            let tokens = Tokens::new(TTL);
            for (idle_s, is_valid) in [(0, true), (800, true), (800, true), (1100, false)] {
                tokio::time::advance(Duration::from_secs(idle_s)).await;
                assert_eq!(tokens.touch(&token, &TokenDigests::of(&token)), is_valid);
            }
        }
    }

    #[test]
    fn a_token_that_is_old_or_altered_is_rejected() {
        let (tokens, signer) = (Tokens::new(TTL), Signer::generate().unwrap());
        let valid = signer.issue();
        assert_eq!(TokenDigests::of(&valid).id, signer.digest());
        assert!(tokens.touch(&valid, &TokenDigests::of(&valid)));
        let [id, nonce, time, signature] = signed_parts(&valid).unwrap();
        let other = Signer::generate().unwrap().id();
        for token in [
            format!("{id}.{nonce}.{time}0.{signature}"),
            format!("{other}.{nonce}.{time}.{signature}"),
            format!("{id}.{nonce}.{time}.{time}"),
            format!("{valid}.{time}"),
            format!("{nonce}..{}", wall_ms() - 2_000_000),
            id.to_owned(),
            String::new(),
        ] {
            assert!(!tokens.touch(&token, &TokenDigests::of(&token)), "{token}");
        }
    }
}
