//! Splits a line into words like a POSIX shell, but without variables, globs or pipes.
//!
//! Single quotes preserve their content literally. Outside quotes and inside double quotes, a
//! backslash escapes a character that is special to a shell. Inside double quotes, `\n`, `\t`,
//! `\r`, `\0` and `\xNN` denote the corresponding byte. A `#` at the start of a word begins a
//! comment.
//!
//! A shell would silently remove the quotes from `{"a":1}` and the backslashes from `C:\temp`. Such
//! a word is rejected, with the quoting that preserves it.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use crate::text::is_plain;
use crate::text_input::RETURN_HINT;

/// Splits `line` into words. Fails on an unclosed quote, an invalid escape sequence, and quotes or
/// backslashes that appear to be part of a value.
pub(crate) fn split(line: &[u8]) -> Result<Vec<OsString>, String> {
    let mut words = Vec::new();
    let mut rest = line.strip_suffix(b"\n").unwrap_or(line);
    rest = rest.strip_suffix(b"\r").unwrap_or(rest);
    loop {
        let start = rest.iter().position(|byte| !is_blank(*byte)).unwrap_or(rest.len());
        let is_last = matches!(rest.get(start), None | Some(b'#'));
        let skipped = if is_last { rest.trim_ascii_end() } else { &rest[..start] };
        if skipped.contains(&b'\r') {
            return Err(RETURN_HINT.to_owned());
        }
        if is_last {
            return Ok(words);
        }
        let text = &rest[start..];
        rest = text;
        let word = Word::parse(&mut rest)?;
        if let Some(what) = word.ambiguity() {
            return Err(advice(what, &text[..text.len() - rest.len()], text));
        }
        let bytes = word.parts.into_iter().flat_map(|part| part.bytes);
        words.push(OsString::from_vec(bytes.collect()));
    }
}

/// Returns a printable word that [`split`] turns into `bytes`. Text is not quoted, so that the word
/// can be continued.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let Some(text) = str::from_utf8(bytes).ok().filter(|text| text.chars().all(is_plain)) else {
        let escaped: String = bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect();
        return format!("\"{escaped}\"");
    };
    let mut word = String::new();
    for c in text.chars() {
        if " #'\"\\".contains(c) {
            word.push('\\');
        }
        word.push(c);
    }
    word
}

fn is_blank(byte: u8) -> bool {
    b" \t\n\r".contains(&byte)
}

/// A word, as a sequence of differently quoted parts.
#[derive(Default)]
struct Word {
    parts: Vec<Part>,
    /// Whether the word has a backslash that was probably meant literally.
    has_stray_backslash: bool,
}

struct Part {
    quoting: Quoting,
    bytes: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Quoting {
    Bare,
    /// One character after a backslash.
    Escaped,
    /// Enclosed in this quote character.
    Quoted(u8),
}

impl Word {
    /// Parses the word at the start of `rest`, and advances `rest` past it.
    fn parse(rest: &mut &[u8]) -> Result<Word, String> {
        let mut word = Word::default();
        while let Some(&byte) = rest.first().filter(|byte| !is_blank(**byte)) {
            *rest = &rest[1..];
            let part = match (byte, word.parts.last_mut()) {
                (b'\'' | b'"', _) => word.quoted(byte, rest)?,
                (b'\\', _) => {
                    let escaped = *rest.split_off_first().ok_or(OPEN_ESCAPE)?;
                    word.has_stray_backslash |= !SPECIAL.contains(&escaped);
                    Part { quoting: Quoting::Escaped, bytes: vec![escaped] }
                }
                (_, Some(Part { quoting: Quoting::Bare, bytes })) => {
                    bytes.push(byte);
                    continue;
                }
                _ => Part { quoting: Quoting::Bare, bytes: vec![byte] },
            };
            word.parts.push(part);
        }
        Ok(word)
    }

    /// Parses everything up to the closing quote.
    fn quoted(&mut self, quote: u8, rest: &mut &[u8]) -> Result<Part, String> {
        // In a Windows path such as "C:\temp", `\t` does not denote a tab.
        let is_path = matches!(rest, [drive, b':', b'\\', b'n' | b'r' | b't', a, b, ..]
            if [drive, a, b].iter().all(|byte| byte.is_ascii_alphabetic()));
        self.has_stray_backslash |= quote == b'"' && is_path;
        let mut bytes = Vec::new();
        let unclosed = || format!("missing closing quote ({})", char::from(quote));
        loop {
            match *rest.split_off_first().ok_or_else(unclosed)? {
                byte if byte == quote => {
                    return Ok(Part { quoting: Quoting::Quoted(quote), bytes });
                }
                b'\\' if quote == b'"' => bytes.push(self.escaped(rest)?),
                byte => bytes.push(byte),
            }
        }
    }

