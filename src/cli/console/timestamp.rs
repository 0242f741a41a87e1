//! Parses a point in the history: a revision, a timestamp, or a duration before now.
//!
//! A timestamp without a time zone is rejected, because the user's machine, the logs that the
//! timestamp was copied from, and the nodes may all use different time zones. The only zone names
//! are `UTC` and `GMT`, because others such as `CST` are ambiguous.

use std::time::{Duration, SystemTime};

use chrono::DateTime;

use crate::client::{Client, Error, Revision};
use crate::config::{REVISION, ValueFormat};
use crate::text::parse_time;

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
        if let Some(ago) = parse_time(text.strip_suffix(" ago").unwrap_or(text)) {
            return Ok(HistoryPoint::Ago(ago));
        }
        match parse_timestamp(text) {
            Some(time) if time <= SystemTime::now() => Ok(HistoryPoint::Time(time)),
            Some(_) => Err("the timestamp is in the future".to_owned()),
            None if parse_timestamp(&format!("{text}Z")).is_some() => Err(format!(
                "the time zone is missing: {text}Z is UTC, and {text}+02:00 is two hours ahead of \
                 UTC"
            )),
            None => Err(expected.to_owned()),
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

/// Parses a timestamp in one of the [`FORMATS`]. A year before 1970 is a two-digit year or a typo.
fn parse_timestamp(text: &str) -> Option<SystemTime> {
    let text = text.trim().to_ascii_uppercase().replace(',', ".");
    let text = UTC_NAMES.iter().fold(text, |text, name| text.replace(name, "Z"));
    let time = FORMATS.iter().find_map(|format| DateTime::parse_from_str(&text, format).ok())?;
    (time.timestamp() >= 0).then(|| time.into())
}

/// The accepted forms, after commas have become periods and [`UTC_NAMES`] have become `Z`. A space
/// is optional, and `%#z` matches `Z`, `+02`, `+0200` and `+02:00`.
const FORMATS: [&str; 10] = [
    // RFC 3339 and ISO 8601, as printed by Quicraft, `date -I`, Go and databases.
    "%Y-%m-%dT%H:%M:%S%.f %#z",
    "%Y-%m-%d %H:%M:%S%.f %#z",
    "%Y-%m-%dT%H:%M %#z",
    "%Y-%m-%d %H:%M %#z",
    // The name of a backup.
    "%Y%m%dT%H%M%S%.f%#z",
    // A message about a certificate, from Quicraft or OpenSSL.
    "%b %d %H:%M:%S %Y %#z",
    // `date -u`, with 24 or 12 hours.
    "%a %b %d %H:%M:%S %#z %Y",
    "%a %b %d %I:%M:%S %p %#z %Y",
    // `date -R` and HTTP.
    "%a. %d %b %Y %H:%M:%S %#z",
    // systemd.
    "%a %Y-%m-%d %H:%M:%S%.f %#z",
];
/// The first is Go's.
const UTC_NAMES: [&str; 3] = ["+0000 UTC", "UTC", "GMT"];

#[cfg(test)]
mod tests {
    use x509_parser::time::ASN1Time;

    use super::*;
    use crate::backup::format_time;

    /// 2025-02-01T12:05:00Z.
    const UNIX_S: u64 = 1_738_411_500;

    #[track_caller]
    fn assert_time(text: &str, fraction_ns: u32) {
        let time = SystemTime::UNIX_EPOCH + Duration::new(UNIX_S, fraction_ns);
        assert_eq!(HistoryPoint::parse(text), Ok(HistoryPoint::Time(time)), "{text}");
    }

    #[test]
    fn a_history_point_may_be_a_revision_or_an_age() {
        assert_eq!(HistoryPoint::parse("17"), Ok(HistoryPoint::Revision(17)));
        for text in ["10m", "10 min", "9m 60s ago"] {
            assert_eq!(HistoryPoint::parse(text), Ok(HistoryPoint::Ago(Duration::from_mins(10))));
        }
    }

    #[test]
    fn the_timestamps_of_other_programs_are_accepted() {
        for text in [
            "2025-02-01 12:05:00z",
            " 2025-02-01t12:05:00Z\n",
            "2025-02-01 12:05:00+00",
            "2025-02-01 12:05 UTC",
            "2025-02-01 12:05:00 +0000 UTC",
            "2025-02-01 14:05:00 +0200",
            "2025-02-01T14:05+02:00",
            "2025-02-02T01:05:00+13",
            "2025-02-01T06:35:00.000-05:30",
            "20250201T130500+0100",
            "Feb  1 12:05:00 2025 GMT",
            "Sat Feb  1 12:05:00 UTC 2025",
            "Sat Feb  1 12:05:00 PM UTC 2025",
            "Sat, 01 Feb 2025 13:05:00 +0100",
            "Sat 2025-02-01 12:05:00 UTC",
        ] {
            assert_time(text, 0);
        }
        assert_time("2025-02-01T13:05:00,123456789+01:00", 123_456_789);
        assert_time("2025-02-01 12:05:00.5 UTC", 500_000_000);
    }

    #[test]
    fn the_timestamps_that_quicraft_prints_are_accepted() {
        let time = SystemTime::UNIX_EPOCH + Duration::new(UNIX_S, 123_456_000);
        assert_time(&humantime::format_rfc3339_seconds(time).to_string(), 0);
        assert_time(&humantime::format_rfc3339_micros(time).to_string(), 123_456_000);
        assert_time(&format_time(UNIX_S * 1000 + 123), 123_000_000);
        assert_time(&ASN1Time::from_timestamp(UNIX_S.cast_signed()).unwrap().to_string(), 0);
        // The name of a backup, the holder of a lock, and the status page.
        assert_time("20250201T120500.123Z", 123_000_000);
        assert_time("2025-02-01T12:05Z", 0);
        assert_time("2025-02-01 07:05:00 -05:00", 0);
    }

    #[test]
    fn an_ambiguous_or_invalid_time_is_rejected() {
        let assert_error = |text: &str, reason: &str| {
            let error = HistoryPoint::parse(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        };
        for text in [
            "",
            "yesterday",
            "-1",
            "99999999999999999999",
            "2025-02-01",
            "2025-02-01 UTC",
            "12:05:00 +02:00",
            "01/02/2025 12:05 UTC",
            "25-02-01 12:05 UTC",
            "2025-02-30T12:05:00Z",
            "2025-02-01T12-05",
            "2025-02-01T12-05-00.123",
            "2025-02-01T12:05,5Z",
            "2025-02-01T12:05:00+2",
            "2025-02-01T12:05:00+24:00",
            "2025-02-01T12:05:00Z+02:00",
            "2025-02-01 12:05:00 CST",
            "2025-02-01 12:05:00 UTC+02",
            "2025-02-01 12:05:00 +0200 UTC",
            "2025-02-01 02:05:00 PM UTC",
            "Sat Feb  1 09:05:00 -03 2025",
            "Mon Feb  1 12:05:00 UTC 2025",
        ] {
            assert_error(text, "such as 10m");
        }
        assert_error("2025-02-01T12:05:00", "2025-02-01T12:05:00Z is UTC");
        assert_error("2025-02-01 12:05", "2025-02-01 12:05Z is UTC");
        assert_error("2999-01-01T00:00:00Z", "in the future");
    }
}
