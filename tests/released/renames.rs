//! Renames that no program can observe, as listed in `renames.txt`: the `Debug` names in wire
//! messages, and the types in library signatures, whose former names remain as aliases.

use std::collections::BTreeSet;
use std::sync::LazyLock;

/// The kind, the former name and the current name of each rename.
static RENAMES: LazyLock<BTreeSet<Vec<&str>>> = LazyLock::new(|| {
    include_str!("renames.txt").lines().map(|line| line.split(' ').collect()).collect()
});

/// Whether `current` contains a released line, apart from such renames.
pub(crate) fn contains(current: &BTreeSet<String>, released: &str) -> bool {
    let kind = match released.split(' ').next() {
        Some("library") => "library",
        _ if released.starts_with(char::is_uppercase) => "wire",
        _ => return current.contains(released),
    };
    current.contains(released) || {
        // A matching line is identical up to the first former name.
        let is_former =
            |word: &&str| RENAMES.range(vec![kind, word]..).next().is_some_and(|it| it[1] == *word);
        let prefix: String = words(released).take_while(|word| !is_former(word)).collect();
        let candidates = current.range(prefix.clone()..);
        candidates.take_while(|it| it.starts_with(&prefix)).any(|it| matches(kind, released, it))
    }
}

fn matches(kind: &str, released: &str, current: &str) -> bool {
    let mut current = words(current);
    let same = |old: &str, new: &str| old == new || RENAMES.contains(&[kind, old, new][..]);
    words(released).all(|old| current.next().is_some_and(|new| same(old, new)))
        && current.next().is_none()
}

/// Splits a line into words and single punctuation characters. The path of a library item is
/// one word, so it never matches a rename: the item must still exist under its released name.
fn words(line: &str) -> impl Iterator<Item = &str> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut rest = line;
    std::iter::from_fn(move || {
        let is_path = rest.starts_with("quicraft::");
        let end = rest.find(|c| !(is_word(c) || is_path && matches!(c, ':' | '.')));
        let end = end.unwrap_or(rest.len()).max(rest.chars().next()?.len_utf8());
        let word;
        (word, rest) = rest.split_at(end);
        Some(word)
    })
}