    /// Decodes an escape sequence inside double quotes. The backslash has already been consumed.
    fn escaped(&mut self, rest: &mut &[u8]) -> Result<u8, String> {
        Ok(match *rest.split_off_first().ok_or(OPEN_ESCAPE)? {
            b'n' => b'\n',
            b't' => b'\t',
            b'r' => b'\r',
            b'0' => 0,
            b'x' => {
                let mut digit = || char::from(*rest.split_off_first()?).to_digit(16);
                let high = digit();
                let low = digit();
                let byte = high.zip(low).map(|(high, low)| (high * 16 + low) as u8);
                byte.ok_or("\\x needs two hexadecimal digits")?
            }
            byte => {
                self.has_stray_backslash |= !b"\"\\'$`".contains(&byte);
                byte
            }
        })
    }

    /// Names the characters that the word would lose although they appear to be part of its value.
    fn ambiguity(&self) -> Option<&'static str> {
        if self.has_stray_backslash {
            return Some("backslash");
        }
        let parts = match &self.parts[..] {
            // The syntax in `--prefix="a b"` and `@"a b"` is not part of the value.
            [Part { quoting: Quoting::Bare, bytes }, value @ ..]
                if bytes == b"@" || bytes.starts_with(b"--") && bytes.ends_with(b"=") =>
            {
                value
            }
            parts => parts,
        };
        let is_quoted = |part: &&Part| matches!(part.quoting, Quoting::Quoted(_));
        let quoted: Vec<&Part> = parts.iter().filter(is_quoted).collect();
        // Quotes inside a word are deliberate if they protect something, as in `my" "file`, or
        // enclose a segment of a path, as in `user/"ann"`.
        let protects = matches!(quoted[..], [only] if only.bytes.iter().any(needs_quotes));
        let is_deliberate = |bare: &Part, next_to_quote: Option<&u8>| {
            let is_name = |byte: &u8| !byte.is_ascii_punctuation() || b"/._-".contains(byte);
            bare.bytes.iter().all(is_name) && (protects || next_to_quote == Some(&b'/'))
        };
        let is_clear = parts.array_windows().all(|[a, b]| match (a.quoting, b.quoting) {
            (Quoting::Bare, Quoting::Quoted(_)) => is_deliberate(a, a.bytes.last()),
            (Quoting::Quoted(_), Quoting::Bare) => is_deliberate(b, b.bytes.first()),
            // CSV and SQL double a quote to escape it, as in `'it''s'`.
            (Quoting::Quoted(first), Quoting::Quoted(second)) => first != second,
            _ => true,
        });
        (!is_clear).then_some("quotes")
    }
}

fn needs_quotes(byte: &u8) -> bool {
    byte.is_ascii_control() || !byte.is_ascii() || b" '\"\\".contains(byte)
}

/// The error for an ambiguous `word`, which is the start of `rest`.
fn advice(what: &str, word: &[u8], rest: &[u8]) -> String {
    let count = |brackets: &[u8]| word.iter().filter(|byte| brackets.contains(byte)).count();
    // A value with an open bracket, such as `{"a": 1}`, continues after the space.
    let value = if count(b"{[") > count(b"}]") { rest.trim_ascii_end() } else { word };
    let value = String::from_utf8_lossy(value);
    if value.len() > SHOWN_BYTES_MAX {
        return format!("ambiguous {what}: to keep a value as typed, enclose it in single quotes");
    }
    // Double quotes around a whole path are delimiters, and not part of the value.
    let inner = value.strip_prefix('"').and_then(|value| value.strip_suffix('"'));
    let literal = inner.filter(|inner| !inner.contains('"')).unwrap_or(&value);
    let literal = literal.replace('\'', r"'\''");
    format!("ambiguous {what} in {value}: to keep the value as typed, write '{literal}'")
}

/// The characters that a shell, or `printf %q`, escapes with a backslash outside quotes.
const SPECIAL: &[u8] = b" \t#'\"\\$`!&|;<>()*?[]{}~,^=";
/// The maximum length of a value that an error repeats.
const SHOWN_BYTES_MAX: usize = 1024;
const OPEN_ESCAPE: &str = "the line ends with a backslash";

