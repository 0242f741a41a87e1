//! The parsers of locations, manifests and segments.

use proptest::prelude::*;
use proptest::sample::Index as Position;
use quicraft::backup::{Backup, Error, Location, Mark, Segment, Timeline};
use quicraft::proto::command::Revision;
use quicraft::raft::{EntryKind, Index, Term};
use quicraft::wal::BatchBuilder;

use crate::fixture::assert_contains;

#[test]
fn a_location_has_one_canonical_form() {
    let relative = std::env::current_dir().unwrap().join("backups");
    for (text, canonical) in [
        ("s3://bucket", "s3://bucket"),
        ("s3://bucket/a/b/", "s3://bucket/a/b"),
        ("s3://b/p?region=eu-1&endpoint=https://H:443/", "s3://b/p?endpoint=https://h&region=eu-1"),
        ("s3://b?endpoint=http://[::1]:9000", "s3://b?endpoint=http://[::1]:9000"),
        ("/mnt//backups/./", "/mnt/backups"),
        ("file:///mnt/backups", "/mnt/backups"),
        ("backups", relative.to_str().unwrap()),
    ] {
        let location = Location::parse(text).unwrap();
        assert_eq!(location.to_string(), canonical);
        assert_eq!(Location::parse(canonical).unwrap(), location);
    }
}

#[test]
fn an_invalid_location_is_rejected_without_being_quoted() {
    for (text, reason) in [
        ("s3://key:HIDDEN@bucket/prod", "must not contain credentials"),
        ("s3://key:HI/DDEN?x@bucket/prod", "must not contain credentials"),
        ("s3://b/p?endpoint=https://key:HIDDEN@host", "must not contain credentials"),
        ("s3://b/p?secret_access_key=HIDDEN", "only parameters"),
        ("s3://b/p?endpoint=HIDDEN:9000", "https://HOST:PORT"),
        ("s3://b/p?endpoint=http://HIDDEN:99999", "https://HOST:PORT"),
        ("s3://key:HIDDEN/prod", "s3://BUCKET/PREFIX"),
        ("s3://b/../HIDDEN", "component"),
        ("s3:HIDDEN", "s3://BUCKET/PREFIX"),
        ("gs://HIDDEN/prod", "s3://BUCKET/PREFIX"),
        ("/mnt/HIDDEN\n", "control characters"),
        ("", "1 to 800 bytes"),
    ] {
        let error = Location::parse(text).unwrap_err();
        assert_contains(&error, reason);
        assert!(error.is_usage() && !error.to_string().contains("DDEN"), "{error}");
    }
}

fn backups() -> impl Strategy<Value = Backup> {
    (".{0,20}", any::<[u64; 6]>(), any::<Option<u64>>(), any::<[u8; 16]>()).prop_map(
        |(name, [id, time_ms, index, revision, keys, bytes], parent, digest)| Backup {
            timeline: Timeline { cluster: name.clone(), id },
            name,
            parent,
            time_ms,
            index: Index(index),
            revision: Revision(revision),
            keys,
            bytes,
            digest,
        },
    )
}

fn segments() -> impl Strategy<Value = Segment> {
    let entry = (any::<u64>(), any::<Vec<u8>>(), any::<Option<u64>>());
    (1..1_u64 << 55, prop::collection::vec(entry, 1..8), any::<u64>()).prop_map(
        |(first, entries, time_ms)| {
            let mut builder = BatchBuilder::new(Index(first));
            let mut marks = Vec::new();
            for (term, body, mark) in entries {
                let index = builder.push(Term(term), EntryKind::Command, &body);
                marks.extend(mark.map(|time_ms| Mark { index, time_ms }));
            }
            Segment { batches: vec![builder.finish()], time_ms, marks, state_hash: Some(first) }
        },
    )
}

proptest! {
    #[test]
    fn a_changed_manifest_never_describes_a_different_backup(
        backup in backups(),
        at: Position,
        byte: u8,
    ) {
        let mut json = backup.encode();
        prop_assert_eq!(&Backup::decode(&json, "url").unwrap(), &backup);
        let at = at.index(json.len() - 1);
        prop_assert!(Backup::decode(&json[..at], "url").unwrap_err().is_lost());
        json[at] = byte;
        match Backup::decode(&json, "url") {
            Ok(decoded) => prop_assert_eq!(decoded, backup),
            Err(error) => prop_assert!(error.is_lost()),
        }
    }

    #[test]
    fn a_changed_segment_is_detected(segment in segments(), at: Position, bits in 1..=255_u8) {
        let bytes = segment.encode(9);
        let decoded = Segment::decode(bytes.clone(), 9, "url").unwrap();
        prop_assert_eq!(&decoded.marks, &segment.marks);
        prop_assert_eq!(&decoded.encode(9), &bytes);
        prop_assert!(Segment::decode(bytes.clone(), 8, "url").unwrap_err().is_lost());
        let at = at.index(bytes.len());
        prop_assert!(Segment::decode(bytes.slice(..at), 9, "url").unwrap_err().is_lost());
        let mut changed = bytes.to_vec();
        changed[at] ^= bits;
        prop_assert!(Segment::decode(changed.into(), 9, "url").unwrap_err().is_lost());
    }

    #[test]
    fn a_malformed_segment_with_a_valid_checksum_causes_no_panic(
        segment in segments(),
        changes in prop::collection::vec((8..96_usize, any::<u8>()), 1..4),
        end: Position,
    ) {
        let mut bytes = segment.encode(9).to_vec();
        bytes.truncate(bytes.len() - 32 - end.index(2) * end.index(bytes.len() - 32));
        for (at, byte) in changes {
            bytes.iter_mut().skip(at).take(1).for_each(|old| *old = byte);
        }
        bytes.extend(*blake3::hash(&bytes).as_bytes());
        match Segment::decode(bytes.into(), 9, "url") {
            Ok(decoded) => prop_assert!(decoded.first_index() <= decoded.last_index().next()),
            Err(Error::Version { .. }) => {}
            Err(error) => prop_assert!(error.is_lost()),
        }
    }
}

/// Released formats must stay readable.
#[test]
fn version_1_of_each_format_is_stable() {
    let mut builder = BatchBuilder::new(Index(5));
    builder.push(Term(2), EntryKind::Command, b"body");
    let marks = [4, 6, 7].map(|index| Mark { index: Index(index), time_ms: index * 10 }).into();
    let segment = Segment { batches: vec![builder.finish()], time_ms: 99, marks, state_hash: None };
    let mut expected = b"QCARCSEG\x01\0\0\0\x01\0\0\0".to_vec();
    expected.extend([9_u64, 5, 99, 0, 5, 60, 2].iter().flat_map(|number| number.to_le_bytes()));
    expected.extend([EntryKind::Command as u8, 4, 0, 0, 0].iter().chain(b"body"));
    expected.extend(*blake3::hash(&expected).as_bytes());
    assert_eq!(segment.encode(9), expected);

    let fields = concat!(
        r#"{"version":1,"name":"n","cluster":"prod","timeline":"0000000000000009","parent":null,"#,
        r#""time":"1970-01-01T00:00:01.500Z","time_ms":1500,"index":5,"revision":3,"keys":1,"#,
        r#""bytes":400,"digest":"000102030405060708090a0b0c0d0e0f","checksum":"#,
    );
    let checksum = crc32fast::hash(format!("{fields}0}}").as_bytes());
    let json = format!(r#"{fields}{checksum},"added_later":true}}"#);
    let backup = Backup::decode(json.as_bytes(), "url").unwrap();
    assert_eq!((backup.timeline.id, backup.time_ms, backup.digest[15]), (9, 1500, 15));
}
