//! The skiplist that orders the keys of an arena.
//!
//! It is used to insert new keys, scan and seek; all other operations use the hash index. [`seek`]
//! and [`seek_before`] run on any thread. The writer uses [`Tail`] and [`insert`].
//!
//! # Invariants
//!
//! - A node is fully written before it is linked, from the bottom level up. It is never moved or
//!   unlinked.
//! - Node heights are derived from key hashes, so the list's shape depends only on its keys.
//! - Backward links may temporarily skip nodes that belong to no published revision yet.

use std::cmp::Ordering;
use std::collections::VecDeque;

use super::arena::{Arena, ArenaWriter, Offset};
use super::records::{self, HEIGHT_MAX, Key, Link, Node, ROOT};

/// The first node whose key is `>= key`, or `> key` if `after` is set.
pub(crate) fn seek<'a>(arena: &'a Arena, key: &[u8], after: bool) -> Option<Node<'a>> {
    let gap = Target::new(key, after).descend(arena, |_, _| ());
    Node::at(arena, gap.next)
}

/// The last node whose key is `< key`, or `<= key` if `or_at` is set.
pub(crate) fn seek_before<'a>(arena: &'a Arena, key: &[u8], or_at: bool) -> Option<Node<'a>> {
    let gap = Target::new(key, or_at).descend(arena, |_, _| ());
    Node::at(arena, gap.before).filter(|node| node.at != ROOT)
}

pub(crate) fn first(arena: &Arena) -> Option<Node<'_>> {
    Node::at(arena, Link::load(arena, ROOT, 0).to)
}

pub(crate) fn last(arena: &Arena) -> Option<Node<'_>> {
    let tail = Tail::from_arena(arena);
    Node::at(arena, tail.nodes[0]).filter(|node| node.at != ROOT)
}

/// The first node after `node` that is linked on `level`.
pub(crate) fn next_on(mut node: Node<'_>, level: usize) -> Option<Node<'_>> {
    loop {
        let highest = level.min(node.height() - 1);
        node = Node::at(node.arena, Link::load(node.arena, node.at, highest).to)?;
        if node.height() > level {
            return Some(node);
        }
    }
}

/// The last skiplist node (or the root) on each level, so that appending a key needs no search.
pub(crate) struct Tail {
    nodes: [Offset; HEIGHT_MAX],
    /// The first 8 bytes of the last key, which decide almost every comparison with it.
    prefix: u64,
}

impl Tail {
    /// Finds the tail by walking the skiplist.
    pub(crate) fn from_arena(arena: &Arena) -> Tail {
        let mut nodes = [ROOT; HEIGHT_MAX];
        let mut at = ROOT;
        for level in (0..HEIGHT_MAX).rev() {
            loop {
                let link = Link::load(arena, at, level);
                if link.to.is_null() {
                    break;
                }
                at = link.to;
            }
            nodes[level] = at;
        }
        let prefix = if at == ROOT { 0 } else { records::long_prefix(Node { arena, at }.key()) };
        Tail { nodes, prefix }
    }

    /// Whether `key` sorts after every key in the skiplist.
    #[inline]
    pub(crate) fn precedes(&self, arena: &Arena, key: &[u8]) -> bool {
        match self.prefix.cmp(&records::long_prefix(key)) {
            Ordering::Equal => {
                self.nodes[0] == ROOT || Node { arena, at: self.nodes[0] }.key() < key
            }
            order => order == Ordering::Less,
        }
    }
}

/// What is already known about a new key's position in the skiplist.
pub(crate) enum Hint {
    /// The key belongs at the end ([`Tail::precedes`]).
    Last,
    /// The position found by an earlier search.
    Position(Position),
    /// The position is unknown.
    None,
}

/// Inserts a node for a key that is not in the skiplist yet. Returns `None`, and changes nothing,
/// if the arena is full.
pub(crate) fn insert(
    writer: &mut ArenaWriter,
    tail: &mut Tail,
    key: Key<'_>,
    hint: Hint,
) -> Option<Offset> {
    let height = height(key.hash);
    let target = Target::new(key.bytes, false);
    let mut before = tail.nodes;
    let is_near = |position: &Position| {
        height <= POSITION_LEVELS && position.precedes(writer.arena(), &target)
    };
    match hint {
        Hint::Last => {}
        Hint::Position(position) if is_near(&position) => {
            for (level, &from) in position.before.iter().enumerate().take(height) {
                before[level] = target.walk(writer.arena(), from, level).before;
            }
        }
        Hint::Position(_) | Hint::None => {
            target.descend(writer.arena(), |level, at| before[level] = at);
        }
    }
    let before = &before[..height];
    let node = records::new_node(writer, key.bytes, before)?;
    link(writer, tail, &target, node, before);
    Some(node)
}

/// Links a node after its predecessor on each of its levels.
fn link(
    writer: &mut ArenaWriter,
    tail: &mut Tail,
    target: &Target<'_>,
    node: Offset,
    before: &[Offset],
) {
    for (level, &at) in before.iter().enumerate() {
        if tail.nodes[level] == at {
            tail.nodes[level] = node;
        }
        Link { to: node, prefix: target.prefix }.store(writer, at, level);
    }
    let next = Link::load(writer.arena(), node, 0).to;
    if next.is_null() {
        tail.prefix = records::long_prefix(target.key);
    } else {
        records::set_before(writer, next, node);
    }
}

/// A search for the last node whose key is `< key`, or `<= key` if `or_at` is set.
struct Target<'k> {
    key: &'k [u8],
    prefix: u32,
    or_at: bool,
}