/// Converts the leading command and subcommand names in `words` to lowercase, and returns how many
/// there are.
pub(crate) fn lowercase_commands(words: &mut [OsString], definition: &clap::Command) -> usize {
    let mut command = definition;
    for (count, word) in words.iter_mut().enumerate() {
        let name = word.to_ascii_lowercase();
        let Some(found) = command.find_subcommand(&name) else { return count };
        (*word, command) = (name, found);
    }
    words.len()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn words(line: &str) -> Vec<Vec<u8>> {
        split(line.as_bytes()).unwrap().into_iter().map(OsString::into_vec).collect()
    }

    #[test]
    fn whitespace_splits_words_and_quotes_join_them() {
        assert_eq!(words("  put  a 'b c' "), [&b"put"[..], b"a", b"b c"]);
        assert_eq!(words("'ab'\"cd\""), [b"abcd"]);
        assert_eq!(words("put k ''"), [&b"put"[..], b"k", b""]);
        assert!(words(" \t ").is_empty());
    }

    #[test]
    fn byte_escapes_work_only_inside_double_quotes() {
        assert_eq!(words(r#""a\n\x00\xfF\"\\""#), [b"a\n\x00\xff\"\\"]);
        assert_eq!(words(r"a\ b"), [b"a b"]);
        assert_eq!(words(r"'\n'"), [br"\n"]);
    }

    #[test]
    fn deliberate_quoting_inside_a_word_is_accepted() {
        for (line, word) in [
            (r"'it'\''s'", "it's"),
            (r#"'it'"'"'s'"#, "it's"),
            (r#"my" "file.txt"#, "my file.txt"),
            (r#"user/"ann"/'role'"#, "user/ann/role"),
            (r#"--prefix="a""#, "--prefix=a"),
            ("@'a.json'", "@a.json"),
            (r#"\{\"a\":1\}"#, r#"{"a":1}"#),
            (r"C:\\temp", r"C:\temp"),
            (r#""C:\\temp""#, r"C:\temp"),
            ("'a\rb'\r", "a\rb"),
        ] {
            assert_eq!(words(line), [word.as_bytes()], "{line}");
        }
    }

    #[test]
    fn a_value_that_would_lose_characters_is_rejected_with_the_quoting_that_keeps_it() {
        for value in [
            r#"{"a":1}"#,
            r#"{"a b": [1, 2]}"#,
            r#"["a","b"]"#,
            "{'a':1}",
            r#"name="Ann Lee""#,
            r#""{"a":1}""#,
            r#""say "hi" now""#,
            "'it''s'",
            "O'Brien's",
            r"C:\temp\new",
            r"\\host\share",
            r"^\d+\.\d+$",
        ] {
            let error = split(format!("put k {value}\n").as_bytes()).unwrap_err();
            let (_, quoted) = error.split_once("as typed, write ").unwrap();
            assert_eq!(words(quoted), [value.as_bytes()], "{error}");
        }
        for path in [r"C:\temp\new", r"c:\temp", r"C:\Program Files", r"\u00e9"] {
            let error = split(format!("put k \"{path}\"").as_bytes()).unwrap_err();
            assert!(error.ends_with(&format!("write '{path}'")), "{error}");
        }
    }

    #[test]
    fn a_comment_starts_only_at_a_word_boundary() {
        assert_eq!(words("get k # the key"), [&b"get"[..], b"k"]);
        assert_eq!(words("put k a#1 '#2' \\#3"), [&b"put"[..], b"k", b"a#1", b"#2", b"#3"]);
        assert!(words("# put 'a").is_empty());
    }

    #[test]
    fn invalid_utf8_is_preserved() {
        assert_eq!(
            split(b"\xff \"\xfe\\xfd\"").unwrap(),
            [&b"\xff"[..], b"\xfe\xfd"].map(|b| OsString::from_vec(b.to_vec()))
        );
    }

    #[test]
    fn unfinished_lines_say_what_is_missing() {
        for (line, reason) in [
            ("put 'a", "missing closing quote (')"),
            ("put \"a", "missing closing quote (\")"),
            ("put a\\\n", "the line ends with a backslash"),
            ("put a\\\r\n", "the line ends with a backslash"),
            ("# comment\rput a 1", RETURN_HINT),
            ("get a\rget b", RETURN_HINT),
            ("put \\", "the line ends with a backslash"),
            ("put \"\\", "the line ends with a backslash"),
            ("\"\\x4\"", "\\x needs two hexadecimal digits"),
        ] {
            assert_eq!(split(line.as_bytes()), Err(reason.to_owned()), "{line}");
        }
    }

    proptest! {
        #[test]
        fn splitting_never_panics(line in any::<Vec<u8>>()) {
            let _ = split(&line);
        }

        #[test]
        fn single_quotes_keep_everything(text in "[^']*") {
            prop_assert_eq!(words(&format!("'{text}'")), [text.as_bytes()]);
        }
    }
}
