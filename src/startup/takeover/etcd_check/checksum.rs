//! The checksums with which standbys compare their keys at one revision.

use std::collections::BTreeSet;

use crc32fast::Hasher;
use serde::{Deserialize, Serialize};

use crate::proto::command::Revision;
use crate::store::{Range, Reader, Row, Unreadable};

/// The sum of the CRCs of all keys. The default belongs to no revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checksum {
    revision: u64,
    pub(crate) sum: u32,
}

impl Checksum {
    /// The checksum of the same store at another readable revision. Reads only the keys that have
    /// changed in between, unless the history is compacted.
    pub(crate) fn at(self, keys: &Reader, revision: u64) -> Result<Checksum, Unreadable> {
        let (first, last) = (self.revision.min(revision), self.revision.max(revision));
        if first < keys.oldest().0.max(1) {
            return Ok(Checksum { revision, sum: sum(keys.scan(Range::ALL, Revision(revision)))? });
        }
        let changes = keys.changes_within(Revision(first)..=Revision(last));
        let changed: BTreeSet<_> = changes.map(|change| change.key()).collect();
        let sum_at = |at| sum(changed.iter().filter_map(|key| keys.row(key, Revision(at))));
        let sum = self.sum.wrapping_sub(sum_at(self.revision)?).wrapping_add(sum_at(revision)?);
        Ok(Checksum { revision, sum })
    }
}

fn sum<'a>(mut rows: impl Iterator<Item = Row<'a>>) -> Result<u32, Unreadable> {
    rows.try_fold(0_u32, |sum, row| Ok(sum.wrapping_add(crc(row)?)))
}

fn crc(row: Row<'_>) -> Result<u32, Unreadable> {
    let mut crc = Hasher::new();
    let [key_bytes, value_bytes] = [row.key.len() as u64, row.value.len() as u64];
    let numbers =
        [key_bytes, value_bytes, row.revision.0, row.create_revision.0, row.version, row.lease];
    crc.update(numbers.map(u64::to_le_bytes).as_flattened());
    crc.update(row.key);
    crc.update(&row.value.read()?);
    Ok(crc.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Import, Options, Value};

    #[test]
    fn a_checksum_does_not_depend_on_the_revision_from_which_it_is_derived() {
        let mut import = Import::new(Options::new(16 << 20, 0)).unwrap();
        for number in 2..20_u8 {
            let (key, revision, value) = (&[number % 4], Revision(number.into()), [number]);
            let value = Value::plain(&value);
            let row = Row { key, value, revision, create_revision: revision, version: 1, lease: 0 };
            if number % 7 == 0 { import.delete(key, revision) } else { import.put(&row) }.unwrap();
        }
        let keys = import.reader();
        let all = Vec::from_iter((1..20).map(|at| Checksum::default().at(&keys, at).unwrap()));
        assert_eq!(BTreeSet::from_iter(all.iter().map(|it| it.sum)).len(), all.len());
        let keys = import.finish(Revision(6)).reader();
        for from in &all {
            all[5..].iter().for_each(|to| assert_eq!(from.at(&keys, to.revision).unwrap(), *to));
        }
    }
}
