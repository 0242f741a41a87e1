//! Resolves a value argument to its bytes.
//!
//! `@FILE` reads a file, `-` reads standard input, and `@@` escapes a leading `@`. Anything else is
//! a literal, as is every value after `--` or with `--literal`. Reading stops one byte past the
//! maximum size.

use std::ffi::{OsStr, OsString};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use clap::Args;

use super::failure::{Failure, Result};
use super::source;
use crate::proto::limits::VALUE_BYTES_CEILING;

/// The flag that selects how a command interprets its values.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct ValueSyntax {
    /// Take values as they are, without interpreting @FILE, @@ or -; use this for variables in
    /// scripts
    #[arg(long)]
    literal: bool,
    /// Whether the last positional argument follows `--`.
    #[arg(skip)]
    is_escaped: bool,
}

impl ValueSyntax {
    /// Combines the flag of an operation with the flag of its transaction.
    pub(crate) fn within(self, outer: ValueSyntax) -> ValueSyntax {
        ValueSyntax { literal: self.literal || outer.literal, ..self }
    }

    /// Records whether arguments follow `--` in the command's `words`, which clap does not say.
    pub(crate) fn with_words(self, words: &[OsString]) -> ValueSyntax {
        let is_escape = |three: &[OsString]| three[1] == "--" && three[0] != "--if-value";
        ValueSyntax { is_escaped: words.windows(3).any(is_escape), ..self }
    }

    /// Like [`ValueSyntax::read`], for the last positional argument of a command.
    pub(crate) fn read_positional(self, argument: &OsStr, stdin: bool) -> Result<Vec<u8>> {
        ValueSyntax { literal: self.literal || self.is_escaped, ..self }.read(argument, stdin)
    }

    /// Returns the bytes that `argument` refers to. `stdin` says whether `-` is allowed.
    pub(crate) fn read(self, argument: &OsStr, stdin: bool) -> Result<Vec<u8>> {
        match argument.as_bytes() {
            text if self.literal => Ok(text.to_vec()),
            b"-" if !stdin => Err(Failure::usage(
                "'-' is standard input, which is already used for commands: use @FILE instead, or \
                 --literal for the text",
            )),
            b"-" => read_all(io::stdin().lock(), Path::new("standard input")),
            [b'@', b'@', ..] => Ok(argument.as_bytes()[1..].to_vec()),
            [b'@', path @ ..] => {
                let path = Path::new(OsStr::from_bytes(path));
                let file = source::open(path).map_err(Failure::io("read", path));
                file.and_then(|file| read_all(file, path)).map_err(|failure| {
                    Failure::usage(format!("{failure}; for a leading @, use --literal or write @@"))
                })
            }
            text => Ok(text.to_vec()),
        }
    }
}

fn read_all(reader: impl Read, from: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = reader.take(VALUE_BYTES_CEILING as u64 + 1).read_to_end(&mut bytes);
    read.map_err(Failure::io("read", from))?;
    if bytes.len() > VALUE_BYTES_CEILING {
        return Err(Failure::usage(format!(
            "{} exceeds the maximum value size of {VALUE_BYTES_CEILING} bytes",
            from.display()
        )));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<u8>> {
        ValueSyntax::default().read(OsStr::new(text), false)
    }

    #[test]
    fn the_first_character_selects_the_source() {
        for (text, value) in [("hello", "hello"), ("", ""), ("-5", "-5"), ("@@home", "@home")] {
            assert_eq!(read(text).unwrap(), value.as_bytes(), "{text}");
        }
        let error = read("-").unwrap_err().to_string();
        assert!(
            error.starts_with("'-' is standard input"),
            "stdin is reserved for the shell: {error}"
        );
    }

    #[test]
    fn only_a_value_after_two_dashes_is_literal() {
        for (line, value) in [
            ("put -- k @@v", "@@v"),
            ("put k -- @@v", "@@v"),
            ("put k @@v", "@v"),
            ("put k @@v --", "@v"),
            ("put --if-value -- k @@v", "@v"),
        ] {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let syntax = ValueSyntax::default().with_words(&words);
            assert_eq!(syntax.read_positional("@@v".as_ref(), false).unwrap(), value.as_bytes());
            assert_eq!(syntax.read("@@v".as_ref(), false).unwrap(), b"@v", "{line}");
        }
    }

    #[test]
    fn a_file_is_read_and_a_missing_file_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("v");
        std::fs::write(&path, b"\x00\xff").unwrap();
        assert_eq!(read(&format!("@{}", path.display())).unwrap(), b"\x00\xff");
        let error = read("@/no/such/file").unwrap_err();
        assert!(error.to_string().starts_with("cannot read /no/such/file: "), "{error}");
    }
}
