//! Computes the import graph between source files, following paths through re-exports.

use std::collections::{BTreeMap, BTreeSet};

use super::source::Source;
use crate::files::module;

/// An index of the source files that resolves their imports.
pub(crate) struct Imports<'a> {
    /// The source files, keyed by module path from the crate root.
    files: BTreeMap<Vec<String>, &'a Source>,
}

impl<'a> Imports<'a> {
    pub(crate) fn of(house: &'a [Source]) -> Imports<'a> {
        Imports { files: house.iter().map(|source| (module(&source.name), source)).collect() }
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
        let passed_on = file.passed_on.iter().find(|(_, as_name)| Some(as_name) == name);
        match passed_on {
            // Re-export chains are short, and a cycle of re-exports would not compile.
            Some((path, _)) if hops < 8 => self.file_of(path, file, hops + 1).or(Some(&file.name)),
            Some(_) | None => Some(&file.name),
        }
    }
}

/// Finds import cycles between files, and between modules (a file with the directory of its name).
/// A directory's `mod` file is ignored, because its submodules use its definitions.
pub(crate) fn circles(house: &[Source]) -> BTreeSet<Vec<&str>> {
    let imports = Imports::of(house);
    let names: BTreeSet<&str> = house.iter().map(|source| source.name.as_str()).collect();
    let is_front = |name: &str| name.ends_with("mod.rs");
    let with_folder = |name: &'_ str| {
        let folders = name.match_indices('/').map(|(end, _)| format!("{}.rs", &name[..end]));
        folders.filter_map(|file| names.get(file.as_str()).copied()).next()
    };
    let has_folder = |name: &str| {
        let folder = format!("{}/", name.trim_end_matches(".rs"));
        names.iter().any(|other| other.starts_with(&folder))
    };
    let (mut files, mut parts) = (BTreeMap::new(), BTreeMap::<&str, BTreeSet<&str>>::new());
    for source in house.iter().filter(|source| !is_front(&source.name)) {
        let targets = imports.from(source);
        let from = with_folder(&source.name).unwrap_or(&source.name);
        let to = targets.iter().map(|name| with_folder(name).unwrap_or(name));
        parts.entry(from).or_default().extend(to.filter(|to| *to != from && !is_front(to)));
        // A file and its submodules are one unit, and may import from each other.
        if !has_folder(&source.name) {
            files.insert(source.name.as_str(), targets);
        }
    }
    circles_of(&files).into_iter().chain(circles_of(&parts)).collect()
}

fn circles_of<'a>(next: &BTreeMap<&'a str, BTreeSet<&'a str>>) -> BTreeSet<Vec<&'a str>> {
    let reached: BTreeMap<&str, BTreeSet<&str>> =
        next.keys().map(|name| (*name, reach(name, next))).collect();
    let circle = |(name, all): (&&'a str, &BTreeSet<&'a str>)| -> Vec<&'a str> {
        all.iter().copied().filter(|other| reached[other].contains(name)).collect()
    };
    reached.iter().map(circle).filter(|circle| circle.len() > 1).collect()
}

fn reach<'a>(from: &str, next: &BTreeMap<&'a str, BTreeSet<&'a str>>) -> BTreeSet<&'a str> {
    let (mut reached, mut ahead) = (BTreeSet::new(), vec![from]);
    while let Some(name) = ahead.pop() {
        for (other, _) in
            next.get(name).into_iter().flatten().filter_map(|to| next.get_key_value(to))
        {
            if reached.insert(*other) {
                ahead.push(other);
            }
        }
    }
    reached
}
