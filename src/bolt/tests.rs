//! Round trips through the bbolt writer and reader, and robustness against malformed input.

use std::collections::BTreeMap;
use std::io;

use proptest::prelude::*;

use super::format::{BRANCH, ENTRY_BYTES, HEADER_BYTES, Header, LEAF, PAGE_BYTES, number};
use super::{Database, Error, Layout, Writer, is_database};
use crate::test_size::test_size;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;
type Buckets = BTreeMap<Vec<u8>, Rows>;

fn file(buckets: &Buckets) -> Vec<u8> {
    let write = |out: &mut dyn io::Write, layout| {
        let mut writer = Writer::new(out, layout).unwrap();
        for (name, rows) in buckets {
            writer.bucket(name).unwrap();
            rows.iter().for_each(|(key, value)| writer.put(key, value).unwrap());
        }
        writer.finish().unwrap()
    };
    let layout = write(&mut io::sink(), Layout::default());
    let mut bytes = Vec::new();
    assert_eq!(write(&mut bytes, layout), layout);
    assert_eq!(bytes.len() as u64, layout.bytes());
    bytes
}

fn rows(bytes: &[u8], bucket: &[u8]) -> Result<Rows, Error> {
    let read = |offset: u64, buffer: &mut [u8]| {
        buffer.copy_from_slice(&bytes[offset as usize..][..buffer.len()]);
        Ok(())
    };
    let mut rows = Rows::new();
    Database::open(bytes.len() as u64, read)?.rows(bucket, |row| {
        assert!(rows.insert(row.key.to_vec(), row.value.to_vec()).is_none());
        Ok::<_, Error>(())
    })?;
    Ok(rows)
}

/// Rows that fill many pages, including some that need overflow pages.
fn many() -> Rows {
    let value = |number: u32| vec![number as u8; if number % 1000 == 7 { 10_000 } else { 30 }];
    (0..20_000_u32).map(|number| (number.to_be_bytes().to_vec(), value(number))).collect()
}

#[test]
fn a_large_bucket_is_read_back() {
    let buckets = Buckets::from([(b"a".to_vec(), many()), (b"b".to_vec(), Rows::new())]);
    let bytes = file(&buckets);
    assert!(is_database(&bytes) && !is_database(b"QUICSNAP"));
    assert_eq!(rows(&bytes, b"a").unwrap(), many());
    assert_eq!(rows(&bytes, b"b").unwrap(), Rows::new());
    assert_eq!(rows(&bytes, b"missing").unwrap(), Rows::new());
}

#[test]
fn every_branch_has_two_children_at_least() {
    // Four 1000-byte keys fill a branch page.
    let mut branches = 0;
    for count in 0..100_u8 {
        let rows = (0..count).map(|number| (vec![number; 1000], vec![0; 3000])).collect();
        let bytes = file(&Buckets::from([(b"a".to_vec(), rows)]));
        let headers = bytes.chunks(PAGE_BYTES).map(Header::decode).enumerate();
        let pages = headers.filter(|(index, header)| header.id == *index as u64);
        for (index, header) in pages.filter(|(_, header)| header.kind == BRANCH) {
            assert!(header.count >= 2, "{count} rows: page {index} has {}", header.count);
            branches += 1;
        }
    }
    assert!(branches > 0, "no file has a branch page");
}

fn row() -> impl Strategy<Value = (Vec<u8>, Vec<u8>)> {
    let bytes = |max| proptest::collection::vec(any::<u8>(), 0..max);
    let key = prop_oneof![bytes(8), bytes(2000)].prop_map(|mut key| {
        key.push(0);
        key
    });
    (key, prop_oneof![8 => bytes(100), 1 => bytes(9000)])
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_size(16, 64)))]

    #[test]
    fn written_files_read_back_equal(
        buckets in proptest::collection::btree_map(
            proptest::collection::vec(any::<u8>(), 1..20),
            proptest::collection::vec(row(), 0..100).prop_map(Rows::from_iter),
            0..5,
        ),
    ) {
        let bytes = file(&buckets);
        for (name, expected) in &buckets {
            prop_assert_eq!(&rows(&bytes, name).unwrap(), expected);
        }
    }

    /// Corrupts random bytes outside the meta pages, whose checksum would stop the parser early.
    #[test]
    fn any_pages_give_rows_or_an_error(
        changes in proptest::collection::vec((2 * PAGE_BYTES..60 * PAGE_BYTES, any::<u8>()), 1..40),
        heads in proptest::collection::vec((2..60_usize, 0..160_usize, any::<u8>()), 0..40),
    ) {
        let row = |number: u32| (number.to_be_bytes().to_vec(), vec![1; 90]);
        let all = (0..2000).map(row).collect();
        let mut bytes = file(&Buckets::from([(b"a".to_vec(), all)]));
        let heads = heads.into_iter().map(|(page, at, byte)| (page * PAGE_BYTES + at, byte));
        for (at, byte) in changes.into_iter().chain(heads) {
            if let Some(target) = bytes.get_mut(at) {
                *target = byte;
            }
        }
        if let Ok(rows) = rows(&bytes, b"a") {
            prop_assert!(rows.len() <= bytes.len() / ENTRY_BYTES);
        }
    }
}

