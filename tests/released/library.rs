//! Lists the public API of the library, one line per item: modules, types, fields, variants,
//! functions with their argument types, and implemented traits.
//!
//! [`lines`] derives the list by parsing the source. It omits items that are hidden from the
//! documentation, and implementations that macros generate.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use harness::files::{files, module};
use quote::ToTokens;
use syn::{Attribute, Fields, Ident, ImplItem, Item, TraitItem, Type, UseTree, Visibility};

use crate::auto_traits;

/// Returns one line for each public item of the library.
pub(crate) fn lines() -> BTreeSet<String> {
    static LINES: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
        let mut library = Library::read(Path::new("src"));
        library.add_module(&[], "quicraft");
        let auto_traits = auto_traits::lines(&library.lines);
        library.lines.extend(auto_traits);
        library.lines
    });
    LINES.clone()
}

/// Corrects a released line. Up to 0.1.3, the records have `&self` for `&mut self`.
pub(crate) fn with_true_receiver(released: &str) -> String {
    let is_affected =
        |method| released.starts_with(&format!("library async fn quicraft::client::{method}("));
    if MUTABLE_IN_0_1_3.into_iter().any(is_affected) {
        released.replacen("(&self", "(&mut self", 1)
    } else {
        released.to_owned()
    }
}

/// The methods that took `&mut self` in 0.1.3.
const MUTABLE_IN_0_1_3: [&str; 9] = [
    "Observer::next",
    "ScanStream::finish",
    "ScanStream::next",
    "SnapshotStream::begin",
    "SnapshotStream::header",
    "SnapshotStream::next",
    "WatchStream::next",
    "WatchStream::next_revision",
    "WatchStream::progress",
];

/// The path of a module or an item, relative to the crate root.
type ItemPath = Vec<String>;

/// A source file. Parsing is slow without optimization, and most files have no part in the API.
struct Module {
    text: String,
    /// The words in the headers of the file's `impl` blocks.
    impl_words: BTreeSet<String>,
    items: OnceCell<&'static [Item]>,
}

impl Module {
    fn read(path: &Path) -> Module {
        let text = fs::read_to_string(path).unwrap();
        let mut impl_words = BTreeSet::new();
        let mut is_header = false;
        for line in text.lines() {
            if is_header || line.starts_with("impl") || line.starts_with("unsafe impl") {
                impl_words.extend(line.split(|c: char| !c.is_alphanumeric()).map(str::to_owned));
                is_header = !line.contains('{');
            }
        }
        Module { text, impl_words, items: OnceCell::new() }
    }

    fn items(&self) -> &'static [Item] {
        self.items.get_or_init(|| {
            let code = self.text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            syn::parse_file(code).unwrap().items.leak()
        })
    }
}

struct Library {
    modules: BTreeMap<ItemPath, Module>,
    lines: BTreeSet<String>,
}

impl Library {
    fn read(root: &Path) -> Library {
        let mut modules = BTreeMap::new();
        for path in files(root, "rs") {
            let name = path.strip_prefix(root).unwrap().to_str().unwrap();
            // Impl blocks in `cli` are not part of the library API.
            if name != "main.rs" && !name.starts_with("cli/") {
                modules.insert(module(name), Module::read(&path));
            }
        }
        Library { modules, lines: BTreeSet::new() }
    }

