//! The reader for all text that users provide: scripts, imports, settings, PEM and token files.
//!
//! A byte order mark is removed, and UTF-16 that starts with one is converted to UTF-8. All other
//! bytes pass unchanged, because a script may contain keys and values that are not text. Each
//! parser accepts CRLF line endings itself.

use std::io::{self, BufReader, Chain, Cursor, Read};

use encoding_rs_io::{DecodeReaderBytes, DecodeReaderBytesBuilder};

/// Decodes a source as its bytes arrive, so it also suits a pipe that stays open.
#[derive(Debug)]
pub(crate) struct TextReader<R> {
    decoder: DecodeReaderBytes<Chain<Cursor<Vec<u8>>, R>, Vec<u8>>,
    is_utf16: bool,
}

impl<R: Read> TextReader<R> {
    /// Waits for the first two bytes. The buffer ensures that no read splits a decoded character.
    pub(crate) fn open(mut source: R) -> io::Result<BufReader<TextReader<R>>> {
        // The decoder does not report whether it converts its input.
        let mut mark = Vec::new();
        source.by_ref().take(2).read_to_end(&mut mark)?;
        let is_utf16 = matches!(mark[..], [0xff, 0xfe] | [0xfe, 0xff]);

        let source = Cursor::new(mark).chain(source);
        let decoder =
            DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(source);
        Ok(BufReader::with_capacity(BUFFER_BYTES, TextReader { decoder, is_utf16 }))
    }

    #[cfg(feature = "server")]
    pub(crate) fn is_utf16(&self) -> bool {
        self.is_utf16
    }
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.decoder.read(buffer)?;
        // The decoder silently replaces invalid UTF-16 with U+FFFD.
        if self.is_utf16 && buffer[..bytes].windows(3).any(|it| it == "\u{fffd}".as_bytes()) {
            return Err(invalid("the text is not valid UTF-16, or has U+FFFD: save it as UTF-8"));
        }
        Ok(bytes)
    }
}

/// Reads all of `source`, or returns `None` if the text exceeds `bytes_max`. The limit applies to
/// what is read, because the size of a pipe or device is unknown.
pub(crate) fn read_all(source: impl Read, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
    let mut text = Vec::new();
    TextReader::open(source)?.take(bytes_max + 1).read_to_end(&mut text)?;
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
const BUFFER_BYTES: usize = 64 << 10;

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

        #[test]
        fn utf16_is_decoded_exactly_or_rejected(
            bytes in prop::collection::vec(prop::sample::select(&[0, b'a', 0xd8, 0xdc]), 0..12),
            step in 1..9_usize,
        ) {
            let file = [b"\xff\xfe", &bytes[..]].concat();
            let text = read_settings(Trickle(&file, step));
            prop_assert_eq!(text.ok(), String::from_utf16le(&bytes).ok());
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
            TextReader::open(bytes.chain(Open)).unwrap().read_exact(&mut line).unwrap();
            assert_eq!(&line, b"ls\n");
        }
    }

    #[test]
    fn an_unreadable_encoding_is_named() {
        for (bytes, reason) in [
            (&b"\xff\xfea\0b"[..], "not valid UTF-16"),
            (b"\xfe\xff\xdc\0\0a", "not valid UTF-16"),
            (b"a\r\ncaf\xe9", "line 2 is not valid UTF-8; if the file has a Windows encoding"),
        ] {
            let error = read_settings(bytes).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
