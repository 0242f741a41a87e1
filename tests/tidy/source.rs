//! Parses the source files and collects the imports and paths that each file uses.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use harness::files::{files, module};
use syn::visit::{self, Visit};

/// A parsed Rust source file.
pub(crate) struct Source {
    /// The file's path relative to `src`.
    pub(crate) name: String,
    pub(crate) text: String,
    /// The segments of every path in `use` items and in code, with `super` and `self` resolved.
    pub(crate) paths: BTreeSet<Vec<String>>,
    /// The original path and the exported name of each `pub use` re-export.
    pub(crate) reexports: Vec<(Vec<String>, String)>,
    pub(crate) has_unsafe: bool,
}

/// Returns all files in `src`, except for test files.
pub(crate) fn source_tree() -> &'static [Source] {
    static SOURCES: LazyLock<Vec<Source>> = LazyLock::new(|| {
        let root = Path::new("src");
        let is_test = |path: &Path| path.iter().any(|part| part == "tests" || part == "tests.rs");
        let paths = files(root, "rs").into_iter().filter(|path| !is_test(path));
        paths.map(|path| Source::read(root, &path)).collect()
    });
    &SOURCES
}

impl Source {
    fn read(root: &Path, path: &Path) -> Source {
        let text = fs::read_to_string(path).unwrap();
        let name = path.strip_prefix(root).unwrap().to_str().unwrap().to_owned();
        let parsed = syn::parse_file(&text).unwrap_or_else(|error| panic!("{name}: {error}"));
        let mut reader = Reader { module: module(&name), ..Reader::default() };
        reader.visit_file(&parsed);
        let Reader { paths, reexports, has_unsafe, .. } = reader;
        Source { name, text, paths, reexports, has_unsafe }
    }

    /// The top-level module of the file: its directory in `src`, or the file name if it has none.
    pub(crate) fn top_module(&self) -> &str {
        self.name.split('/').next().unwrap_or_default()
    }
}

#[derive(Default)]
struct Reader {
    module: Vec<String>,
    /// The number of inline modules that enclose the current position in the file.
    depth: usize,
    paths: BTreeSet<Vec<String>>,
    reexports: Vec<(Vec<String>, String)>,
    has_unsafe: bool,
}

impl Reader {
    /// Resolves `self` and `super`, so that the path starts with `crate`. Other paths are
    /// unchanged.
    fn resolve(&self, path: &[String]) -> Vec<String> {
        let mut names = path.iter().peekable();
        let mut base = match names.peek().map(|first| first.as_str()) {
            Some("crate") => Vec::new(),
            Some("self" | "super") => self.module.clone(),
            _ => return path.to_vec(),
        };
        // Inline modules count as part of their file.
        let mut inner = self.depth;
        while let Some(first) = names.next_if(|first| is_keyword(first)) {
            if first == "super" {
                if inner > 0 {
                    inner -= 1;
                } else {
                    base.pop();
                }
            }
        }
        let mut resolved = vec!["crate".to_owned()];
        resolved.extend(base);
        resolved.extend(names.cloned());
        resolved
    }

    fn read_use(&mut self, tree: &syn::UseTree, before: &mut Vec<String>, is_public: bool) {
        match tree {
            syn::UseTree::Path(path) => {
                before.push(path.ident.to_string());
                self.read_use(&path.tree, before, is_public);
                before.pop();
            }
            syn::UseTree::Name(name) => self.add(before, &name.ident, &name.ident, is_public),
            syn::UseTree::Rename(name) => self.add(before, &name.ident, &name.rename, is_public),
            syn::UseTree::Glob(_) => drop(self.paths.insert(self.resolve(before))),
            syn::UseTree::Group(group) => {
                for tree in &group.items {
                    self.read_use(tree, before, is_public);
                }
            }
        }
    }

    fn add(&mut self, before: &[String], name: &syn::Ident, as_name: &syn::Ident, public: bool) {
        let mut path = before.to_vec();
        if name != "self" {
            path.push(name.to_string());
        }
        // A child module can be named without `self`.
        let path = self.resolve(&path);
        if public {
            self.reexports.push((path.clone(), as_name.to_string()));
        }
        self.paths.insert(path);
    }
}

fn is_keyword(name: &str) -> bool {
    ["crate", "self", "super"].contains(&name)
}

fn is_for_tests(attributes: &[syn::Attribute]) -> bool {
    attributes.iter().any(|attribute| match &attribute.meta {
        syn::Meta::List(list) => {
            list.path.is_ident("cfg")
                && list.tokens.to_string().split(' ').any(|word| word == "test")
        }
        _ => attribute.path().is_ident("test"),
    })
}

impl<'a> Visit<'a> for Reader {
    fn visit_item_use(&mut self, item: &'a syn::ItemUse) {
        if !is_for_tests(&item.attrs) {
            let is_public = !matches!(item.vis, syn::Visibility::Inherited);
            self.read_use(&item.tree, &mut Vec::new(), is_public);
        }
    }

    fn visit_item_mod(&mut self, item: &'a syn::ItemMod) {
        if !is_for_tests(&item.attrs) {
            self.depth += 1;
            visit::visit_item_mod(self, item);
            self.depth -= 1;
        }
    }

    fn visit_path(&mut self, path: &'a syn::Path) {
        if path.segments.len() > 1 {
            let names: Vec<_> = path.segments.iter().map(|one| one.ident.to_string()).collect();
            self.paths.insert(self.resolve(&names));
        }
        visit::visit_path(self, path);
    }

    fn visit_item_fn(&mut self, item: &'a syn::ItemFn) {
        if !is_for_tests(&item.attrs) {
            visit::visit_item_fn(self, item);
        }
    }

    fn visit_impl_item_fn(&mut self, item: &'a syn::ImplItemFn) {
        if !is_for_tests(&item.attrs) {
            visit::visit_impl_item_fn(self, item);
        }
    }

    fn visit_item_impl(&mut self, item: &'a syn::ItemImpl) {
        self.has_unsafe |= item.unsafety.is_some();
        visit::visit_item_impl(self, item);
    }

    fn visit_expr_unsafe(&mut self, block: &'a syn::ExprUnsafe) {
        self.has_unsafe = true;
        visit::visit_expr_unsafe(self, block);
    }
}
