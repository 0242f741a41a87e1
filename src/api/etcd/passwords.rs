//! Hashes and verifies passwords with bcrypt.
//!
//! Because bcrypt is deliberately slow, it runs on blocking threads, a few at a time. Verification
//! takes equally long for a user who does not exist.

use std::sync::Arc;

use tokio::sync::Semaphore;
use tonic::{Code, Status};

use super::errors::{self, Result};
use crate::api::blocking::spawn_blocking_with;
use crate::proto::users::Secret;

/// Limits the number of running and queued bcrypt computations.
pub(super) struct Passwords {
    waiting: Semaphore,
    working: Arc<Semaphore>,
}

impl Passwords {
    pub(super) fn new() -> Passwords {
        let waiting = Semaphore::new(WAITING_MAX);
        let working = Semaphore::new(CONCURRENT_HASHES_MAX);
        Passwords { waiting, working: Arc::new(working) }
    }

    /// Hashes a new password.
    pub(super) async fn hash(&self, password: String) -> Result<Secret> {
        let hashed = self.work(move || bcrypt::non_truncating_hash(password, COST)).await?;
        hashed.map(Secret).map_err(|_| {
            let text = format!("etcdserver: password exceeds {PASSWORD_BYTES_MAX} bytes");
            Status::new(Code::InvalidArgument, text)
        })
    }

    /// Verifies a password against its hash. `hash` is `None` if the user does not exist.
    pub(super) async fn verify(&self, password: String, hash: Option<Secret>) -> Result<bool> {
        let is_known = hash.is_some();
        let Secret(hash) = hash.unwrap_or_else(|| Secret(DUMMY_HASH.to_owned()));
        let compared = self.work(move || bcrypt::non_truncating_verify(password, &hash)).await?;
        Ok(compared.unwrap_or(false) && is_known)
    }

    async fn work<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let _waiting = self.waiting.try_acquire().map_err(|_| errors::TOO_MANY_REQUESTS)?;
        let working = Arc::clone(&self.working).acquire_owned().await;
        let working = working.map_err(|_| errors::STOPPED)?;
        spawn_blocking_with(working, work).await.map_err(|_| errors::STOPPED.into())
    }
}

/// The maximum number of passwords that are hashed concurrently.
const CONCURRENT_HASHES_MAX: usize = 2;
/// The maximum number of requests that run or wait for bcrypt; further ones are rejected.
const WAITING_MAX: usize = 64;
/// The bcrypt cost (log2 of the number of rounds), as in etcd.
const COST: u32 = 10;
/// The maximum password length. bcrypt would ignore further bytes.
const PASSWORD_BYTES_MAX: usize = 71;
/// A valid hash that matches no password, verified in place of an unknown user's hash.
const DUMMY_HASH: &str = "$2b$10$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW";

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn cancelled_work_keeps_its_permit() {
        let passwords = Passwords::new();
        let (end, ended) = mpsc::channel::<()>();
        let work = passwords.work(move || ended.recv());
        assert!(timeout(Duration::ZERO, work).await.is_err());
        assert_eq!(passwords.working.available_permits(), CONCURRENT_HASHES_MAX - 1);
        drop(end);
    }

    #[tokio::test]
    async fn only_the_correct_password_is_accepted() {
        let passwords = Passwords::new();
        let hash = passwords.hash("secret".to_owned()).await.unwrap();
        let verify = async |password: &str, hash: Option<&Secret>| {
            passwords.verify(password.to_owned(), hash.cloned()).await.unwrap()
        };
        assert!(verify("secret", Some(&hash)).await);
        assert!(!verify("Secret", Some(&hash)).await);
        assert!(!verify("secret", None).await);
        assert!(!verify("secret", Some(&Secret("no hash".to_owned()))).await);
        assert!(bcrypt::non_truncating_verify("", DUMMY_HASH).is_ok(), "a valid hash");
        let long = passwords.hash("x".repeat(PASSWORD_BYTES_MAX + 1)).await;
        assert_eq!(long.unwrap_err().code(), Code::InvalidArgument);
        assert!(passwords.hash("x".repeat(PASSWORD_BYTES_MAX)).await.is_ok());
    }
}
