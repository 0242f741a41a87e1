//! Parses a point in the history: a revision, a timestamp, or a duration before now.
//!
//! A timestamp without a time zone is rejected, because the user's machine, the logs that the
//! timestamp was copied from, and the nodes may all use different time zones.

use std::time::{Duration, SystemTime};

use crate::client::{Client, Error, Revision};
use crate::config::{REVISION, ValueFormat, parse_time};

/// A point in the store's history, as given to `--at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HistoryPoint {
    Revision(u64),
    Time(SystemTime),
    Ago(Duration),
}

impl HistoryPoint {
    /// Parses a revision, duration or timestamp. The error describes the accepted forms.
    pub(crate) fn parse(text: &str) -> Result<HistoryPoint, String> {
        let expected =
            "expected a revision, a timestamp such as 2026-01-31T12:00:00Z, or an age such as 10m";
        HistoryPoint::parse_or(text, expected)
    }

    /// Like [`HistoryPoint::parse`], with `expected` as the error for an unknown form.
    pub(crate) fn parse_or(text: &str, expected: &str) -> Result<HistoryPoint, String> {
        if let Some(revision) = REVISION.read(text) {
            return Ok(HistoryPoint::Revision(revision));
        }
        if let Some(ago) = parse_time(text) {
            return Ok(HistoryPoint::Ago(ago));
        }
        let (time, zone) = split_zone(text);
        let time = humantime::parse_rfc3339_weak(time).map_err(|_| expected)?;
        let Some(offset_minutes) = zone else {
            return Err(format!(
                "the time zone is missing: {text}Z is UTC, and {text}+02:00 is two hours ahead of \
                 UTC"
            ));
        };
        // Convert to UTC by applying the zone's offset.
        let ahead = Duration::from_secs(offset_minutes.unsigned_abs() * 60);
        let time =
            if offset_minutes < 0 { time.checked_add(ahead) } else { time.checked_sub(ahead) };
        match time {
            Some(time) if time <= SystemTime::now() => Ok(HistoryPoint::Time(time)),
            _ => Err("the timestamp is in the future".to_owned()),
        }
    }

    /// Resolves to the revision that was current at this point. Fails with [`Error::BeforeHistory`]
    /// if that time has been compacted.
    pub(crate) async fn revision(self, client: &Client) -> Result<Revision, Error> {
        match self {
            HistoryPoint::Revision(revision) => Ok(revision),
            HistoryPoint::Time(time) => client.revision_at(time).await,
            HistoryPoint::Ago(ago) => client.revision_ago(ago).await,
        }
    }
}

/// Splits a timestamp into its local time and its UTC offset in minutes, if it has one.
fn split_zone(text: &str) -> (&str, Option<i64>) {
    if let Some(time) = text.strip_suffix(['Z', 'z']) {
        return (time, Some(0));
    }
    // Skip the date, which also contains `-`.
    let Some((at, sign)) = text.char_indices().skip(DATE_CHARS).find(|(_, c)| "+-".contains(*c))
    else {
        return (text, None);
    };
    let digits = text[at + 1..].replacen(':', "", 1);
    let number = |part: Option<&str>| part?.parse::<u8>().ok().map(i64::from);
    let minutes = match (digits.len(), number(digits.get(..2)), number(digits.get(2..))) {
        (4, Some(hours @ 0..=23), Some(minutes @ 0..=59)) => hours * 60 + minutes,
        _ => return (text, None),
    };
    (text[..at].trim_end(), Some(if sign == '-' { -minutes } else { minutes }))
}

/// Length of a date such as `2026-01-31`.
const DATE_CHARS: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_point_is_a_revision_a_timestamp_or_an_age() {
        assert_eq!(HistoryPoint::parse("17"), Ok(HistoryPoint::Revision(17)));
        assert_eq!(HistoryPoint::parse("10m"), Ok(HistoryPoint::Ago(Duration::from_secs(600))));
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(86_400);
        for text in [
            "1970-01-02T00:00:00Z",
            "1970-01-02 00:00:00z",
            "1970-01-02T02:00:00+02:00",
            "1970-01-02 02:00:00 +0200",
            "1970-01-01T18:30:00.000-05:30",
        ] {
            assert_eq!(HistoryPoint::parse(text), Ok(HistoryPoint::Time(time)), "{text}");
        }
        for (text, reason) in [
            ("", "such as 10m"),
            ("yesterday", "such as 10m"),
            ("-1", "such as 10m"),
            ("99999999999999999999", "such as 10m"),
            ("1970-01-02T00:00:00+2", "such as 10m"),
            ("1970-01-02T00:00:00", "1970-01-02T00:00:00Z is UTC"),
            ("2999-01-01T00:00:00Z", "in the future"),
        ] {
            let error = HistoryPoint::parse(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
