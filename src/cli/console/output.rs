//! Formats keys and values for standard output, as text or JSON.
//!
//! # Invariants
//!
//! - Standard output carries only data. A row is always one line: backslash, tab, line feed and
//!   carriage return are escaped as `\\`, `\t`, `\n` and `\r`.
//! - On a terminal, invisible characters and invalid UTF-8 are also escaped, as `\xNN`, so that
//!   data cannot inject control sequences. A pipe receives them unchanged.
//! - A single value is not a row. On a terminal, only its control characters are escaped.
//! - A reader that closes the pipe does not stop a command, whose exit code still reports its
//!   result. Only long or endless reads stop ([`print_update`], `writer`).
//! - JSON encodes valid UTF-8 as a string and other bytes as `{"b64": "…"}`.

use std::fmt::{Display, Write as _};
use std::io::{self, IsTerminal, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::failure::{Failure, Result};
use crate::client::Value;
pub(crate) use crate::proto::json::JsonBytes;
use crate::text::is_plain;
pub(crate) use crate::text::{counted, human_bytes};

const SERIALIZABLE: &str = "the output has no map whose keys are not strings";

/// The output format selected by `-o`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// Plain text
    #[default]
    Text,
    /// One JSON value per line
    Json,
}

/// How a command prints its results on standard output.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) format: Format,
    /// Whether standard output is a terminal.
    pub(crate) terminal: bool,
    /// Whether the command runs in `quicraft shell`, where standard input is not available to
    /// commands and every printed value ends with a newline.
    pub(crate) in_shell: bool,
}

impl Output {
    pub(crate) fn stdout(format: Format) -> Output {
        Output { format, terminal: io::stdout().is_terminal(), in_shell: false }
    }

    pub(crate) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Prints one result, followed by a newline, as `text` or `json` depending on the format.
    pub(crate) fn line(
        &self,
        text: impl FnOnce() -> String,
        json: impl FnOnce() -> Json,
    ) -> Result {
        print_line(self.render(text, json))
    }

    /// Renders one result as `text` or `json`, depending on the format.
    pub(crate) fn render(
        &self,
        text: impl FnOnce() -> String,
        json: impl FnOnce() -> Json,
    ) -> String {
        if self.is_json() { self.json(&json()) } else { text() }
    }

    /// Serializes JSON. On a terminal, invisible characters are additionally escaped as `\uXXXX`.
    pub(crate) fn json(&self, json: &impl Serialize) -> String {
        let text = serde_json::to_string(json).expect(SERIALIZABLE);
        if !self.terminal {
            return text;
        }
        let mut safe = String::with_capacity(text.len());
        for c in text.chars() {
            if is_plain(c) {
                safe.push(c);
            } else {
                for unit in c.encode_utf16(&mut [0; 2]) {
                    write!(safe, "\\u{unit:04x}").expect("writing to a String cannot fail");
                }
            }
        }
        safe
    }

    /// Appends what [`Output::json`] returns to `line`.
    pub(crate) fn push_json(&self, line: &mut Vec<u8>, json: &impl Serialize) {
        if self.terminal {
            line.extend_from_slice(self.json(json).as_bytes());
        } else {
            serde_json::to_writer(line, json).expect(SERIALIZABLE);
        }
    }

    pub(crate) fn revision(&self, revision: u64) -> Result {
        self.line(|| revision.to_string(), || json!({"revision": revision}))
    }

    /// Prints a value without its key: raw bytes to a pipe, text on a terminal, and one escaped
    /// line in the shell.
    pub(crate) fn value(&self, value: &Value) -> Result {
        if self.is_json() {
            return print_line(self.json(&json_value(value)));
        }
        if self.in_shell {
            let mut line = Vec::new();
            push_field(&mut line, &value.bytes, self.terminal);
            line.push(b'\n');
            return print_bytes(&line);
        }
        if !self.terminal {
            return print_bytes(&value.bytes);
        }
        let text = terminal_document(&value.bytes);
        print_line(text.strip_suffix('\n').unwrap_or(&text))
    }
}

/// Converts a value and its revision to JSON.
pub(crate) fn json_value(value: &Value) -> Json {
    json!({"value": json_bytes(&value.bytes), "revision": value.revision})
}

/// Prints a line on standard output and flushes it. Unlike `println!`, returns an error instead of
/// panicking if the disk is full.
pub(crate) fn print_line(text: impl Display) -> Result {
    print_bytes(format!("{text}\n").as_bytes())
}

/// Writes raw bytes to standard output and flushes it. Discards them if the pipe is closed.
pub(crate) fn print_bytes(bytes: &[u8]) -> Result {
    match print_update(bytes) {
        Err(Failure::OutputClosed) => Ok(()),
        printed => printed,
    }
}

/// Like [`print_bytes`], but a closed pipe stops the command, which must only read.
pub(crate) fn print_update(bytes: &[u8]) -> Result {
    let mut out = io::stdout().lock();
    out.write_all(bytes)?;
    Ok(out.flush()?)
}

/// Encodes bytes as [`JsonBytes`] does.
pub(crate) fn json_bytes(bytes: &[u8]) -> Json {
    json!(JsonBytes(bytes))
}

/// Decodes the output of [`json_bytes`]. An error is a fragment such as "not valid base64: …".
pub(crate) fn bytes_of(json: &Json) -> Result<Vec<u8>, String> {
    if let Some(text) = json.as_str() {
        return Ok(text.as_bytes().to_vec());
    }
    let only_field = json.as_object().filter(|fields| fields.len() == 1);
    let encoded = only_field.and_then(|fields| fields.get("b64")?.as_str());
    let encoded = encoded.ok_or("neither a string nor {\"b64\": …}")?;
    STANDARD.decode(encoded).map_err(|error| format!("not valid base64: {error}"))
}

