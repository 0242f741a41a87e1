//! Builds a YAML document by the rules of etcd's parser, `sigs.k8s.io/yaml`.
//!
//! - Only the first document is read, and errors after it are ignored.
//! - The last of several entries with the same key applies.
//! - A merge key (`<<`) inserts its entries in its own position, so they replace earlier entries.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::slice;

use base64::prelude::{BASE64_STANDARD, Engine};

use super::libyaml::{Event, Parser, SyntaxError};

type Result<T> = std::result::Result<T, SyntaxError>;

pub(super) struct Document {
    pub(super) root: Node,
    /// The line of a second document, unless it is empty.
    pub(super) ignored_line: Option<usize>,
}

/// A YAML value. Scalars are kept as written, because the flag determines their type.
#[derive(Clone)]
pub(super) enum Node {
    Null,
    Scalar(Rc<str>),
    Sequence(Rc<[Node]>),
    /// Includes the entries that have been replaced: see [`effective`].
    Mapping(Rc<[Entry]>),
}

#[derive(Clone)]
pub(super) struct Entry {
    pub(super) key: Rc<str>,
    pub(super) line: usize,
    pub(super) value: Node,
}

impl Document {
    pub(super) fn load(text: &str) -> Result<Document> {
        let parser = Parser::new(text);
        let mut loader = Loader { parser, anchors: BTreeMap::new(), alias_bytes: 0 };
        let root = loader.next_node(0)?.map_or(Node::Null, |(root, _)| root);
        // The end of the document.
        loader.parser.next()?;
        let ignored_line = match loader.next_node(0) {
            Ok(None | Some((Node::Null, _))) => None,
            Ok(Some((_, line))) | Err(SyntaxError { line, .. }) => Some(line),
        };
        Ok(Document { root, ignored_line })
    }
}

impl Node {
    /// The text of a scalar, which is empty for null.
    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Node::Null => Some(""),
            Node::Scalar(text) => Some(text),
            Node::Sequence(_) | Node::Mapping(_) => None,
        }
    }

    /// The entries of a mapping. Other nodes have none.
    pub(super) fn entries(&self) -> &[Entry] {
        if let Node::Mapping(entries) = self { entries } else { &[] }
    }
}

impl Entry {
    /// Compares the key without regard to case, as etcd does.
    pub(super) fn has_key(&self, key: &str) -> bool {
        self.key.eq_ignore_ascii_case(key)
    }
}

/// The last entry of each key. They are sorted by key, because that order decides in etcd between
/// keys that differ only in case.
pub(super) fn effective(entries: &[Entry]) -> impl Iterator<Item = &Entry> {
    let mut by_key = BTreeMap::new();
    by_key.extend(entries.iter().map(|entry| (&entry.key, entry)));
    by_key.into_values()
}

struct Loader<'a> {
    parser: Parser<'a>,
    anchors: BTreeMap<String, Node>,
    /// The size of everything that aliases have repeated.
    alias_bytes: usize,
}

