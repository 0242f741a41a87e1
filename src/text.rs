//! Sanitizes untrusted text for display.
//!
//! Text such as a certificate name, a close reason, an address or a key is reduced to one line of
//! bounded length, without terminal control sequences. Invisible characters are escaped, as in `\n`
//! or `\u{202e}`. Printable text is unchanged, so sanitizing is idempotent.
//!
//! All log and error output passes through here; see `diagnostics` and the CLI's `stderr` module.

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

/// The maximum length of an untrusted fragment of a message, such as a name or an address.
const FRAGMENT_CHARS_MAX: usize = 256;
/// The maximum length of a log or error line, large enough for a line that lists all members.
const LINE_CHARS_MAX: usize = 8192;

/// Splits a version string such as `0.1.0 (27ed185)` into the version and the commit.
pub fn split_version(version: &str) -> (&str, &str) {
    match version.split_once(' ') {
        Some((version, commit)) => (version, commit.trim_matches(['(', ')'])),
        None => (version, ""),
    }
}

/// Sanitizes an untrusted fragment of a message.
pub fn sanitize_fragment(text: &str) -> String {
    sanitize(text, FRAGMENT_CHARS_MAX)
}

/// Sanitizes a complete line.
pub fn sanitize_line(text: &str) -> String {
    sanitize(text, LINE_CHARS_MAX)
}

/// Whether a terminal displays the character as is: it is visible, is not a control character, and
/// does not change the direction of the surrounding text.
pub fn is_plain(c: char) -> bool {
    if c.is_ascii() {
        return !c.is_ascii_control();
    }
    let group = c.general_category_group();
    !matches!(group, GeneralCategoryGroup::Other | GeneralCategoryGroup::Separator)
}

/// Escapes the text and truncates it to `chars_max` characters.
fn sanitize(text: &str, chars_max: usize) -> String {
    let mut safe = String::with_capacity(text.len().min(chars_max));
    let mut remaining = chars_max - 1;
    for c in text.chars() {
        let is_plain = is_plain(c);
        let chars = if is_plain { 1 } else { c.escape_debug().len() };
        if chars > remaining {
            safe.push('…');
            break;
        }
        remaining -= chars;
        if is_plain { safe.push(c) } else { safe.extend(c.escape_debug()) }
    }
    safe
}

/// Quotes a word for the shell, if necessary.
#[cfg(feature = "storage")]
pub(crate) fn shell_quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "@%+=:,./_-".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Formats a size for humans: `17 B`, `4.2 MiB`.
pub fn human_bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut amount = bytes as f64 / 1024.0;
    let mut unit = 0;
    while amount >= 1024.0 && unit + 1 < UNITS.len() {
        amount /= 1024.0;
        unit += 1;
    }
    format!("{amount:.1} {}", UNITS[unit])
}

/// Formats a count with a singular or plural noun: "1 lease", "2 leases", "2 entries".
pub fn counted(count: u64, name: &str) -> String {
    match name.strip_suffix('y') {
        _ if count == 1 => format!("1 {name}"),
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{count} {stem}ies"),
        Some(_) | None => format!("{count} {name}s"),
    }
}

/// Parses a duration such as `"5s"`, `"1h 30m"` or `"1.5 days"`; `None` if invalid or too long.
#[cfg(feature = "server")]
pub(crate) fn parse_time(text: &str) -> Option<std::time::Duration> {
    // `humantime` panics if the sum overflows, so parse each component separately.
    let mut sum = std::time::Duration::ZERO;
    let mut start = 0;
    let mut has_unit = false;
    for (at, letter) in text.char_indices() {
        if has_unit && letter.is_ascii_digit() {
            sum = sum.checked_add(humantime::parse_duration(&text[start..at]).ok()?)?;
            start = at;
        }
        has_unit = (has_unit && letter.is_whitespace()) || letter.is_alphabetic();
    }
    sum.checked_add(humantime::parse_duration(&text[start..]).ok()?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn control_and_invisible_characters_are_escaped() {
        for plain in
            ["", "n1 at [::1]:7001", r#"a "quoted" \ it's"#, "grüße 你好", "e\u{301} हिन्दी"]
        {
            assert_eq!(sanitize_line(plain), plain);
        }
        for (text, safe) in [
            ("\x1b[2J", r"\u{1b}[2J"),
            ("a\r\nerror: b", r"a\r\nerror: b"),
            ("\u{9b}31m\u{7f}", r"\u{9b}31m\u{7f}"),
            ("n1\u{202e}2n", r"n1\u{202e}2n"),
            ("n\u{200b}1\u{feff}\u{2028}", r"n\u{200b}1\u{feff}\u{2028}"),
        ] {
            assert_eq!(sanitize_line(text), safe);
        }
    }

    #[test]
    fn no_invisible_character_survives_escaping() {
        for c in (char::MIN..=char::MAX).filter(|c| !is_plain(*c)) {
            assert!(c.escape_debug().all(is_plain), "U+{:04X}", u32::from(c));
        }
    }

    #[test]
    fn a_noun_agrees_with_its_count() {
        assert_eq!([0, 1, 2].map(|it| counted(it, "entry")), ["0 entries", "1 entry", "2 entries"]);
        assert_eq!(
            ["key", "day", "file"].map(|it| counted(2, it)),
            ["2 keys", "2 days", "2 files"]
        );
    }

    #[test]
    fn long_text_is_truncated() {
        let long = sanitize_fragment(&"x".repeat(10_000));
        assert_eq!(long.chars().count(), FRAGMENT_CHARS_MAX);
        assert!(long.ends_with("x…"));
        assert!(sanitize_fragment(&"\n".repeat(10_000)).chars().count() <= FRAGMENT_CHARS_MAX);
    }

    proptest! {
        #[test]
        fn sanitizing_is_idempotent(text in any::<String>()) {
            let safe = sanitize_fragment(&text);
            prop_assert!(safe.chars().all(is_plain) && safe.chars().count() <= FRAGMENT_CHARS_MAX);
            prop_assert_eq!(sanitize_fragment(&safe), safe);
        }
    }
}
