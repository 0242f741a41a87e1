//! Bearer tokens, which a program presents instead of a certificate.

use std::fmt;
use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};

use super::Error;
use super::files::{check_key_mode, read};
use crate::random;

/// A bearer token loaded from a file. Only its digest is kept in memory.
///
/// Requires the `server` feature.
#[derive(Clone, PartialEq, Eq)]
pub struct Token([u8; 32]);

impl Token {
    /// Reads a token from a file, ignoring leading and trailing whitespace.
    ///
    /// # Errors
    /// [`Error`] if the file is missing or readable by others, or the token is too short, or
    /// has a character that an HTTP header cannot carry.
    pub fn load(path: &Path) -> Result<Token, Error> {
        let hint = "write a long random string to it, for example with `openssl rand -hex 32`";
        check_key_mode(path, hint)?;
        let text = read(path, hint)?;
        let token = text.trim_ascii();
        let is_printable = |byte: &u8| byte.is_ascii_graphic() || b" \t".contains(byte);
        if token.len() < CHARS_MIN || !token.iter().all(is_printable) {
            return Err(Error::Token { path: path.to_owned() });
        }
        Ok(Token(token_digest(token)))
    }

    /// Whether `token` matches this token.
    pub fn matches(&self, token: &str) -> bool {
        self.0 == token_digest(token)
    }
}

/// Omits the digest, which would allow offline guessing.
impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token")
    }
}

/// The SHA-256 digest of a token, which is stored instead of the token itself.
///
/// Requires the `server` feature.
pub fn token_digest(token: impl AsRef<[u8]>) -> [u8; 32] {
    let digest = digest(&SHA256, token.as_ref());
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Generates a random 256-bit token in hex. The result is never `None`.
///
/// Requires the `server` feature.
pub fn generate_token() -> Option<String> {
    Some(random::hex::<32>())
}

/// The minimum token length. Shorter tokens could be guessed.
const CHARS_MIN: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_that_no_client_can_send_is_rejected() {
        const TOKEN: &str = "0123456789abcdef";
        let load = |bytes: &[u8]| {
            let mut file = tempfile::NamedTempFile::new().unwrap();
            std::io::Write::write_all(&mut file, bytes).unwrap();
            Token::load(file.path())
        };
        assert!(load(format!("\u{feff} {TOKEN}\r\n").as_bytes()).unwrap().matches(TOKEN));

        let without_mark = TOKEN.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let two_lines = format!("{TOKEN}\n{TOKEN}").into();
        for bytes in [without_mark, two_lines, format!("{TOKEN}é").into(), Vec::from("short")] {
            assert!(matches!(load(&bytes), Err(Error::Token { .. })), "{bytes:?}");
        }
    }
}
