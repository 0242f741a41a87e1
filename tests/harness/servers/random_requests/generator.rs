//! Generates random requests in protobuf text format, on few keys so that requests overlap.
//!
//! These requests are never generated, because etcd handles them inconsistently:
//! - Transactions that write a key twice without etcd noticing: through an open-ended range, or
//!   by a put in one nested transaction and a delete in a later one.
//! - Reads at revision -1 in a transaction, which etcd rejects only after a compaction.
//! - Compactions before the first write, which etcd rejects only when they are repeated.
//! - Watches from exactly the compacted revision, whose deletions etcd before 3.5.18 loses.

use crate::rng::Rng;

/// A seeded generator of random requests.
pub(crate) struct Generator {
    pub(crate) rng: Rng,
    /// The latest revision seen in a response.
    pub(crate) revision: u64,
    /// The revision of the latest compaction.
    pub(crate) compacted: u64,
}

impl Generator {
    /// Returns a random method name and a request for that method.
    pub(crate) fn request(&mut self) -> (&'static str, String) {
        match self.rng.below(100) {
            0..28 => ("KV/Put", self.put()),
            28..50 => ("KV/Range", self.range()),
            50..56 => ("KV/DeleteRange", self.delete(false)),
            56..84 => ("KV/Txn", self.txn(0)),
            84..87 => {
                let physical = self.maybe_field(300, "physical", &["true"]);
                ("KV/Compact", format!("revision: {}{physical}", self.old_revision().max(2)))
            }
            87..90 => {
                let lease = 1 + self.rng.below(LEASES);
                ("Lease/LeaseGrant", format!("ID: {lease} TTL: {}", lease * TTL_STEP_S))
            }
            90..92 => ("Lease/LeaseRevoke", self.lease()),
            92..97 => ("Lease/LeaseTimeToLive", format!("{} keys: true", self.lease())),
            97..98 => ("Lease/LeaseLeases", String::new()),
            _ => ("Lease/LeaseKeepAlive", self.lease()),
        }
    }

    /// Returns the fields of a random key or key range. The range end may precede the key.
    pub(crate) fn keys(&mut self) -> String {
        let from = self.rng.pick(KEYS).escape_ascii();
        match self.rng.coin() {
            true => format!("key: \"{from}\""),
            false => {
                let to = self.rng.pick(ENDS).escape_ascii();
                format!("key: \"{from}\" range_end: \"{to}\"")
            }
        }
    }

    /// Returns a recent revision, which may be compacted or in the future.
    pub(crate) fn old_revision(&mut self) -> u64 {
        (self.revision + 2).saturating_sub(self.rng.spread(10))
    }

    /// Returns a recent revision or, occasionally, an extreme value that is not a valid revision.
    fn number(&mut self) -> i64 {
        match self.rng.permille(100) {
            true => *self.rng.pick(&[i64::MIN, -2, i64::MAX]),
            false => self.old_revision() as i64,
        }
    }

    fn put(&mut self) -> String {
        let mut text = format!("key: \"{}\"", self.rng.pick(KEYS).escape_ascii());
        text += &self.maybe_field(850, "value", &["\"\"", "\"1\"", "\"2\"", "\"22\"", "\"\\377\""]);
        text += &self.maybe_field(200, "lease", &["1", "2", "3", "4", "5", "6"]);
        text += &self.maybe_field(300, "prev_kv", &["true"]);
        text += &self.maybe_field(60, "ignore_value", &["true"]);
        text + &self.maybe_field(60, "ignore_lease", &["true"])
    }

    fn range(&mut self) -> String {
        let mut text = self.keys();
        if self.rng.permille(200) {
            text += &format!(" revision: {}", self.number());
        }
        text += &self.maybe_field(300, "limit", &["-1", "1", "2", "3"]);
        text += &self.maybe_field(300, "sort_order", &["ASCEND", "DESCEND"]);
        text += &self.maybe_field(300, "sort_target", &["VERSION", "CREATE", "MOD", "VALUE"]);
        text += &self.maybe_field(100, "serializable", &["true"]);
        text += &self.maybe_field(100, "keys_only", &["true"]);
        text += &self.maybe_field(100, "count_only", &["true"]);
        for bound in ["min_mod", "max_mod", "min_create", "max_create"] {
            if self.rng.permille(60) {
                text += &format!(" {bound}_revision: {}", self.number());
            }
        }
        text
    }

