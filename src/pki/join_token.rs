//! Join tokens, which a machine without a certificate exchanges for one.
//!
//! A token contains a secret and a truncated digest of the intermediate CA's certificate. The
//! joining machine uses the digest to authenticate the cluster before it sends the secret.

use std::fmt;
use std::str::FromStr;

use super::token::token_digest;
use crate::random;

/// The error for a string that is not a valid join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid join token: expected qcj_ or qcc_ followed by 64 hex digits. Was it truncated?")]
pub struct InvalidToken;

/// The kind of machine that a join token admits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinKind {
    /// A new member of the cluster.
    Node,
    /// A client of the cluster.
    Client,
}

/// A join token: a secret, and a truncated digest of the cluster's intermediate CA certificate.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// Whether the token admits a node or a client.
    pub kind: JoinKind,
    secret: [u8; PART_BYTES],
    pin: [u8; PART_BYTES],
}

impl JoinToken {
    /// Generates a token that pins the given intermediate CA certificate.
    pub fn generate(kind: JoinKind, signer: &[u8]) -> JoinToken {
        JoinToken { kind, secret: random::bytes(), pin: pin_of(signer) }
    }

    /// The secret that the joining machine presents.
    pub fn secret(&self) -> [u8; PART_BYTES] {
        self.secret
    }

    /// Whether this is the intermediate CA certificate that the token pins.
    pub fn pins(&self, certificate: &[u8]) -> bool {
        self.pin == pin_of(certificate)
    }

    fn prefix(kind: JoinKind) -> &'static str {
        match kind {
            JoinKind::Node => "qcj_",
            JoinKind::Client => "qcc_",
        }
    }
}

fn pin_of(certificate: &[u8]) -> [u8; PART_BYTES] {
    *token_digest(certificate).first_chunk().expect("SHA-256 yields at least 16 bytes")
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(JoinToken::prefix(self.kind))?;
        self.secret.iter().chain(&self.pin).try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Omits the secret.
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({:?})", self.kind)
    }
}

impl FromStr for JoinToken {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<JoinToken, InvalidToken> {
        let parsed = [JoinKind::Node, JoinKind::Client].into_iter().find_map(|kind| {
            let digits = text.trim().strip_prefix(JoinToken::prefix(kind))?.as_bytes();
            let digit = |digit: &u8| char::from(*digit).to_digit(16).map(|digit| digit as u8);
            let digits: Vec<u8> = digits.iter().map(digit).collect::<Option<_>>()?;
            let (pairs, _) = digits.as_chunks();
            let bytes: Vec<u8> = pairs.iter().map(|[high, low]| high << 4 | low).collect();
            let (secret, pin) = bytes.split_first_chunk()?;
            let is_complete = digits.len() == 4 * PART_BYTES;
            is_complete.then_some(JoinToken { kind, secret: *secret, pin: pin.try_into().ok()? })
        });
        parsed.ok_or(InvalidToken)
    }
}

/// The length in bytes of each half of a join token: the secret and the CA certificate digest.
const PART_BYTES: usize = 16;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_token_round_trips_and_a_truncated_one_is_rejected() {
        for kind in [JoinKind::Node, JoinKind::Client] {
            let token = JoinToken::generate(kind, b"signer");
            let text = token.to_string();
            assert_eq!(text.parse(), Ok(token.clone()));
            assert!(token.pins(b"signer") && !token.pins(b"other"));
            assert!(!format!("{token:?}").contains(&text[4..]));
            for part in [&text[1..], &text[..text.len() - 1], &format!("{text}0")] {
                assert_eq!(part.parse::<JoinToken>(), Err(InvalidToken), "{part}");
            }
        }
    }

    proptest! {
        #[test]
        fn any_text_is_a_token_or_a_problem(text in "(qcj_|qcc_)?[0-9a-fx\u{e4}]{0,70}") {
            if let Ok(token) = text.parse::<JoinToken>() {
                prop_assert_eq!(token.to_string(), text);
            }
        }
    }
}