    /// Returns the `impl` blocks for a type, from all modules.
    fn impls(&self, of: &Item) -> Vec<&'static syn::ItemImpl> {
        let name = name_of(of);
        let mut impls = Vec::new();
        for (at, module) in self.modules.iter().filter(|(_, it)| it.impl_words.contains(&name)) {
            for item in module.items() {
                if let Item::Impl(found) = item
                    && let Type::Path(self_type) = &*found.self_ty
                    && last(&self_type.path).is_some_and(|it| *it == name)
                    && self.find(at, &name).is_some_and(|item| std::ptr::eq(item, of))
                {
                    impls.push(found);
                }
            }
        }
        impls
    }

    /// Looks up `name` in module `at`, following imports.
    fn find(&self, at: &[String], name: &str) -> Option<&'static Item> {
        let items = self.modules.get(at)?.items();
        if let Some(item) = items.iter().find(|item| name_of(item) == name) {
            return Some(item);
        }
        let used = items.iter().filter_map(|item| match item {
            Item::Use(item) => Some(leaves(&item.tree)),
            _ => None,
        });
        let (path, alias) = used.flatten().find(|(_, alias)| alias == name)?;
        let (name, module) =
            self.resolve(at, &path)?.split_last().map(|(n, m)| (n.clone(), m.to_vec()))?;
        (module != at || name != alias).then(|| self.find(&module, &name))?
    }

    /// Resolves a path in module `at` to one from the crate root; `None` if it is in another crate.
    fn resolve(&self, at: &[String], path: &[String]) -> Option<ItemPath> {
        let mut resolved = at.to_vec();
        let mut names = path.iter().peekable();
        if names.next_if(|name| *name == "crate").is_some() {
            resolved.clear();
        }
        while let Some(name) = names.next_if(|name| ["self", "super"].contains(&name.as_str())) {
            if name == "super" {
                resolved.pop();
            }
        }
        let is_child = || self.modules.contains_key(&joined(at, &path[0]));
        if names.len() == path.len() && !is_child() {
            return None;
        }
        resolved.extend(names.cloned());
        Some(resolved)
    }

    fn add_module(&mut self, at: &[String], public_path: &str) {
        for item in self.modules[at].items() {
            let Some((visibility, attributes)) = visibility(item) else { continue };
            if !matches!(visibility, Visibility::Public(_)) || is_hidden(attributes) {
                continue;
            }
            match item {
                Item::Use(item) => {
                    for (path, alias) in leaves(&item.tree) {
                        let public_path = format!("{public_path}::{alias}");
                        match self.find(at, &alias) {
                            Some(item) => self.add_item(item, &public_path),
                            None => self.line(format!("{public_path} is {}", path.join("::"))),
                        }
                    }
                }
                Item::Mod(item) => {
                    let name = item.ident.to_string();
                    self.line(format!("mod {public_path}::{name}"));
                    self.add_module(&joined(at, &name), &format!("{public_path}::{name}"));
                }
                _ => self.add_item(item, &format!("{public_path}::{}", name_of(item))),
            }
        }
    }

    fn add_item(&mut self, item: &Item, public_path: &str) {
        match item {
            Item::Struct(item) => {
                self.line(format!(
                    "struct {public_path}{}{}",
                    text(&item.generics),
                    non_exhaustive_suffix(&item.attrs)
                ));
                self.derived(&item.attrs, public_path);
                self.fields(&item.fields, public_path, false);
                if item.fields.iter().all(|field| is_public(&field.vis, &field.attrs)) {
                    let names = item.fields.iter().filter_map(|field| field.ident.as_ref());
                    self.exhaustive(
                        &item.attrs,
                        public_path,
                        names.map(Ident::to_string).collect(),
                    );
                }
            }
            Item::Enum(item) => {
                self.line(format!(
                    "enum {public_path}{}{}",
                    text(&item.generics),
                    non_exhaustive_suffix(&item.attrs)
                ));
                self.derived(&item.attrs, public_path);
                let names = item.variants.iter().map(|variant| variant.ident.to_string());
                self.exhaustive(&item.attrs, public_path, names.collect());
                for variant in item.variants.iter().filter(|it| !is_hidden(&it.attrs)) {
                    let public_path = format!("{public_path}::{}", variant.ident);
                    self.line(format!(
                        "variant {public_path}{}",
                        non_exhaustive_suffix(&variant.attrs)
                    ));
                    self.fields(&variant.fields, &public_path, true);
                }
            }
            Item::Fn(item) => self.function(&item.sig, public_path),
            Item::Const(item) => self.line(format!("const {public_path}: {}", text(&item.ty))),
            Item::Type(item) => self.line(format!("type {public_path} = {}", text(&item.ty))),
            Item::Trait(item) => {
                self.line(format!("trait {public_path}{}", text(&item.generics)));
                for item in &item.items {
                    if let TraitItem::Fn(method) = item {
                        self.function(&method.sig, &format!("{public_path}::{}", method.sig.ident));
                    }
                }
            }
            other => panic!("{public_path}: unsupported kind of public item: {}", text(other)),
        }
        for found in self.impls(item) {
            self.implementation(found, public_path);
        }
    }

    fn implementation(&mut self, found: &syn::ItemImpl, public_path: &str) {
        if let Some((path, _)) = &found.trait_ {
            return self.line(format!("impl {} for {public_path}", text(path)));
        }
        for item in &found.items {
            match item {
                ImplItem::Fn(item) if is_public(&item.vis, &item.attrs) => {
                    self.function(&item.sig, &format!("{public_path}::{}", item.sig.ident));
                }
                ImplItem::Const(item) if is_public(&item.vis, &item.attrs) => {
                    self.line(format!("const {public_path}::{}: {}", item.ident, text(&item.ty)));
                }
                _ => (),
            }
        }
    }

    fn function(&mut self, signature: &syn::Signature, public_path: &str) {
        let arguments = signature.inputs.iter().map(|argument| match argument {
            // `mut self` concerns only the function's body, unlike `&mut self`.
            syn::FnArg::Receiver(receiver) => text(receiver).trim_start_matches("mut ").to_owned(),
            syn::FnArg::Typed(argument) => text(&argument.ty),
        });
        let arguments = arguments.collect::<Vec<_>>().join(", ");
        let is_async = if signature.asyncness.is_some() { "async " } else { "" };
        let result = match &signature.output {
            syn::ReturnType::Default => String::new(),
            syn::ReturnType::Type(_, result) => format!(" -> {}", text(result)),
        };
        let generics = text(&signature.generics);
        self.line(format!("{is_async}fn {public_path}{generics}({arguments}){result}"));
    }

    fn derived(&mut self, attributes: &[Attribute], public_path: &str) {
        for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident("derive")) {
            let _ = attribute.parse_nested_meta(|meta| {
                let name = text(&meta.path);
                // The serde implementations are internal, and not part of the API.
                if !["Serialize", "Deserialize"].contains(&name.as_str()) {
                    self.line(format!("impl {name} for {public_path}"));
                }
                Ok(())
            });
        }
    }

    /// Records all members of an exhaustive type, because adding a member breaks callers.
    fn exhaustive(&mut self, attributes: &[Attribute], public_path: &str, members: Vec<String>) {
        if non_exhaustive_suffix(attributes).is_empty() && !members.is_empty() {
            self.line(format!("all of {public_path}: {}", members.join(", ")));
        }
    }

    fn fields(&mut self, fields: &Fields, public_path: &str, all: bool) {
        for (at, field) in fields.iter().enumerate() {
            if all || is_public(&field.vis, &field.attrs) {
                let name = field.ident.as_ref().map_or(at.to_string(), Ident::to_string);
                self.line(format!("field {public_path}.{name}: {}", text(&field.ty)));
            }
        }
    }

    fn line(&mut self, line: String) {
        self.lines.insert(format!("library {line}"));
    }
}

