//! Parses and formats human-readable sizes and durations.

use std::time::Duration;

/// Parses a duration such as `"5s"`, `"1h 30m"` or `"1.5 days"`; `None` if invalid or too long.
pub fn parse_time(text: &str) -> Option<Duration> {
    // `humantime` panics if the sum overflows, so parse each component separately.
    let mut sum = Duration::ZERO;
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

/// Parses a size such as `"64MiB"`, `"512 KiB"` or `"4096"`; `None` if it is invalid or overflows
/// 64 bits.
pub fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim();
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let shift = match unit.trim_start() {
        "" | "B" => 0,
        "KiB" => 10,
        "MiB" => 20,
        "GiB" => 30,
        "TiB" => 40,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(1 << shift)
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
