//! The effective permissions of an etcd user: the union of the permissions of all its roles.
//!
//! Access to a range is allowed only if the permissions together cover all of it. Only `root` may
//! change the membership or the users, compact the history, or read what describes all keys.

use super::{Access, Verb};
use crate::proto::range::{End, KeyRange};
use crate::proto::users::Permission;

/// The effective permissions of an etcd user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    is_root: bool,
    reads: Spans,
    writes: Spans,
}

impl Permissions {
    /// Returns the permissions of `root`, which allow everything.
    pub fn root() -> Permissions {
        Permissions { is_root: true, ..Permissions::default() }
    }

    /// Computes the union of these permissions.
    pub fn of<'a>(permissions: impl Iterator<Item = &'a Permission> + Clone) -> Permissions {
        let ranges = |wanted: fn(&Permission) -> bool| {
            Spans::of(permissions.clone().filter(|it| wanted(it)).map(|it| it.keys.range()))
        };
        Permissions { is_root: false, reads: ranges(|it| it.reads), writes: ranges(|it| it.writes) }
    }

    /// Whether the user may do everything.
    pub fn is_root(&self) -> bool {
        self.is_root
    }

    /// The key ranges that all of these permissions allow reading; `None` if none limits them.
    pub fn readable_by_all<'a>(all: impl Iterator<Item = &'a Permissions>) -> Option<Vec<Span>> {
        all.filter(|it| !it.is_root).map(|it| it.reads.0.clone()).reduce(|left, right| {
            let pairs = left.iter().flat_map(|a| right.iter().map(move |b| (a, b)));
            let common = pairs.map(|(a, b)| ((&a.0).max(&b.0), a.1.iter().chain(&b.1).min()));
            let common = common.filter(|(from, to)| to.is_none_or(|to| *from < to));
            common.map(|(from, to)| (from.clone(), to.cloned())).collect()
        })
    }

    /// The first key after `key` at which a granted range of `verb` starts or ends.
    pub(super) fn next_boundary(&self, verb: Verb, key: &[u8]) -> Option<&[u8]> {
        match verb {
            Verb::Read => self.reads.next_boundary(key),
            Verb::Write => self.writes.next_boundary(key),
            _ => None,
        }
    }

    pub(super) fn allow(&self, access: &Access<'_>) -> bool {
        match access.verb {
            _ if self.is_root => true,
            Verb::Status | Verb::Session | Verb::List => true,
            Verb::Read => self.reads.cover(&access.range),
            Verb::Write => self.writes.cover(&access.range),
            Verb::Monitor
            | Verb::Snapshot
            | Verb::Compact
            | Verb::Join
            | Verb::Manage
            | Verb::Operate => false,
        }
    }
}

/// A half-open key range: its first key, and its exclusive end (`None` if unbounded).
pub type Span = (Vec<u8>, Option<Vec<u8>>);

/// Sorted key ranges that neither overlap nor adjoin each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Spans(Vec<Span>);

impl Spans {
    fn of<'a>(ranges: impl Iterator<Item = KeyRange<'a>>) -> Spans {
        let mut all: Vec<Span> = ranges.filter(|range| !range.is_empty()).map(span).collect();
        all.sort();
        let mut merged: Vec<Span> = Vec::new();
        for (from, to) in all {
            match merged.last_mut() {
                Some((_, end)) if ends_by(Some(&from), end) => {
                    if !ends_by(to.as_ref(), end) {
                        *end = to;
                    }
                }
                _ => merged.push((from, to)),
            }
        }
        Spans(merged)
    }

    fn cover(&self, range: &KeyRange<'_>) -> bool {
        let (from, to) = span(*range);
        let after = self.0.partition_point(|(first, _)| *first <= from);
        self.0[..after].last().is_some_and(|(_, end)| ends_by(to.as_ref(), end))
    }

    fn next_boundary(&self, key: &[u8]) -> Option<&[u8]> {
        let ended = self.0.partition_point(|(_, end)| end.as_deref().is_some_and(|end| end <= key));
        let (first, end) = self.0.get(ended)?;
        if key < first.as_slice() { Some(first) } else { end.as_deref() }
    }
}

/// Whether the upper bound `to` is at most `end`, where `None` means unbounded.
fn ends_by(to: Option<&Vec<u8>>, end: &Option<Vec<u8>>) -> bool {
    match (to, end) {
        (_, None) => true,
        (None, Some(_)) => false,
        (Some(to), Some(end)) => to <= end,
    }
}

fn span(range: KeyRange<'_>) -> Span {
    // Keys are never empty, so the smallest possible key is a single zero byte.
    let from = if range.from.is_empty() { &[0] } else { range.from };
    let to = match range.to {
        End::One => Some([from, &[0]].concat()),
        End::Before(end) => Some(end.to_vec()),
        End::Open => None,
    };
    (from.to_vec(), to)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permission(kind: &str, range: KeyRange<'_>) -> Permission {
        let reads = kind.contains('r');
        let writes = kind.contains('w');
        Permission { reads, writes, keys: range.into() }
    }

    #[test]
    fn permissions_cover_a_range_together_or_not_at_all() {
        let between = |from: &'static str, to: &'static str| {
            KeyRange::between(from.as_bytes(), Some(to.as_bytes()))
        };
        let all = [
            permission("r", between("f", "k")),
            permission("rw", between("b", "d")),
            permission("r", between("d", "g")),
            permission("r", KeyRange::key(b"x")),
            permission("r", between("q", "p")),
        ];
        let permissions = Permissions::of(all.iter());
        let may = |verb, range| permissions.allow(&Access::range(verb, range));
        assert!(may(Verb::Read, between("b", "k")), "three adjacent permissions");
        assert!(may(Verb::Read, KeyRange::key(b"x")) && may(Verb::Read, between("x", "x\0")));
        assert!(!may(Verb::Read, between("b", "l")) && !may(Verb::Read, between("a", "c")));
        assert!(!may(Verb::Read, between("j", "y")) && !may(Verb::Read, KeyRange::key(b"k")));
        assert!(may(Verb::Write, between("b", "d")) && !may(Verb::Write, between("b", "e")));
    }

    #[test]
    fn an_open_range_needs_an_open_permission() {
        let one = [permission("rw", KeyRange::key(b"a"))];
        let end = [permission("rw", KeyRange::between(b"a", None))];
        let all = [permission("rw", KeyRange::ALL)];
        let may = |permissions: &[Permission], range| {
            Permissions::of(permissions.iter()).allow(&Access::range(Verb::Read, range))
        };
        let from_a = KeyRange::between(b"a", None);
        assert!(!may(&one, from_a) && may(&end, from_a) && may(&all, from_a));
        assert!(!may(&end, KeyRange::ALL) && may(&all, KeyRange::ALL));
        assert!(may(&all, KeyRange::between(b"\0", None)), "etcd's notation for all keys");
    }

    #[test]
    fn only_root_changes_more_than_keys() {
        let all = [permission("rw", KeyRange::ALL)];
        for verb in [Verb::Monitor, Verb::Snapshot, Verb::Compact, Verb::Join, Verb::Manage] {
            assert!(!Permissions::of(all.iter()).allow(&Access::all(verb)), "{verb:?}");
            assert!(Permissions::root().allow(&Access::all(verb)), "{verb:?}");
        }
        assert!(Permissions::default().allow(&Access::all(Verb::Status)));
        assert!(!Permissions::default().allow(&Access::key(Verb::Read, b"a")));
    }
}
