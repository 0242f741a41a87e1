//! Text formats of configuration values and command-line arguments: bounded numbers, keywords and
//! addresses.
//!
//! A format either parses a value, or describes the valid values with [`ValueFormat::allowed`].
//! Out-of-range numbers are rejected here, so later arithmetic on them cannot overflow.

use std::ffi::OsStr;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::TypedValueParser;

use crate::proto::address::check_address;
use crate::proto::limits::{LEASE_TTL_S_MIN, USER_TTL_S_MAX, VALUE_BYTES_CEILING, WAIT_MAX};
use crate::proto::usage::{INTERVAL_MS_MAX, INTERVAL_MS_MIN};
use crate::raft::INDEX_MAX;
use crate::text::parse_time;

/// The text format of a value.
pub trait ValueFormat: Sync {
    /// The type of the parsed value.
    type Value;

    /// Parses `text`, or returns `None` if it is invalid.
    fn read(&self, text: &str) -> Option<Self::Value>;

    /// Formats a value so that [`ValueFormat::read`] can parse it back.
    fn show(&self, value: &Self::Value) -> String;

    /// Describes the valid values, as a phrase that completes "expected …".
    fn allowed(&self) -> String;
}

/// The format of a number with an inclusive range.
#[derive(Clone, Copy, Debug)]
pub struct Bounds<T> {
    /// The kind of value, as a phrase that completes "a …".
    what: &'static str,
    /// Candidates for the example in an error. The first that is within the bounds is shown.
    examples: &'static [&'static str],
    min: T,
    max: T,
    read: fn(&str) -> Option<T>,
    show: fn(&T) -> String,
}

/// The format of a plain number.
pub const fn count<T: FromStr + ToString + Copy>(min: T, max: T) -> Bounds<T> {
    Bounds {
        what: "number",
        examples: &[],
        min,
        max,
        read: |text| text.parse().ok(),
        show: T::to_string,
    }
}

/// Parses a number that may have thousands separators, as on the status page.
fn parse_grouped(text: &str) -> Option<u64> {
    let Some((first, rest)) = text.split_once(',') else { return text.parse().ok() };
    if !(1..=3).contains(&first.len()) || rest.split(',').any(|group| group.len() != 3) {
        return None;
    }
    text.replace(',', "").parse().ok()
}

/// The format of a size in bytes, with an optional unit.
pub const fn size<T: TryFrom<u64> + TryInto<u64> + Copy>(min: T, max: T) -> Bounds<T> {
    Bounds {
        what: "size",
        examples: &["512KiB", "64MiB", "4GiB"],
        min,
        max,
        read: |text| T::try_from(parse_size(text)?).ok(),
        show: |bytes| show_size((*bytes).try_into().unwrap_or(u64::MAX)),
    }
}

/// The format of a size that must be a multiple of [`BLOCK_BYTES`].
pub(super) const fn blocks(min: u64, max: u64) -> Bounds<u64> {
    Bounds {
        what: "size that is a multiple of 4KiB",
        read: |text| parse_size(text).filter(|bytes| bytes.is_multiple_of(BLOCK_BYTES)),
        ..size(min, max)
    }
}

/// The format of a duration, which requires a unit.
pub(super) const fn time(min: Duration, max: Duration) -> Bounds<Duration> {
    Bounds {
        what: "duration with a unit",
        examples: &["30s", "50ms", "1h"],
        min,
        max,
        read: parse_time,
        show: |time| humantime::format_duration(*time).to_string(),
    }
}

impl<T: PartialOrd + Sync> ValueFormat for Bounds<T> {
    type Value = T;

    fn read(&self, text: &str) -> Option<T> {
        // Test for being inside the range rather than outside it, so that NaN is rejected.
        (self.read)(text).filter(|value| *value >= self.min && *value <= self.max)
    }

    fn show(&self, value: &T) -> String {
        (self.show)(value)
    }

    fn allowed(&self) -> String {
        let example = self.examples.iter().find(|example| self.read(example).is_some());
        let example = example.map(|example| format!(", such as {example:?},")).unwrap_or_default();
        let [min, max] = [&self.min, &self.max].map(|bound| self.show(bound));
        format!("a {}{example} from {min} to {max}", self.what)
    }
}

