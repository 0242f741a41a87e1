//! Reads etcd's YAML configuration file into the values of the corresponding flags.
//!
//! A top-level key has the name of its flag, except for the TLS settings, which are nested in two
//! sections. A duration may be an integer of nanoseconds, as programs that marshal Go types write.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::rc::Rc;

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};

use super::flags::{Flag, Treatment};
use super::values::Values;
use crate::cli::console::{Failure, Result};
use crate::text_input;

pub(super) fn read(path: &Path) -> Result<Values> {
    let text = File::open(path).and_then(text_input::read_settings);
    parse(path, &text.map_err(Failure::io("read", path))?)
}

/// Parses the text of a file. `path` is used only in messages.
pub(super) fn parse(path: &Path, text: &str) -> Result<Values> {
    let mut loader = Loader { path, events: Parser::new_from_str(text), anchors: BTreeMap::new() };
    let mut reader = Reader { path, values: Values::default() };
    match loader.node(0)? {
        Some(Node::Mapping(entries)) => {
            entries.iter().try_for_each(|entry| reader.top_level(entry))?;
        }
        Some(Node::Null) | None => {}
        Some(_) => return Err(syntax(path, 1, "expected lines such as `name: default`")),
    }
    Ok(reader.values)
}

/// A YAML value. Scalars are kept as written, because the flag determines their type.
#[derive(Clone)]
enum Node {
    Null,
    Scalar(Rc<str>),
    Sequence(Rc<[Node]>),
    Mapping(Rc<[Entry]>),
}

struct Entry {
    /// In lower case, because etcd ignores the case of keys.
    key: String,
    line: usize,
    value: Node,
}

impl Node {
    /// The value in the syntax of a flag, or `None` if it is nested.
    fn text(&self) -> Option<String> {
        let scalar = |node: &Node| match node {
            Node::Null => Some(String::new()),
            Node::Scalar(text) => Some(text.to_string()),
            Node::Sequence(_) | Node::Mapping(_) => None,
        };
        match self {
            Node::Sequence(items) => {
                Some(items.iter().map(scalar).collect::<Option<Vec<_>>>()?.join(","))
            }
            _ => scalar(self),
        }
    }
}

/// Builds the first document from the parser's events.
struct Loader<'a> {
    path: &'a Path,
    events: Parser<'a, StrInput<'a>>,
    anchors: BTreeMap<usize, Node>,
}

impl Loader<'_> {
    /// Reads the next value, or returns `None` at the end of a sequence, a mapping or the file.
    fn node(&mut self, depth: usize) -> Result<Option<Node>> {
        Ok(self.located_node(depth)?.map(|(node, _)| node))
    }

    fn located_node(&mut self, depth: usize) -> Result<Option<(Node, usize)>> {
        let path = self.path;
        let Some(event) = self.events.next() else { return Ok(None) };
        let (event, span) = event.map_err(|it| syntax(path, it.marker().line(), it.info()))?;
        let line = span.start.line();
        if depth > DEPTH_MAX {
            return Err(syntax(path, line, "the value is nested too deeply"));
        }
        let (node, anchor) = match event {
            Event::StreamStart | Event::DocumentStart(_) => return self.located_node(depth),
            Event::Scalar(text, style, anchor, _) => {
                let is_null = style == ScalarStyle::Plain && NULLS.contains(&&*text);
                (if is_null { Node::Null } else { Node::Scalar(Rc::from(&*text)) }, anchor)
            }
            Event::SequenceStart(anchor, _) => (self.sequence(depth + 1)?, anchor),
            Event::MappingStart(anchor, _) => (self.mapping(depth + 1)?, anchor),
            Event::Alias(anchor) => {
                // A long value, repeated in a long list, would exhaust the memory.
                let node = self.anchors.get(&anchor).filter(|_| depth == 1).cloned();
                let why = "an alias is supported only as the value of a top-level key";
                (node.ok_or_else(|| syntax(path, line, why))?, 0)
            }
            _ => return Ok(None),
        };
        self.anchors.insert(anchor, node.clone());
        Ok(Some((node, line)))
    }

    fn sequence(&mut self, depth: usize) -> Result<Node> {
        let items = std::iter::from_fn(|| self.node(depth).transpose());
        Ok(Node::Sequence(items.collect::<Result<_>>()?))
    }

    fn mapping(&mut self, depth: usize) -> Result<Node> {
        let mut entries = Vec::new();
        // A key is read at a greater depth, so that it cannot be an alias.
        while let Some((key, line)) = self.located_node(depth + 1)? {
            let key = match key {
                Node::Scalar(key) if &*key != "<<" => key.to_ascii_lowercase(),
                _ => return Err(syntax(self.path, line, "expected the name of a setting")),
            };
            entries.push(Entry { key, line, value: self.node(depth)?.unwrap_or(Node::Null) });
        }
        Ok(Node::Mapping(entries.into()))
    }
}

