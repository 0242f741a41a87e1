//! Parses a point in the history: a revision, a timestamp, or a duration before now.
//!
//! A timestamp without a time zone is rejected, because the user's machine, the logs that the
//! timestamp was copied from, and the nodes may all use different time zones.

use std::time::{Duration, SystemTime};

use crate::client::{Client, Error, Revision};
use crate::config::{REVISION, ValueFormat, parse_time};

/// A point in the store's history, as given to `--at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Moment {
    Revision(u64),
    Time(SystemTime),
    Ago(Duration),
}

impl Moment {
    /// Parses a revision, duration or timestamp. The error describes the accepted forms.
    pub(crate) fn parse(text: &str) -> Result<Moment, String> {
        if let Some(revision) = REVISION.read(text) {
            return Ok(Moment::Revision(revision));
        }
        if let Some(ago) = parse_time(text) {
            return Ok(Moment::Ago(ago));
        }
        let (time, zone) = split_zone(text);
        let time = humantime::parse_rfc3339_weak(time).map_err(|_| {
            "expected a revision, a timestamp such as 2026-01-31T12:00:00Z, or an age such as 10m"
        })?;
        let Some(east) = zone else {
            return Err(format!(
                "the time zone is missing: {text}Z is UTC, and {text}+02:00 is two hours ahead of \
                 UTC"
            ));
        };
        // Convert to UTC by applying the zone's offset.
        let ahead = Duration::from_secs(east.unsigned_abs() * 60);
        let time = if east < 0 { time.checked_add(ahead) } else { time.checked_sub(ahead) };
        match time {
            Some(time) if time <= SystemTime::now() => Ok(Moment::Time(time)),
            _ => Err("the timestamp is in the future".to_owned()),
        }
    }

    /// Resolves to the revision that was current at this point. Fails with [`Error::BeforeHistory`]
    /// if that time has been compacted.
    pub(crate) async fn revision(self, client: &Client) -> Result<Revision, Error> {
        match self {
            Moment::Revision(revision) => Ok(revision),
            Moment::Time(time) => client.revision_at(time).await,
            Moment::Ago(ago) => client.revision_ago(ago).await,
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
    fn a_moment_is_a_revision_a_time_or_a_while_ago() {
        assert_eq!(Moment::parse("17"), Ok(Moment::Revision(17)));
        assert_eq!(Moment::parse("10m"), Ok(Moment::Ago(Duration::from_secs(600))));
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(86_400);
        for text in [
            "1970-01-02T00:00:00Z",
            "1970-01-02 00:00:00z",
            "1970-01-02T02:00:00+02:00",
            "1970-01-02 02:00:00 +0200",
            "1970-01-01T18:30:00.000-05:30",
        ] {
            assert_eq!(Moment::parse(text), Ok(Moment::Time(time)), "{text}");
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
            let error = Moment::parse(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
