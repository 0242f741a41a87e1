//! Hidden aliases that keep the former names of renamed methods, for compatibility.

#[cfg(feature = "server")]
use super::Token;
use super::{Certificate, Credentials, Error};

impl Credentials {
    /// Former name of [`Credentials::same_as`].
    #[doc(hidden)]
    pub fn are(&self, other: &Credentials) -> bool {
        self.same_as(other)
    }

    /// Former name of [`Credentials::ignored_authorities`].
    #[doc(hidden)]
    pub fn left_out(&self) -> &[String] {
        self.ignored_authorities()
    }
}

impl Certificate {
    /// Former name of [`Certificate::expires_in_days`].
    #[doc(hidden)]
    pub fn ends_in_days(&self) -> Option<u64> {
        self.expires_in_days()
    }
}

impl Error {
    /// Former name of [`Error::is_transient`].
    #[doc(hidden)]
    pub fn may_pass(&self) -> bool {
        self.is_transient()
    }
}

#[cfg(feature = "server")]
impl Token {
    /// Former name of [`Self::matches`].
    #[doc(hidden)]
    pub fn is(&self, token: &str) -> bool {
        self.matches(token)
    }
}
