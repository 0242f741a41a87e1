//! Reads the join token of `node --join` or `login`, from the command line or from a file.
//!
//! A file keeps the token out of the process list. No error repeats the file's content.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use super::error::{Error, Result};
use crate::pki::{InvalidToken, JoinKind, JoinToken};
use crate::text_input;

/// Where a command finds its join token.
#[derive(Clone, Copy)]
pub enum TokenSource<'a> {
    /// The value of `--token`.
    Argument(&'a str),
    /// The file in `--token-file`. It has the token alone, or the output of `quicraft token`.
    File(&'a Path),
}

impl<'a> TokenSource<'a> {
    /// The source that one of the two flags selects.
    pub fn of_flags(token: Option<&'a str>, file: Option<&'a Path>) -> Option<TokenSource<'a>> {
        token.map(TokenSource::Argument).or(file.map(TokenSource::File))
    }

    /// Reads a token of either kind.
    pub fn read(self) -> Result<JoinToken> {
        match self {
            TokenSource::Argument(text) => {
                text.parse().map_err(|error: InvalidToken| Error::Invalid(error.to_string()))
            }
            TokenSource::File(path) => read_file(path)
                .map_err(|why| Error::Invalid(format!("--token-file {}: {why}", path.display()))),
        }
    }
}

fn read_file(path: &Path) -> std::result::Result<JoinToken, String> {
    let text = File::open(path).and_then(text_input::read_settings);
    let text = text.map_err(|error| error.to_string())?;
    let words: BTreeSet<&str> =
        text.split(|it: char| !it.is_ascii_alphanumeric() && it != '_').collect();
    let mut tokens = words.into_iter().filter_map(|word| word.parse::<JoinToken>().ok());
    let token = tokens.next().ok_or_else(|| InvalidToken.to_string())?;
    if tokens.next().is_some() {
        return Err("the file has several join tokens: keep only the one to use".to_owned());
    }
    Ok(token)
}

/// Rejects a token of the wrong kind (node or client), and suggests the command that uses it.
pub fn check_token_kind(token: &JoinToken, expected: JoinKind) -> Result {
    let advice = match token.kind {
        kind if kind == expected => return Ok(()),
        JoinKind::Node => {
            "this is a node token: use it with `quicraft node --join HOST:PORT --token TOKEN`"
        }
        JoinKind::Client => {
            "this is a client token: use it with `quicraft login HOST:PORT --token TOKEN`"
        }
    };
    Err(Error::Invalid(advice.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(content: &[u8]) -> Result<JoinToken> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, content).unwrap();
        TokenSource::File(file.path()).read()
    }

    #[test]
    fn a_token_is_found_however_its_file_was_saved() {
        let token = JoinToken::generate(JoinKind::Node, b"signer");
        let command = format!("quicraft node --join 10.0.0.1:7001 --token {token}");
        for text in [
            token.to_string(),
            format!("{token}\n"),
            format!("\u{feff} {token}\r\n\r\n"),
            format!("{command}\nRun this command on the other machine.\n"),
            format!(r#"{{"command":"{command}","token":"{token}"}}"#),
        ] {
            assert_eq!(read(text.as_bytes()).unwrap(), token, "{text}");
        }
        let text = format!("\u{feff}{token}\r\n");
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read(&utf16).unwrap(), token);
    }

    #[test]
    fn a_file_without_exactly_one_token_is_rejected_and_not_quoted() {
        let [one, other] = [(); 2].map(|()| JoinToken::generate(JoinKind::Node, b"").to_string());
        for (text, reason) in [
            (String::new(), "invalid join token"),
            (one[..60].to_owned(), "invalid join token"),
            (format!("{one}\n{other}\n"), "several join tokens"),
        ] {
            let error = read(text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(reason) && !error.contains(&one[4..20]), "{error}");
        }
    }
}
