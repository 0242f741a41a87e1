//! Hashes and verifies passwords with bcrypt.
//!
//! Because bcrypt is deliberately slow, requests wait for a thread in arrival order. The limit on
//! the memory of open requests bounds that queue.
//!
//! After a restart, many clients log in with the same password. A correct password is therefore
//! remembered for as long as any login is in progress.
//!
//! # Invariants
//!
//! - Verification takes equally long for a user who does not exist.
//! - A remembered password is looked up only after the wait for a thread, and a wrong password is
//!   always hashed. Guessing is therefore no faster while other clients log in.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use tonic::{Code, Status};

use super::errors::{self, Result};
use crate::lock::Mutex;
use crate::proto::users::Secret;
use crate::server::{SlowWork, WorkClass};

pub(super) struct Passwords {
    pool: SlowWork,
    cost: u32,
    /// Owned by the logins in progress.
    verified: Mutex<Weak<Digests>>,
}

/// The digests of correct passwords, each salted with its bcrypt hash.
type Digests = Mutex<BTreeSet<[u8; 32]>>;

impl Passwords {
    pub(super) fn new(pool: SlowWork, cost: u32) -> Passwords {
        Passwords { pool, cost, verified: Mutex::default() }
    }

    /// Hashes a new password.
    pub(super) async fn hash(&self, password: String) -> Result<Secret> {
        if password.len() > PASSWORD_BYTES_MAX {
            let text = format!("etcdserver: password exceeds {PASSWORD_BYTES_MAX} bytes");
            return Err(Status::new(Code::InvalidArgument, text));
        }
        let cost = self.cost;
        let hash = move || bcrypt::hash(password, cost);
        let hashed = self.pool.run(WorkClass::Password, hash).await.ok_or(errors::STOPPED)?;
        hashed.map(Secret).map_err(|_| Status::internal("cannot hash the password"))
    }

    /// Verifies a password against its hash. `hash` is `None` if the user does not exist.
    ///
    /// As in etcd, only the first 72 bytes are compared, because older versions of etcd accepted
    /// longer passwords and hashed only those bytes.
    pub(super) async fn verify(&self, password: String, hash: Option<Secret>) -> Result<bool> {
        let is_known = hash.is_some();
        let hash = hash.map_or_else(|| self.dummy_hash(), |Secret(hash)| hash);
        let verified = self.verified();
        let verify = move || {
            let digest = digest(&password, &hash);
            let is_remembered = verified.lock().contains(&digest);
            // `is_known` comes last, so that an unknown user takes as long as a wrong password.
            let is_correct =
                is_remembered || bcrypt::verify(password, &hash).unwrap_or(false) && is_known;
            verified.lock().extend(is_correct.then_some(digest));
            is_correct
        };
        Ok(self.pool.run(WorkClass::Password, verify).await.ok_or(errors::STOPPED)?)
    }

    fn verified(&self) -> Arc<Digests> {
        let mut shared = self.verified.lock();
        let verified = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&verified);
        verified
    }

    /// A valid hash that is verified in place of an unknown user's hash.
    fn dummy_hash(&self) -> String {
        format!("$2b${:02}$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW", self.cost)
    }
}

fn digest(password: &str, hash: &str) -> [u8; 32] {
    blake3::keyed_hash(blake3::hash(hash.as_bytes()).as_bytes(), password.as_bytes()).into()
}

/// The maximum length of a new password. bcrypt would ignore further bytes.
const PASSWORD_BYTES_MAX: usize = 72;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::MemoryBudget;

    fn passwords() -> Passwords {
        Passwords::new(SlowWork::new(MemoryBudget::AMPLE), 4)
    }

    #[tokio::test]
    async fn a_password_is_remembered_only_during_other_logins() {
        let passwords = passwords();
        let verify = || passwords.verify("secret".to_owned(), Some(Secret("no hash".to_owned())));
        let other_login = passwords.verified();
        other_login.lock().insert(digest("secret", "no hash"));
        assert!(verify().await.unwrap());
        drop(other_login);
        assert!(!verify().await.unwrap());
    }

    #[tokio::test]
    async fn a_long_password_from_etcd_is_verified_by_its_first_72_bytes() {
        let passwords = passwords();
        let long = "0123456789ab".repeat(8);
        let hash = Secret(bcrypt::hash(&long, 4).unwrap());
        for (bytes, is_correct) in [(96, true), (73, true), (72, true), (71, false)] {
            let verified = passwords.verify(long[..bytes].to_owned(), Some(hash.clone())).await;
            assert_eq!(verified.unwrap(), is_correct, "{bytes} bytes");
        }
    }

    #[tokio::test]
    async fn only_the_correct_password_is_accepted() {
        let passwords = passwords();
        let other_login = passwords.verified();
        let hash = passwords.hash("secret".to_owned()).await.unwrap();
        let verify = async |password: &str, hash: Option<&Secret>| {
            passwords.verify(password.to_owned(), hash.cloned()).await.unwrap()
        };
        assert!(verify("secret", Some(&hash)).await);
        assert!(!verify("Secret", Some(&hash)).await);
        assert!(!verify("secret", None).await);
        assert!(!verify("secret", Some(&Secret("no hash".to_owned()))).await);
        assert_eq!(*other_login.lock(), [digest("secret", &hash.0)].into());
        assert!(bcrypt::verify("", &passwords.dummy_hash()).is_ok(), "a valid hash");
        let long = passwords.hash("x".repeat(PASSWORD_BYTES_MAX + 1)).await;
        assert_eq!(long.unwrap_err().code(), Code::InvalidArgument);
        assert!(passwords.hash("x".repeat(PASSWORD_BYTES_MAX)).await.is_ok());
    }
}