/// The two nodes between which a search stopped, on one level.
///
/// A reader must not load the link of `before` again, because the writer may have pointed it to a
/// new node that precedes the target.
struct Gap {
    /// The last node that does not pass the target, or the root.
    before: Offset,
    /// The node that was found to pass the target, or null at the end of the level.
    next: Offset,
}

impl<'k> Target<'k> {
    fn new(key: &'k [u8], or_at: bool) -> Target<'k> {
        Target { key, prefix: records::prefix(key), or_at }
    }

    /// Searches down from the root, passing the predecessor on each level to `visit`. Returns the
    /// gap on the bottom level.
    fn descend(&self, arena: &Arena, mut visit: impl FnMut(usize, Offset)) -> Gap {
        let mut gap = Gap { before: ROOT, next: Offset::NULL };
        for level in (0..HEIGHT_MAX).rev() {
            gap = self.walk(arena, gap.before, level);
            visit(level, gap.before);
        }
        gap
    }

    /// Advances from `at` along `level` to the last node that does not pass the target.
    fn walk(&self, arena: &Arena, mut at: Offset, level: usize) -> Gap {
        loop {
            let link = Link::load(arena, at, level);
            let advances = !link.to.is_null()
                && match link.prefix.cmp(&self.prefix) {
                    Ordering::Equal => self.precedes(arena, link.to),
                    order => order == Ordering::Less,
                };
            if !advances {
                return Gap { before: at, next: link.to };
            }
            at = link.to;
        }
    }

    /// Whether the key of `node` is below the target key, or equal to it if `or_at` is set.
    fn precedes(&self, arena: &Arena, node: Offset) -> bool {
        let order = Node { arena, at: node }.key().cmp(self.key);
        order == Ordering::Less || (order == Ordering::Equal && self.or_at)
    }
}

/// Finds the insert positions of new keys, interleaving the searches to overlap their cache misses.
/// Skips keys that belong at the end of the skiplist.
pub(crate) fn search<'k>(
    arena: &Arena,
    tail: &Tail,
    keys: impl Iterator<Item = Key<'k>>,
    found: &mut VecDeque<Position>,
) {
    let Some(top) = (0..HEIGHT_MAX).rev().find(|&level| tail.nodes[level] != ROOT) else { return };
    let keys = keys.filter(|key| !tail.precedes(arena, key.bytes));
    let mut searches: Vec<Search<'k>> = keys.map(|key| Search::new(key, top)).collect();
    let mut active = searches.len();
    while active > 0 {
        active = searches.iter_mut().filter_map(|search| search.step(arena)).count();
    }
    found.extend(searches.into_iter().map(|search| search.position));
}

/// The insert position of a new key in the skiplist.
#[derive(Clone, Copy)]
pub(crate) struct Position {
    hash: u64,
    /// The key's predecessors (or the root) on the lowest levels, at the time of the search.
    before: [Offset; POSITION_LEVELS],
}

impl Position {
    /// Whether this position was found for a key with the same hash as `key`.
    pub(crate) fn matches(&self, key: Key<'_>) -> bool {
        self.hash == key.hash
    }

    /// Whether all saved predecessors sort before the target key. False only on a hash collision.
    fn precedes(&self, arena: &Arena, target: &Target<'_>) -> bool {
        self.before.iter().all(|&at| at == ROOT || target.precedes(arena, at))
    }
}

/// The state of one interleaved skiplist search.
struct Search<'k> {
    target: Target<'k>,
    position: Position,
    at: Offset,
    /// The skiplist level being searched, plus one; 0 when the search is finished.
    levels: usize,
    /// Whether the next node is being prefetched because its full key must be compared.
    waits_for_key: bool,
}

impl<'k> Search<'k> {
    fn new(key: Key<'k>, top: usize) -> Search<'k> {
        let position = Position { hash: key.hash, before: [ROOT; POSITION_LEVELS] };
        let target = Target::new(key.bytes, false);
        Search { target, position, at: ROOT, levels: top + 1, waits_for_key: false }
    }

    /// Advances the search until the next likely cache miss. Returns `None` when it is finished.
    fn step(&mut self, arena: &Arena) -> Option<()> {
        while let Some(level) = self.levels.checked_sub(1) {
            let link = Link::load(arena, self.at, level);
            let order = match (link.to.is_null(), link.prefix.cmp(&self.target.prefix)) {
                (false, Ordering::Equal) if !self.waits_for_key => {
                    self.waits_for_key = true;
                    Node { arena, at: link.to }.prefetch();
                    return Some(());
                }
                (false, Ordering::Equal) => self.target.precedes(arena, link.to),
                (is_last, order) => !is_last && order == Ordering::Less,
            };
            self.waits_for_key = false;
            if order {
                self.at = link.to;
                arena.prefetch(link.to, Link::at_level(level));
                return Some(());
            }
            if let Some(before) = self.position.before.get_mut(level) {
                *before = self.at;
            }
            self.levels = level;
        }
        None
    }
}

/// Derives a node's height from its key hash. Each level has 1/4 of the nodes of the level below.
fn height(hash: u64) -> usize {
    // Use the high bits, because the low bits select the hash bucket.
    let zeros = hash.leading_zeros() as usize;
    (1 + zeros / 2).min(HEIGHT_MAX)
}

/// The number of levels stored in a [`Position`]. Few nodes are taller.
const POSITION_LEVELS: usize = 4;
