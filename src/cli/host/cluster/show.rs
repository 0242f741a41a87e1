//! Formats the supervisor's output, such as `12:00:00.123 n2 became leader in term 3`.

use std::fmt::Display;
use std::io::{self, IsTerminal};
use std::path::Path;
use std::time::SystemTime;

use crate::cli::console::print_line;

/// Prints an event of the node with index `i`. The name is coloured on a terminal, unless
/// `NO_COLOR` is set.
pub(super) fn event(i: usize, name: &str, text: &str) {
    let now = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    let time = now.get(TIME_OF_DAY).unwrap_or_default();
    let wants_color = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    if wants_color && io::stdout().is_terminal() {
        let color = COLORS[i % COLORS.len()];
        line(format_args!("\x1b[2m{time}\x1b[0m \x1b[{color}m{name}\x1b[0m {text}"));
    } else {
        line(format_args!("{time} {name} {text}"));
    }
}

/// Prints a line, ignoring errors: a closed standard output must not stop the cluster.
pub(super) fn line(text: impl Display) {
    let _ = print_line(text);
}

/// Quotes a path as a single shell word.
pub(super) fn shell_word(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_plain = |letter: char| letter.is_alphanumeric() || "/._-+,:@%=".contains(letter);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// ANSI colour codes for node names: cyan, yellow, magenta, green, blue, red, white.
const COLORS: [u8; 7] = [36, 33, 35, 32, 34, 31, 37];
/// Byte range of `12:00:00.123` within a timestamp such as `2026-01-31T12:00:00.123Z`.
const TIME_OF_DAY: std::ops::Range<usize> = 11..23;
const TIME_BYTES: usize = "2026-01-31T12:00:00.123Z".len();

/// Strips the timestamp from a node's log line, or returns `None` for levels below INFO. Lines in
/// another format, such as a panic message, are returned unchanged.
pub(super) fn format_log_line(line: &str) -> Option<String> {
    let Some((time, rest)) = line.split_once(' ') else {
        return (!line.is_empty()).then(|| line.to_owned());
    };
    if time.len() != TIME_BYTES || !time.ends_with('Z') {
        return Some(line.to_owned());
    }
    let (level, message) = rest.trim_start().split_once(' ').unwrap_or((rest, ""));
    let message = message.trim();
    match level {
        "INFO" => Some(message.to_owned()),
        "WARN" => Some(format!("warning: {message}")),
        "ERROR" => Some(format!("error: {message}")),
        "DEBUG" | "TRACE" => None,
        _ => Some(line.to_owned()),
    }
}
