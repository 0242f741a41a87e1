//! The reader for all text that users provide: scripts, imports, settings, PEM and token files.
//!
//! Editors and shells save the same text in different ways. The reader removes a byte order mark,
//! converts UTF-16 to UTF-8, and converts CRLF line endings to LF. It rejects UTF-32. All other
//! bytes pass unchanged, because a script may contain keys and values that are not text.

use std::io::{self, Read};

/// Reads `source` as UTF-8 text with LF line endings. It never waits for input beyond a complete
/// line, so it also suits a pipe that stays open.
#[derive(Debug)]
pub(crate) struct TextReader<R> {
    source: R,
    /// `None` until the first bytes have arrived.
    encoding: Option<Encoding>,
    /// Input that cannot be converted yet, such as half of a UTF-16 character.
    pending: Vec<u8>,
    /// Whether the last character was a CR, which is dropped if an LF follows.
    has_return: bool,
    /// Converted text that the caller has not read yet.
    output: io::Cursor<Vec<u8>>,
    is_finished: bool,
}

#[derive(Clone, Copy, Debug)]
enum Encoding {
    Utf8,
    /// UTF-16, with the function that decodes a code unit in the input's byte order.
    Utf16(fn([u8; 2]) -> u16),
}

impl<R: Read> TextReader<R> {
    pub(crate) fn new(source: R) -> TextReader<R> {
        TextReader {
            source,
            encoding: None,
            pending: Vec::new(),
            has_return: false,
            output: io::Cursor::default(),
            is_finished: false,
        }
    }

    /// Whether the text read so far was encoded in UTF-16.
    #[cfg(feature = "server")]
    pub(crate) fn is_utf16(&self) -> bool {
        matches!(self.encoding, Some(Encoding::Utf16(_)))
    }

    /// Reads from the source once, and replaces `output` with the text that is now complete.
    fn refill(&mut self) -> io::Result<()> {
        let mut chunk = vec![0; CHUNK_BYTES];
        let bytes = self.source.read(&mut chunk)?;
        self.is_finished = bytes == 0;
        self.pending.extend_from_slice(&chunk[..bytes]);
        if self.encoding.is_none()
            && let Some((encoding, mark_bytes)) = detect(&self.pending, self.is_finished)?
        {
            self.encoding = Some(encoding);
            self.pending.drain(..mark_bytes);
        }
        let mut text = match self.encoding {
            None => return Ok(()),
            Some(Encoding::Utf8) => std::mem::take(&mut self.pending),
            Some(Encoding::Utf16(unit)) => self.decode_utf16(unit)?,
        };
        if std::mem::take(&mut self.has_return) {
            text.insert(0, b'\r');
        }
        self.has_return = text.pop_if(|last| *last == b'\r' && !self.is_finished).is_some();
        if text.contains(&b'\r') {
            let kept = (0..text.len()).filter(|&at| !text[at..].starts_with(b"\r\n"));
            text = kept.map(|at| text[at]).collect();
        }
        self.output = io::Cursor::new(text);
        Ok(())
    }

    /// Converts the complete characters in `pending` to UTF-8.
    fn decode_utf16(&mut self, unit: fn([u8; 2]) -> u16) -> io::Result<Vec<u8>> {
        let mut units: Vec<u16> = self.pending.as_chunks().0.iter().copied().map(unit).collect();
        // A high surrogate needs the next code unit.
        units.pop_if(|last| (0xd800..0xdc00).contains(last));
        self.pending.drain(..2 * units.len());
        match String::from_utf16(&units) {
            Ok(text) if !self.is_finished || self.pending.is_empty() => Ok(text.into_bytes()),
            _ => {
                Err(invalid("the text starts as UTF-16, but is not valid UTF-16: save it as UTF-8"))
            }
        }
    }
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let bytes = self.output.read(buffer)?;
            if bytes > 0 || self.is_finished || buffer.is_empty() {
                return Ok(bytes);
            }
            self.refill()?;
        }
    }
}

/// Returns the encoding and the length of the byte order mark, or `None` if that needs more bytes.
/// UTF-16 without a mark is recognized if it starts with an ASCII character.
fn detect(start: &[u8], is_complete: bool) -> io::Result<Option<(Encoding, usize)>> {
    let little_endian = Encoding::Utf16(u16::from_le_bytes);
    let big_endian = Encoding::Utf16(u16::from_be_bytes);
    Ok(Some(match start {
        [_] | [0 | 0xef | 0xff, ..] | [_, 0, ..] if start.len() < 4 && !is_complete => {
            return Ok(None);
        }
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] | [1..0x80, 0, 0, 0, ..] => {
            return Err(invalid("the text is UTF-32: convert it with `iconv -f UTF-32 -t UTF-8`"));
        }
        [0xef, 0xbb, 0xbf, ..] => (Encoding::Utf8, 3),
        [0xff, 0xfe, ..] => (little_endian, 2),
        [0xfe, 0xff, ..] => (big_endian, 2),
        [1..0x80, 0, ..] => (little_endian, 0),
        [0, 1..0x80, ..] => (big_endian, 0),
        _ => (Encoding::Utf8, 0),
    }))
}

/// Reads all of `source`, or returns `None` if the text exceeds `bytes_max`. The limit applies to
/// what is read, because the size of a pipe or device is unknown.
pub(crate) fn read_all(source: impl Read, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
    let mut text = Vec::new();
    TextReader::new(source).take(bytes_max + 1).read_to_end(&mut text)?;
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
const CHUNK_BYTES: usize = 64 << 10;

#[cfg(all(test, feature = "storage"))]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A reader that returns at most this many bytes per call.
    struct Trickle<'a>(&'a [u8], usize);

    impl Read for Trickle<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut buffer[..self.1])
        }
    }

    fn encodings(text: &str) -> Vec<Vec<u8>> {
        let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
        vec![text.into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
    }

    proptest! {
        #[test]
        fn every_encoding_gives_the_same_text(text in "[a\n](\rx|[a\nü€😀])*", step in 1..9_usize) {
            let windows = text.replace('\n', "\r\n");
            for saved in [text.clone(), format!("\u{feff}{windows}"), windows] {
                for bytes in encodings(&saved) {
                    prop_assert_eq!(&read_settings(Trickle(&bytes, step))?, &text);
                }
            }
        }
    }

    #[test]
    fn other_bytes_pass_unchanged() {
        for bytes in [&b""[..], b"a", b"\xef", b"put \xff \0\r", b"\x1f\x8b\x08\0", b"\0\0\0\0\0"] {
            assert_eq!(read_all(bytes, 9).unwrap().unwrap(), bytes);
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
        for bytes in encodings("ls\r\n") {
            let mut line = [0; 3];
            TextReader::new(bytes.chain(Open)).read_exact(&mut line).unwrap();
            assert_eq!(&line, b"ls\n");
        }
    }

    #[test]
    fn an_unreadable_encoding_is_named() {
        for (bytes, reason) in [
            (&b"\xff\xfe\0\0a\0\0\0"[..], "UTF-32"),
            (b"\xff\xfea\0b", "not valid UTF-16"),
            (b"\xff\xfe\x00\xdca\0", "not valid UTF-16"),
            (b"a\r\ncaf\xe9", "line 2 is not valid UTF-8; if the file has a Windows encoding"),
        ] {
            let error = read_settings(bytes).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