/// Appends one field of a row to `line`, escaping tabs, line breaks and backslashes.
pub(crate) fn push_field(line: &mut Vec<u8>, bytes: &[u8], terminal: bool) {
    if terminal {
        line.extend_from_slice(terminal_text(bytes).as_bytes());
        return;
    }

    // Most fields need no escape. Without an early exit, the compiler vectorizes this search.
    let may_need_escape = |byte: u8| (byte == b'\\') | (byte <= b'\r');
    if !bytes.iter().fold(false, |found, &byte| found | may_need_escape(byte)) {
        line.extend_from_slice(bytes);
        return;
    }

    for part in bytes.split_inclusive(|&byte| short_escape(byte).is_some()) {
        line.extend_from_slice(part);
        if let Some(letter) = part.last().copied().and_then(short_escape) {
            line.pop();
            line.extend_from_slice(&[b'\\', letter]);
        }
    }
}

/// Escapes bytes for display on a terminal, so that they cannot act as control sequences.
pub(crate) fn terminal_text(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match u8::try_from(c).ok().and_then(short_escape) {
                Some(letter) => text.extend(['\\', letter as char]),
                None if !is_plain(c) => push_hex(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes()),
                None => text.push(c),
            }
        }
        push_hex(&mut text, chunk.invalid());
    }
    text
}

/// Like [`terminal_text`], but keeps all text as it is, including its lines, tabs and backslashes.
pub(crate) fn terminal_document(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        let mut chars = chunk.valid().chars().peekable();
        while let Some(c) = chars.next() {
            let is_safe = match c {
                '\n' | '\t' => true,
                // On its own, a carriage return lets later text overwrite the line.
                '\r' => chars.peek() == Some(&'\n'),
                // These characters reorder the text that follows them.
                '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => false,
                _ => !c.is_control(),
            };
            if is_safe {
                text.push(c);
            } else {
                push_hex(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes());
            }
        }
        push_hex(&mut text, chunk.invalid());
    }
    text
}

fn push_hex(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        write!(text, "\\x{byte:02x}").expect("writing to a String cannot fail");
    }
}

fn short_escape(byte: u8) -> Option<u8> {
    Some(match byte {
        b'\\' => b'\\',
        b'\t' => b't',
        b'\n' => b'n',
        b'\r' => b'r',
        _ => return None,
    })
}

/// Formats a key count: "1 key", "2 keys".
pub(crate) fn keys(count: u64) -> String {
    counted(count, "key")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_text_and_encodes_other_bytes() {
        assert_eq!(json_bytes("grüße\n".as_bytes()), Json::from("grüße\n"));
        assert_eq!(json_bytes(b"\xff\x00\x01").to_string(), r#"{"b64":"/wAB"}"#);
        assert_eq!(json_bytes(b"\xff").to_string(), r#"{"b64":"/w=="}"#);
        assert_eq!(json_bytes(b""), Json::from(""));
    }

    #[test]
    fn a_piped_field_escapes_only_what_would_break_the_line() {
        let mut line = Vec::new();
        push_field(&mut line, b"a\tb\nc\\d\re\x1b\xff", false);
        assert_eq!(line, b"a\\tb\\nc\\\\d\\re\x1b\xff");

        for byte in 0..=u8::MAX {
            let escaped = short_escape(byte).map_or(vec![byte], |letter| vec![b'\\', letter]);
            let mut line = Vec::new();
            push_field(&mut line, &[byte, byte, b'x', byte], false);
            assert_eq!(line, [&escaped[..], &escaped, b"x", &escaped].concat());
        }
    }

    #[test]
    fn control_sequences_are_escaped_on_a_terminal() {
        assert_eq!(terminal_text(b"\x1b[2J\x07\xfe\n"), r"\x1b[2J\x07\xfe\n");
        assert_eq!(terminal_text("é\u{9b}".as_bytes()), r"é\xc2\x9b");
        assert_eq!(terminal_text("a\u{202e}b".as_bytes()), r"a\xe2\x80\xaeb");
        let text = "é\u{9b}\u{7f}\u{202e}\u{e0041}\x1b";
        let output = Output { format: Format::Json, terminal: true, in_shell: false };
        let shown = output.json(&Json::from(text));
        assert_eq!(shown, r#""é\u009b\u007f\u202e\udb40\udc41\u001b""#);
        assert_eq!(serde_json::from_str::<String>(&shown).unwrap(), text);
    }

    #[test]
    fn a_single_value_keeps_its_text_on_a_terminal() {
        let text = "{\"a\": \"b\\n\"}\r\n\t\u{feff}1\u{a0}kg 👩\u{200d}💻\n";
        assert_eq!(terminal_document(text.as_bytes()), text);
        assert_eq!(terminal_document(b"a\rb\x1b[2J\x08\xff"), r"a\x0db\x1b[2J\x08\xff");
        assert_eq!(terminal_document("\u{9b}\u{202e}".as_bytes()), r"\xc2\x9b\xe2\x80\xae");
    }

    #[test]
    fn sizes_have_one_digit_after_the_point() {
        assert_eq!(human_bytes(0), "0 B");
        assert_eq!(human_bytes(1023), "1023 B");
        assert_eq!(human_bytes(1536), "1.5 KiB");
        assert_eq!(human_bytes(64 << 20), "64.0 MiB");
    }
}
