//! Computes the import graph between source files, following paths through re-exports.

use std::collections::{BTreeMap, BTreeSet};

use harness::files::module;

use super::source::Source;

/// An index of the source files that resolves their imports.
pub(crate) struct Imports<'a> {
    /// The source files, keyed by module path from the crate root.
    files: BTreeMap<Vec<String>, &'a Source>,
}

impl<'a> Imports<'a> {
    pub(crate) fn of(sources: &'a [Source]) -> Imports<'a> {
        Imports { files: sources.iter().map(|source| (module(&source.name), source)).collect() }
    }

    /// Returns the names of the other files that `source` imports from.
    pub(crate) fn from(&self, source: &Source) -> BTreeSet<&'a str> {
        let targets = source.paths.iter().filter_map(|path| self.file_of(path, source, 0));
        targets.filter(|name| *name != source.name).collect()
    }

    /// Returns the file that defines the target of a path, if that file is in this crate.
    fn file_of(&self, path: &[String], user: &Source, hops: usize) -> Option<&'a str> {
        let is_absolute = path.first()? == "crate";
        // A relative path, such as `child::Thing` in the file of the parent module.
        let path =
            if is_absolute { path[1..].to_vec() } else { [&module(&user.name), path].concat() };
        let known = (0..=path.len()).rev().find(|&n| self.files.contains_key(&path[..n]))?;
        let file = self.files[&path[..known]];
        if !is_absolute && file.name == user.name {
            return None;
        }
        let name = path.get(known);
        let reexport = file.reexports.iter().find(|(_, as_name)| Some(as_name) == name);
        match reexport {
            // Re-export chains are short, and a cycle of re-exports would not compile.
            Some((path, _)) if hops < 8 => self.file_of(path, file, hops + 1).or(Some(&file.name)),
            Some(_) | None => Some(&file.name),
        }
    }
}

/// Finds import cycles between sibling modules at any depth. A module includes its submodules, and
/// a file and its own submodules may import from each other.
pub(crate) fn cycles(sources: &[Source]) -> BTreeSet<Vec<&str>> {
    let imports = Imports::of(sources);
    let mut next = BTreeMap::<&str, BTreeSet<&str>>::new();
    for source in sources {
        let from = module(&source.name);
        for to in imports.from(source).into_iter().map(module) {
            let Some(depth) = from.iter().zip(&to).position(|(a, b)| a != b) else { continue };
            let [from, to] = [&from, &to].map(|path| imports.files.get(&path[..=depth]).copied());
            if let Some((from, to)) = from.zip(to) {
                next.entry(&from.name).or_default().insert(&to.name);
            }
        }
    }
    cycles_in(&next)
}

fn cycles_in<'a>(next: &BTreeMap<&'a str, BTreeSet<&'a str>>) -> BTreeSet<Vec<&'a str>> {
    let reached: BTreeMap<&str, BTreeSet<&str>> =
        next.keys().map(|name| (*name, reachable(name, next))).collect();
    let cycle = |(name, all): (&&'a str, &BTreeSet<&'a str>)| -> Vec<&'a str> {
        all.iter().copied().filter(|other| reached[other].contains(name)).collect()
    };
    reached.iter().map(cycle).filter(|cycle| cycle.len() > 1).collect()
}

fn reachable<'a>(from: &str, next: &BTreeMap<&'a str, BTreeSet<&'a str>>) -> BTreeSet<&'a str> {
    let mut reached = BTreeSet::new();
    let mut pending = vec![from];
    while let Some(name) = pending.pop() {
        for (other, _) in
            next.get(name).into_iter().flatten().filter_map(|to| next.get_key_value(to))
        {
            if reached.insert(*other) {
                pending.push(other);
            }
        }
    }
    reached
}
