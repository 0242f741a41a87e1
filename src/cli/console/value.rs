//! Resolves a value argument to its bytes.
//!
//! `@FILE` reads a file, `-` reads standard input, and `@@` escapes a leading `@`. Anything else is
//! a literal. Reading stops one byte past the maximum value size.

use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::failure::{Failure, Result};
use super::source;
use crate::proto::limits::VALUE_BYTES_CEILING;

/// Returns the bytes that `argument` refers to. `stdin` says whether `-` is allowed.
pub(crate) fn read_value(argument: &OsStr, stdin: bool) -> Result<Vec<u8>> {
    match argument.as_bytes() {
        b"-" if !stdin => Err(Failure::usage(
            "'-' is standard input, which is already used for commands: use @FILE instead",
        )),
        b"-" => read_all(io::stdin().lock(), Path::new("standard input")),
        [b'@', b'@', ..] => Ok(argument.as_bytes()[1..].to_vec()),
        [b'@', path @ ..] => {
            let path = Path::new(OsStr::from_bytes(path));
            read_all(source::open(path).map_err(Failure::io("read", path))?, path)
        }
        text => Ok(text.to_vec()),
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
        read_value(OsStr::new(text), false)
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
    fn a_file_is_read_and_a_missing_file_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("v");
        std::fs::write(&path, b"\x00\xff").unwrap();
        assert_eq!(read(&format!("@{}", path.display())).unwrap(), b"\x00\xff");
        let error = read("@/no/such/file").unwrap_err();
        assert!(error.to_string().starts_with("cannot read /no/such/file: "), "{error}");
    }
}