/// Allows using `Bounds` as a clap value parser.
impl<T: PartialOrd + Clone + Send + Sync + 'static> TypedValueParser for Bounds<T> {
    type Value = T;

    fn parse_ref(
        &self,
        command: &clap::Command,
        argument: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<T, clap::Error> {
        let bounds = self.clone();
        let read = move |text: &str| {
            ValueFormat::read(&bounds, text)
                .ok_or_else(|| format!("expected {}", ValueFormat::allowed(&bounds)))
        };
        read.parse_ref(command, argument, value)
    }
}

/// A format defined by custom parse and display functions, for non-numeric values.
pub(super) struct CustomFormat<T> {
    /// Describes the valid values, as a phrase that completes "expected …".
    pub allowed: &'static str,
    /// See [`ValueFormat::read`].
    pub read: fn(&str) -> Option<T>,
    /// See [`ValueFormat::show`].
    pub show: fn(&T) -> String,
}

impl<T> ValueFormat for CustomFormat<T> {
    type Value = T;

    fn read(&self, text: &str) -> Option<T> {
        (self.read)(text)
    }

    fn show(&self, value: &T) -> String {
        (self.show)(value)
    }

    fn allowed(&self) -> String {
        self.allowed.to_owned()
    }
}

/// A choice between keywords, each mapped to a value.
pub(super) struct Choice<T: 'static>(pub &'static [(&'static str, T)]);

impl<T: Copy + PartialEq + Sync> ValueFormat for Choice<T> {
    type Value = T;

    fn read(&self, text: &str) -> Option<T> {
        self.0.iter().find(|(word, _)| *word == text).map(|(_, value)| *value)
    }

    fn show(&self, value: &T) -> String {
        let found = self.0.iter().find(|(_, it)| it == value);
        found.expect("every `Choice` value has a keyword").0.to_owned()
    }

    fn allowed(&self) -> String {
        let words: Vec<_> = self.0.iter().map(|(word, _)| format!("\"{word}\"")).collect();
        let (last, others) = words.split_last().expect("`Choice` has a keyword");
        format!("{} or {last}", others.join(", "))
    }
}

/// An optional value, with a keyword for `None`. `auto` means a machine-dependent default.
pub(super) struct Optional<F>(pub &'static str, pub F);

impl<F: ValueFormat> ValueFormat for Optional<F> {
    type Value = Option<F::Value>;

    fn read(&self, text: &str) -> Option<Self::Value> {
        if text == self.0 { Some(None) } else { self.1.read(text).map(Some) }
    }

    fn show(&self, value: &Self::Value) -> String {
        value.as_ref().map_or_else(|| self.0.to_owned(), |value| self.1.show(value))
    }

    fn allowed(&self) -> String {
        format!("\"{}\", or {}", self.0, self.1.allowed())
    }
}

/// A comma-separated list, with a keyword for the empty list.
pub(super) struct List<F>(pub &'static str, pub F);

impl<F: ValueFormat> ValueFormat for List<F> {
    type Value = Vec<F::Value>;

    fn read(&self, text: &str) -> Option<Self::Value> {
        if text == self.0 {
            return Some(Vec::new());
        }
        text.split(',').map(|item| self.1.read(item.trim())).collect()
    }

    fn show(&self, values: &Self::Value) -> String {
        let items: Vec<String> = values.iter().map(|value| self.1.show(value)).collect();
        if items.is_empty() { self.0.to_owned() } else { items.join(",") }
    }

    fn allowed(&self) -> String {
        format!("\"{}\", or a comma-separated list of {}", self.0, self.1.allowed())
    }
}

/// Parses a size such as `"64MiB"`, `"10 MB"`, `"1.5g"` or `"4096"`; `None` if it is invalid or
/// overflows 64 bits. As in PostgreSQL and systemd, every unit is a power of 1,024.
pub fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let digits = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let shift = match unit.strip_suffix('b').unwrap_or(unit).trim_start() {
        "" => return number.parse().ok(),
        "k" | "ki" => 10,
        "m" | "mi" => 20,
        "g" | "gi" => 30,
        "t" | "ti" => 40,
        _ => return None,
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    // With three digits, as in "1.024MB", the point may be a thousands separator.
    let scale = [1, 10, 100].get(fraction.len())?;
    let scaled = u128::from(format!("{whole}{fraction}").parse::<u64>().ok()?);
    u64::try_from((scaled << shift) / scale).ok()
}

/// Formats `bytes` in the largest exact unit, so that [`parse_size`] can parse it back.
pub fn show_size(bytes: u64) -> String {
    for (shift, unit) in [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")] {
        if bytes != 0 && bytes.trailing_zeros() >= shift {
            return format!("{}{unit}", bytes >> shift);
        }
    }
    bytes.to_string()
}

/// The block size of WAL writes.
const BLOCK_BYTES: u64 = crate::disk::BLOCK_BYTES as u64;
/// A configured member ID. Members added later get IDs above this range.
pub(super) const ID: Bounds<u64> = count(1, u32::MAX as u64);
/// A `host:port` that other machines can connect to.
pub(super) const ADDRESS: CustomFormat<String> = CustomFormat {
    allowed: "a reachable host (not 0.0.0.0 or ::) and a port from 1 to 65535, such as \
         \"10.0.0.1:7101\"",
    read: |text| check_address(text).is_ok().then(|| text.to_owned()),
    show: String::clone,
};
/// A store revision.
pub const REVISION: Bounds<u64> = Bounds { read: parse_grouped, ..count(0, INDEX_MAX - 1) };
/// Revisions to skip on restore, bounded so that 1,000 restores cannot exhaust the revision space.
pub const SKIPPED_REVISIONS: Bounds<u64> = count(0, INDEX_MAX >> 10);
/// A command timeout.
pub const TIMEOUT: Bounds<Duration> = time(Duration::from_millis(1), WAIT_MAX);
/// A wait time that may also be zero.
pub const TIMEOUT_OR_ZERO: Bounds<Duration> = time(Duration::ZERO, WAIT_MAX);
/// The length of one measurement of the load.
pub const TOP_INTERVAL: Bounds<Duration> = time(
    Duration::from_millis(INTERVAL_MS_MIN as u64),
    Duration::from_millis(INTERVAL_MS_MAX as u64),
);
/// A lease TTL, up to 100 years.
pub const LEASE_TTL: Bounds<Duration> =
    time(Duration::from_secs(LEASE_TTL_S_MIN), Duration::from_secs(USER_TTL_S_MAX));
const YEAR_S: u64 = 31_557_600;
/// The interval between scheduled full backups.
pub const BACKUP_INTERVAL: Bounds<Duration> =
    time(Duration::from_secs(1), Duration::from_secs(YEAR_S));
/// The size of a value.
pub const VALUE_SIZE: Bounds<usize> = size(0, VALUE_BYTES_CEILING);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_duration_has_several_components_and_overflow_is_rejected() {
        for (text, ms) in
            [("5s", 5000), ("1h 30m", 5_400_000), ("1m1s1ms", 61_001), ("1.5 s", 1500)]
        {
            assert_eq!(parse_time(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for text in
            ["", "5", "s", "1x", "18446744073709551615s 1000000000ns", "99999999999999999999s"]
        {
            assert_eq!(parse_time(text), None, "{text}");
        }
        assert_eq!(parse_time("18446744073709551615s"), Some(Duration::from_secs(u64::MAX)));
    }

    #[test]
    fn a_revision_may_have_commas_only_as_thousands_separators() {
        assert_eq!(REVISION.read("1,234,567"), Some(1_234_567));
        for text in ["1,2", ",123", "123,", "1234,567", "1,,234", "1,2345", "1,+23"] {
            assert_eq!(REVISION.read(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn no_text_of_numbers_and_units_panics(
            text in "([0-9]{1,22}(\\.[0-9]{1,12})? ?(ns|us|ms|s|m|h|d|w|M|y)? ?){0,4}",
        ) {
            let whole = parse_time(&text);
            prop_assert!(whole.is_none_or(|time| time <= Duration::MAX));
        }
    }
}