/// The error message for a file modified by `change`, which receives the file's bytes and the
/// offset of the root page (a branch) of its only bucket.
fn refused(change: impl FnOnce(&mut Vec<u8>, usize)) -> String {
    let mut bytes = file(&Buckets::from([(b"a".to_vec(), many())]));
    let pages = bytes.chunks(PAGE_BYTES).enumerate();
    let branches = pages.filter(|(index, page)| {
        let header = Header::decode(page);
        header.id == *index as u64 && header.kind == BRANCH
    });
    let root = branches.map(|(index, _)| index * PAGE_BYTES).next_back().unwrap();
    change(&mut bytes, root);
    rows(&bytes, b"a").unwrap_err().to_string()
}

#[test]
fn corruption_is_reported_with_its_offset() {
    let set = |bytes: &mut Vec<u8>, at: usize, new: &[u8]| {
        bytes[at..at + new.len()].copy_from_slice(new);
    };
    let entry = HEADER_BYTES;
    let cycle = refused(|bytes, root| {
        let own = (root / PAGE_BYTES) as u64;
        set(bytes, root + entry + 8, &own.to_le_bytes());
    });
    assert!(cycle.contains("the pages form a cycle"), "{cycle}");
    let past_end = refused(|bytes, root| set(bytes, root + entry + 8, &[0xff; 8]));
    assert!(past_end.contains("a page is past the end of the file"), "{past_end}");
    let long = refused(|bytes, root| set(bytes, root + 12, &[0xff; 4]));
    assert!(long.contains("a page is too long"), "{long}");
    let twice = refused(|bytes, root| {
        let first = bytes[root + entry + 8..][..8].to_vec();
        set(bytes, root + entry + ENTRY_BYTES + 8, &first);
    });
    assert!(twice.contains("the keys are not in order"), "{twice}");
    // The first leaf page directly follows the free list.
    let row = refused(|bytes, _| {
        assert_eq!(Header::decode(&bytes[3 * PAGE_BYTES..]).kind, LEAF);
        set(bytes, 3 * PAGE_BYTES + entry + 12, &[0xff; 4]);
    });
    assert_eq!(row, "corrupt at offset 12304: a row extends past the end of its page");
    // Make every value on the first leaf page extend to the end of the page.
    let shared = refused(|bytes, _| {
        let page = 3 * PAGE_BYTES;
        let count = Header::decode(&bytes[page..]).count as usize;
        for index in 0..count {
            let at = page + entry + index * ENTRY_BYTES;
            let distance = number(bytes, at + 4, 4) as u32;
            let value = (page + PAGE_BYTES - at) as u32 - distance - 4;
            set(bytes, at + 12, &value.to_le_bytes());
        }
    });
    assert!(shared.contains("rows overlap"), "{shared}");
    let short = refused(|bytes, _| bytes.truncate(10 * PAGE_BYTES));
    assert!(short.contains("the file has the wrong length"), "{short}");
    let meta = refused(|bytes, _| bytes[40] ^= 1);
    assert_eq!(meta, "corrupt at offset 0: the checksum of the meta page is wrong");
    let empty = refused(|bytes, _| bytes.clear());
    assert_eq!(empty, "corrupt at offset 0: the file is truncated");
    let other = refused(|bytes, root| {
        assert_eq!(number(bytes, root, 8), (root / PAGE_BYTES) as u64);
        set(bytes, root + 8, &[16]);
    });
    assert!(other.contains("a page is neither branch nor leaf"), "{other}");
}
