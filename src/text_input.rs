//! The reader for all text that users provide: scripts, imports, settings, PEM and token files.
//!
//! A byte order mark is removed, and UTF-16 that starts with one is converted to UTF-8. All other
//! bytes pass unchanged, because a script may contain keys and values that are not text. Each
//! parser accepts CRLF line endings itself.

use std::io::{self, Read};

use encoding_rs_io::{DecodeReaderBytes, DecodeReaderBytesBuilder};

pub(crate) type TextReader<R> = DecodeReaderBytes<R, Vec<u8>>;

/// Decodes a source as its bytes arrive, so it also suits a pipe that stays open.
pub(crate) fn decode<R: Read>(source: R) -> TextReader<R> {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(source)
}

/// Reads all of `source`, or returns `None` if the text exceeds `bytes_max`. The limit applies to
/// what is read, because the size of a pipe or device is unknown.
pub(crate) fn read_all(source: impl Read, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
    let mut text = Vec::new();
    decode(source).take(bytes_max + 1).read_to_end(&mut text)?;
    Ok((text.len() as u64 <= bytes_max).then_some(text))
}

/// Checks that the text is UTF-8. The error gives the line of the first invalid byte.
pub(crate) fn into_string(text: Vec<u8>) -> io::Result<String> {
    String::from_utf8(text).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = valid.split(|byte| *byte == b'\n').count();
        invalid(&format!("line {line} is not valid UTF-8; {WINDOWS_HINT}"))
    })
}

/// Reads a settings file, such as `client.toml`.
pub(crate) fn read_settings(source: impl Read) -> io::Result<String> {
    let too_large = || invalid(&format!("the file exceeds {SETTINGS_BYTES_MAX} bytes"));
    into_string(read_all(source, SETTINGS_BYTES_MAX)?.ok_or_else(too_large)?)
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// The advice for text that is not valid UTF-8.
pub(crate) const WINDOWS_HINT: &str =
    "if the file has a Windows encoding, convert it with `iconv -f WINDOWS-1252 -t UTF-8`";
/// The advice for text with a CR in the middle of a line.
#[cfg(feature = "storage")]
pub(crate) const RETURN_HINT: &str =
    "the lines end with CR instead of LF: convert them with `tr '\\r' '\\n'`";
/// Maximum size of a settings file. A larger file was certainly specified by mistake.
pub(crate) const SETTINGS_BYTES_MAX: u64 = 1 << 20;

#[cfg(all(test, feature = "storage"))]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A reader that returns at most this many bytes per call.
    struct Trickle<'a>(&'a [u8], usize);

    impl Read for Trickle<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.by_ref().take(self.1 as u64).read(buffer)
        }
    }

    /// The text with a byte order mark, in UTF-8 and in both kinds of UTF-16.
    fn encodings(text: &str) -> [Vec<u8>; 3] {
        let text = format!("\u{feff}{text}");
        let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
        [text.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
    }

    proptest! {
        #[test]
        fn every_encoding_gives_the_same_text(text in "[a\r\nü€😀]*", step in 1..9_usize) {
            for bytes in encodings(&text) {
                prop_assert_eq!(&read_settings(Trickle(&bytes, step))?, &text);
            }
        }
    }

    #[test]
    fn other_bytes_pass_unchanged() {
        let replacement = "\u{fffd}".as_bytes();
        for bytes in [&b""[..], b"a", b"\xef", b"put \xff\r\n", b"a\0b\0", b"\0a", replacement] {
            assert_eq!(read_all(bytes, 9).unwrap().unwrap(), bytes);
            assert_eq!(read_all(b"\xef\xbb\xbf".chain(bytes), 9).unwrap().unwrap(), bytes);
        }
        assert_eq!(read_all(io::repeat(0), 9).unwrap(), None);
    }

    #[test]
    fn a_line_is_returned_without_waiting_for_the_next() {
        struct Open;
        impl Read for Open {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                panic!("the reader waits for more input")
            }
        }
        for bytes in encodings("ls\n").into_iter().chain([b"ls\n".to_vec()]) {
            let mut line = [0; 3];
            decode(bytes.chain(Open)).read_exact(&mut line).unwrap();
            assert_eq!(&line, b"ls\n");
        }
    }

    #[test]
    fn an_unreadable_encoding_is_named() {
        let error = read_settings(&b"a\r\ncaf\xe9"[..]).unwrap_err().to_string();
        assert!(error.contains("line 2 is not valid UTF-8; if the file has a Windows encoding"));
    }
}