fn joined(at: &[String], name: &str) -> ItemPath {
    at.iter().cloned().chain([name.to_owned()]).collect()
}

fn last(path: &syn::Path) -> Option<&Ident> {
    path.segments.last().map(|segment| &segment.ident)
}

fn name_of(item: &Item) -> String {
    let name = match item {
        Item::Struct(item) => &item.ident,
        Item::Enum(item) => &item.ident,
        Item::Fn(item) => &item.sig.ident,
        Item::Const(item) => &item.ident,
        Item::Type(item) => &item.ident,
        Item::Trait(item) => &item.ident,
        _ => return String::new(),
    };
    name.to_string()
}

fn visibility(item: &Item) -> Option<(&Visibility, &[Attribute])> {
    Some(match item {
        Item::Use(item) => (&item.vis, &item.attrs),
        Item::Mod(item) => (&item.vis, &item.attrs),
        Item::Struct(item) => (&item.vis, &item.attrs),
        Item::Enum(item) => (&item.vis, &item.attrs),
        Item::Fn(item) => (&item.vis, &item.attrs),
        Item::Const(item) => (&item.vis, &item.attrs),
        Item::Type(item) => (&item.vis, &item.attrs),
        Item::Trait(item) => (&item.vis, &item.attrs),
        _ => return None,
    })
}

/// Flattens a `use` tree into its paths, each with the name under which it is imported.
fn leaves(tree: &UseTree) -> Vec<(ItemPath, String)> {
    let inner = |name: &Ident, tree| {
        let leaves = leaves(tree).into_iter();
        leaves.map(|(path, alias)| ([vec![name.to_string()], path].concat(), alias)).collect()
    };
    match tree {
        UseTree::Path(path) => inner(&path.ident, &path.tree),
        UseTree::Name(name) => vec![(vec![name.ident.to_string()], name.ident.to_string())],
        UseTree::Rename(name) => vec![(vec![name.ident.to_string()], name.rename.to_string())],
        UseTree::Group(group) => group.items.iter().flat_map(leaves).collect(),
        UseTree::Glob(_) => Vec::new(),
    }
}

fn is_public(visibility: &Visibility, attributes: &[Attribute]) -> bool {
    matches!(visibility, Visibility::Public(_)) && !is_hidden(attributes)
}

/// Whether an item is internal. A former name is hidden from the docs, but is part of the API.
fn is_hidden(attributes: &[Attribute]) -> bool {
    let has = |part| attributes.iter().any(|attribute| text(attribute).contains(part));
    has("doc(hidden)") && !has("Former name")
}

/// Returns the suffix that marks a `#[non_exhaustive]` item, or an empty string.
fn non_exhaustive_suffix(attributes: &[Attribute]) -> &'static str {
    match attributes.iter().any(|attribute| attribute.path().is_ident("non_exhaustive")) {
        true => ", and more",
        false => "",
    }
}

/// Formats tokens with spaces only between words and after commas and single colons.
fn text(code: &impl ToTokens) -> String {
    let mut text = String::new();
    let code = code.to_token_stream().to_string();
    let mut chars = code.chars().peekable();
    while let Some(c) = chars.next() {
        let is_word = |c: char| c.is_alphanumeric() || c == '_';
        let joins = |before: Option<char>, after: Option<&char>| {
            before.is_some_and(is_word) && after.is_some_and(|after| is_word(*after))
        };
        let is_after_comma = text.ends_with([',', ':']) && !text.ends_with("::");
        if c != ' ' || joins(text.chars().last(), chars.peek()) || is_after_comma {
            text.push(c);
        }
    }
    text
}
