//! Loads of a database whose history etcd compacts at any point of the load.

use std::cell::Cell;

use super::*;
use crate::bolt::Database;
use crate::migration::builder::Builder;
use crate::migration::load::keys;
use crate::store::Import;

/// Each of 8 keys is put twice, and then the odd ones are deleted. Each put fills a page.
fn history() -> Vec<(RevisionKey, KeyValue)> {
    let puts = (0..16_u8).map(|number| (number % 8, false));
    let deletes = [1, 3, 5, 7].map(|key| (key, true));
    let changes = (2..).zip(puts.chain(deletes));
    let rows = changes.map(|(revision, (key, is_tombstone))| {
        let mut record = KeyValue { key: vec![key].into(), ..KeyValue::default() };
        if !is_tombstone {
            record = KeyValue {
                value: vec![key; 3000].into(),
                create_revision: 2,
                version: 1,
                ..record
            };
        }
        (RevisionKey { revision: Revision(revision), sub: 0, is_tombstone }, record)
    });
    rows.collect()
}

/// The file after a compaction of the whole history has visited the first `count` rows.
fn compacted(count: usize) -> Vec<u8> {
    let is_kept = |index: usize| index >= count || [8, 10, 12, 14].contains(&index);
    let rows = history().into_iter().enumerate().filter(|(index, _)| is_kept(*index));
    let mut file = file_of(&Vec::from_iter(rows.map(|(_, row)| row)));
    file.resize(1 << 20, 0);
    file
}

#[test]
fn a_compaction_that_overtakes_a_load_restores_no_deleted_key() {
    for progress in [[0, 12], [0, 18], [0, 20], [10, 20]] {
        let [before, after] = progress.map(compacted);
        for reads_before in 0.. {
            let reads = Cell::new(0);
            let read = |offset, buffer: &mut [u8]| {
                let file = if reads.get() < reads_before { &before } else { &after };
                reads.set(reads.get() + 1);
                buffer.copy_from_slice(&file[offset as usize..][..buffer.len()]);
                Ok(())
            };
            let mut builder = Builder::unlimited(Import::new(OPTIONS).unwrap(), &Scratch::Memory);
            keys(&Database::open_live(read).unwrap(), None, &mut builder).unwrap();
            let store = builder.import.finish(Revision(21));
            let found = state(&store, 21).into_iter().map(|(key, _, at)| (key[0], at[0]));
            let expected = [(0, 10), (2, 12), (4, 14), (6, 16)];
            assert_eq!(Vec::from_iter(found), expected, "{progress:?} at read {reads_before}");
            if reads.get() <= reads_before {
                break;
            }
        }
    }
}