    /// Returns a delete request. In a transaction, the range end is always greater than the key.
    fn delete(&mut self, is_in_txn: bool) -> String {
        let previous = self.maybe_field(500, "prev_kv", &["true"]);
        if !is_in_txn {
            return self.keys() + &previous;
        }
        let from = *self.rng.pick(KEYS);
        let to = *self.rng.pick(ENDS);
        let mut text = format!("key: \"{}\"", from.escape_ascii());
        if to > from && self.rng.coin() {
            text += &format!(" range_end: \"{}\"", to.escape_ascii());
        }
        text + &previous
    }

    fn txn(&mut self, depth: u32) -> String {
        let compares: Vec<_> = (0..self.rng.below(3)).map(|_| self.compare()).collect();
        let [success, failure] = [(); 2].map(|()| self.operations(depth));
        format!("compare: [{}] success: [{success}] failure: [{failure}]", compares.join(", "))
    }

    fn operations(&mut self, depth: u32) -> String {
        let mut has_inner = depth == DEPTH_MAX;
        let operations = (0..self.rng.below(4)).map(|_| match self.rng.below(10) {
            0..4 => format!("{{request_put: {{{}}}}}", self.put()),
            4..7 => format!("{{request_range: {{{}}}}}", self.range()),
            7..8 if !has_inner => {
                has_inner = true;
                format!("{{request_txn: {{{}}}}}", self.txn(depth + 1))
            }
            _ => format!("{{request_delete_range: {{{}}}}}", self.delete(true)),
        });
        operations.collect::<Vec<_>>().join(", ")
    }

    /// Returns a comparison. Occasionally its operand does not match its target.
    fn compare(&mut self) -> String {
        let numbers = ["version", "create_revision", "mod_revision", "lease"];
        let index = self.rng.below(5) as usize;
        let target = ["VERSION", "CREATE", "MOD", "LEASE", "VALUE"][index];
        let result = self.rng.pick(&["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]);
        let field = if self.rng.permille(50) { 0 } else { index };
        let operand = match numbers.get(field) {
            None => format!("value: \"{}\"", self.rng.pick(&["", "1", "2", "22"])),
            Some(name @ (&"version" | &"lease")) => {
                format!("{name}: {}", self.rng.below(5) as i64 - 1)
            }
            Some(name) => format!("{name}: {}", self.number()),
        };
        format!("{{{} target: {target} result: {result} {operand}}}", self.keys())
    }

    fn lease(&mut self) -> String {
        format!("ID: {}", 1 + self.rng.below(LEASES + 1))
    }

    /// Returns the field with one of `values` with probability `permille`/1000, or an empty string.
    fn maybe_field(&mut self, permille: u32, field: &str, values: &[&str]) -> String {
        match self.rng.permille(permille) {
            true => format!(" {field}: {}", self.rng.pick(values)),
            false => String::new(),
        }
    }
}

/// All keys, sorted. With more than six keys, etcd's order of rows that tie in a sort is undefined.
pub(crate) const KEYS: &[&[u8]] = &[b"\0", b"a", b"a\0", b"b", b"bb", b"\xff"];
const ENDS: &[&[u8]] = &[b"\0", b"a", b"b", b"bc", b"c\0", b"z", b"\xff\xff"];
/// The number of lease IDs that are granted. Requests also use one more ID, which never exists.
const LEASES: u64 = 5;
/// The step between lease TTLs, large enough that no lease expires and all TTLs stay distinct.
pub(crate) const TTL_STEP_S: u64 = 100_000;
const DEPTH_MAX: u32 = 2;