/// Assigns the entries to flags.
struct Reader<'a> {
    path: &'a Path,
    values: Values,
}

impl Reader<'_> {
    fn top_level(&mut self, entry: &Entry) -> Result {
        let key = entry.key.as_str();
        let is_tls = |name: &str| TLS_KEYS.iter().any(|(_, flags)| flags.contains(&name));
        match (TLS_SECTIONS.iter().position(|section| *section == key), &entry.value) {
            (_, Node::Null) => Ok(()),
            (Some(side), Node::Mapping(entries)) => {
                entries.iter().try_for_each(|entry| self.tls(side, entry))
            }
            (Some(_), _) => Err(self.error(entry, "must contain keys such as `cert-file`")),
            (None, _) if key == "discovery-config" => {
                let flag = Flag::find("discovery-endpoints").expect("the flag is in the table");
                self.values.set(flag, key, format!("{}:{}: {key}", self.path.display(), entry.line))
            }
            // etcd ignores these keys, although the author of the file expects a restriction.
            (None, _) if is_tls(key) && !key.ends_with("crl-file") && is_set(entry) => {
                let section = TLS_SECTIONS[usize::from(key.starts_with("peer-"))];
                Err(self.error(entry, &format!("is not a top-level key: set it in `{section}`")))
            }
            (None, _) if is_tls(key) && !is_set(entry) => Ok(()),
            (None, _) => self.set(Flag::find(key), entry),
        }
    }

    /// Reads an entry of the section at index `side` of [`TLS_SECTIONS`].
    fn tls(&mut self, side: usize, entry: &Entry) -> Result {
        match TLS_KEYS.iter().find(|(key, _)| *key == entry.key).map(|(_, flags)| flags[side]) {
            Some("") if is_set(entry) => {
                Err(self.error(entry, &format!("is not supported in `{}`", TLS_SECTIONS[side])))
            }
            Some("") => Ok(()),
            name => self.set(name.and_then(Flag::find), entry),
        }
    }

    fn set(&mut self, flag: Option<Flag>, entry: &Entry) -> Result {
        let origin = format!("{}:{}: {}", self.path.display(), entry.line, entry.key);
        let Some(flag) = flag else {
            self.values.warnings.push(format!("{origin} is ignored"));
            return Ok(());
        };
        let text = match entry.value.text() {
            Some(text) => text,
            None if flag.row.treatment == Treatment::NoEffect => return Ok(()),
            None => return Err(self.error(entry, "must be a single value or a list")),
        };
        // YAML 1.1, which etcd follows, has more spellings of booleans.
        let text = match text.to_ascii_lowercase().as_str() {
            "" => return Ok(()),
            "y" | "yes" | "on" if flag.is_boolean() => "true".to_owned(),
            "n" | "no" | "off" if flag.is_boolean() => "false".to_owned(),
            _ if flag.placeholder == "DURATION" && text.parse::<u64>().is_ok() => text + "ns",
            _ => text,
        };
        self.values.set(flag, &text, origin)
    }

    fn error(&self, entry: &Entry, why: &str) -> Failure {
        syntax(self.path, entry.line, &format!("{} {why}", entry.key))
    }
}

fn is_set(entry: &Entry) -> bool {
    entry.value.text().is_none_or(|text| !text.is_empty() && !text.eq_ignore_ascii_case("false"))
}

fn syntax(path: &Path, line: usize, why: &str) -> Failure {
    Failure::usage(format!("{}:{line}: {why}", path.display()))
}

const TLS_SECTIONS: [&str; 2] = ["client-transport-security", "peer-transport-security"];
/// The keys in [`TLS_SECTIONS`], with their flag in each section, if there is one.
const TLS_KEYS: [(&str, [&str; 2]); 11] = [
    ("cert-file", ["cert-file", "peer-cert-file"]),
    ("key-file", ["key-file", "peer-key-file"]),
    ("client-cert-file", ["client-cert-file", "peer-client-cert-file"]),
    ("client-key-file", ["client-key-file", "peer-client-key-file"]),
    ("client-cert-auth", ["client-cert-auth", "peer-client-cert-auth"]),
    ("trusted-ca-file", ["trusted-ca-file", "peer-trusted-ca-file"]),
    ("crl-file", ["client-crl-file", "peer-crl-file"]),
    ("auto-tls", ["auto-tls", "peer-auto-tls"]),
    ("allowed-cn", ["", "peer-cert-allowed-cn"]),
    ("allowed-hostname", ["client-cert-allowed-hostname", "peer-cert-allowed-hostname"]),
    ("skip-client-san-verification", ["", "peer-skip-client-san-verification"]),
];
const NULLS: [&str; 5] = ["", "~", "null", "Null", "NULL"];
/// Limits the recursion. etcd's deepest value is at depth 4.
const DEPTH_MAX: usize = 16;