impl Loader<'_> {
    /// Reads a value and its line. Returns `None` at the end of a sequence, a mapping or the text.
    fn next_node(&mut self, depth: usize) -> Result<Option<(Node, usize)>> {
        let (event, line) = self.parser.next()?;
        Ok(self.node(event, line, depth)?.map(|node| (node, line)))
    }

    /// Reads the value that starts with `event`.
    fn node(&mut self, event: Event, line: usize, depth: usize) -> Result<Option<Node>> {
        if depth > DEPTH_MAX {
            return Err(error(line, TOO_DEEP));
        }
        let (node, anchor) = match event {
            Event::Scalar { anchor, tag, text, is_plain } => {
                let node = scalar(tag.as_deref(), &text, is_plain);
                (node.ok_or_else(|| error(line, "!!binary is not base64 of UTF-8 text"))?, anchor)
            }
            Event::SequenceStart { anchor } => (self.sequence(depth + 1)?, anchor),
            Event::MappingStart { anchor } => (self.mapping(depth + 1)?, anchor),
            Event::Alias(name) => {
                let unknown = || error(line, &format!("no value before *{name} has that anchor"));
                let node = self.anchors.get(&name).cloned().ok_or_else(unknown)?;
                self.charge_alias(&node, line, depth)?;
                (node, None)
            }
            Event::End => return Ok(None),
        };
        self.anchors.extend(anchor.map(|name| (name, node.clone())));
        Ok(Some(node))
    }

    fn sequence(&mut self, depth: usize) -> Result<Node> {
        let mut items = Vec::new();
        while let Some((item, _)) = self.next_node(depth)? {
            items.push(item);
        }
        Ok(Node::Sequence(items.into()))
    }

    fn mapping(&mut self, depth: usize) -> Result<Node> {
        let mut entries = Vec::new();
        loop {
            let (event, line) = self.parser.next()?;
            let is_merge = matches!(&event, Event::Scalar { tag, text, is_plain, .. }
                if text == "<<" && (*is_plain || tag.as_deref() == Some(MERGE_TAG)));
            let key = match self.node(event, line, depth)? {
                Some(Node::Scalar(key)) => key,
                Some(_) => return Err(error(line, "expected the name of a setting")),
                None => return Ok(Node::Mapping(entries.into())),
            };
            let value = self.next_node(depth)?.map_or(Node::Null, |(value, _)| value);
            if is_merge {
                merge(&mut entries, &value, line)?;
            } else {
                entries.push(Entry { key, line, value });
            }
        }
    }

    /// Limits the size and the depth of the expanded document, which aliases of aliases multiply.
    fn charge_alias(&mut self, node: &Node, line: usize, depth: usize) -> Result<()> {
        self.alias_bytes += size_of::<Entry>() + node.text().map_or(0, str::len);
        if depth > DEPTH_MAX {
            return Err(error(line, TOO_DEEP));
        }
        if self.alias_bytes > ALIAS_BYTES_MAX {
            return Err(error(line, &format!("the aliases repeat over {ALIAS_BYTES_MAX} bytes")));
        }
        match node {
            Node::Null | Node::Scalar(_) => Ok(()),
            Node::Sequence(items) => {
                items.iter().try_for_each(|item| self.charge_alias(item, line, depth + 1))
            }
            Node::Mapping(entries) => entries.iter().try_for_each(|entry| {
                self.alias_bytes += entry.key.len();
                self.charge_alias(&entry.value, line, depth + 1)
            }),
        }
    }
}

/// Returns `None` for invalid binary data.
fn scalar(tag: Option<&str>, text: &str, is_plain: bool) -> Option<Node> {
    let may_be_null = tag.map_or(is_plain, |tag| tag == NULL_TAG);
    if may_be_null && NULLS.contains(&text) {
        return Some(Node::Null);
    }
    if tag == Some(BINARY_TAG) {
        let bytes = BASE64_STANDARD.decode(text.replace('\n', "")).ok()?;
        return Some(Node::Scalar(String::from_utf8(bytes).ok()?.into()));
    }
    Some(Node::Scalar(text.into()))
}

/// Appends the entries of a mapping, or of a list of mappings of which the first has precedence.
fn merge(entries: &mut Vec<Entry>, value: &Node, line: usize) -> Result<()> {
    let mappings = if let Node::Sequence(items) = value { items } else { slice::from_ref(value) };
    for mapping in mappings.iter().rev() {
        let Node::Mapping(merged) = mapping else {
            return Err(error(line, "<< needs a mapping or a list of mappings"));
        };
        entries.extend_from_slice(merged);
    }
    Ok(())
}

fn error(line: usize, reason: &str) -> SyntaxError {
    SyntaxError { line, reason: reason.to_owned() }
}

const NULLS: [&str; 5] = ["", "~", "null", "Null", "NULL"];
const NULL_TAG: &str = "tag:yaml.org,2002:null";
const BINARY_TAG: &str = "tag:yaml.org,2002:binary";
const MERGE_TAG: &str = "tag:yaml.org,2002:merge";
/// Limits the recursion. etcd's deepest value is at depth 4.
const DEPTH_MAX: usize = 64;
const TOO_DEEP: &str = "the value is nested too deeply";
const ALIAS_BYTES_MAX: usize = 16 << 20;
