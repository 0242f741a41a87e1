//! Splits a line into words like a POSIX shell, but without variables, globs or pipes.
//!
//! Single quotes preserve their content literally. A backslash escapes the next byte inside double
//! quotes and outside quotes. Inside double quotes, `\n`, `\t`, `\r`, `\0` and `\xNN` denote the
//! corresponding byte. A `#` at the start of a word begins a comment.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// Splits `line` into words. Fails on an unclosed quote or an incomplete escape sequence.
pub(crate) fn split(line: &[u8]) -> Result<Vec<OsString>, String> {
    let mut words = Vec::new();
    let mut word: Option<Vec<u8>> = None;
    let mut rest = line.iter().copied();
    while let Some(byte) = rest.next() {
        match byte {
            b' ' | b'\t' | b'\n' | b'\r' => words.extend(word.take().map(OsString::from_vec)),
            b'#' if word.is_none() => break,
            b'\'' | b'"' => quoted(byte, &mut rest, word.get_or_insert_default())?,
            b'\\' => {
                let escaped = rest.next().ok_or(OPEN_ESCAPE)?;
                word.get_or_insert_default().push(escaped);
            }
            _ => word.get_or_insert_default().push(byte),
        }
    }
    words.extend(word.map(OsString::from_vec));
    Ok(words)
}

/// Appends everything up to the closing quote to `word`.
fn quoted(
    quote: u8,
    rest: &mut impl Iterator<Item = u8>,
    word: &mut Vec<u8>,
) -> Result<(), String> {
    loop {
        match rest.next().ok_or_else(|| format!("missing closing quote ({})", char::from(quote)))? {
            byte if byte == quote => return Ok(()),
            b'\\' if quote == b'"' => word.push(escaped(rest)?),
            byte => word.push(byte),
        }
    }
}

/// Decodes an escape sequence inside double quotes. The backslash has already been consumed.
fn escaped(rest: &mut impl Iterator<Item = u8>) -> Result<u8, String> {
    Ok(match rest.next().ok_or(OPEN_ESCAPE)? {
        b'n' => b'\n',
        b't' => b'\t',
        b'r' => b'\r',
        b'0' => 0,
        b'x' => {
            let mut digit = || rest.next().and_then(|byte| char::from(byte).to_digit(16));
            let high = digit();
            let low = digit();
            let byte = high.zip(low).map(|(high, low)| (high * 16 + low) as u8);
            byte.ok_or("\\x needs two hexadecimal digits")?
        }
        byte => byte,
    })
}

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
        assert_eq!(words("a'b'\"c\"d"), [b"abcd"]);
        assert_eq!(words("put k ''"), [&b"put"[..], b"k", b""]);
        assert!(words(" \t ").is_empty());
    }

    #[test]
    fn byte_escapes_work_only_inside_double_quotes() {
        assert_eq!(words(r#""a\n\x00\xfF\"\\""#), [b"a\n\x00\xff\"\\"]);
        assert_eq!(words(r"a\ b \n"), [&b"a b"[..], b"n"]);
        assert_eq!(words(r"'\n'"), [br"\n"]);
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
