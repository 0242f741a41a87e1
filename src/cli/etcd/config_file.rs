//! Reads etcd's YAML configuration file into the values of the corresponding flags.
//!
//! A top-level key has the name of its flag, except for the TLS settings, which are nested in two
//! sections. A duration may be an integer of nanoseconds, as programs that marshal Go types write.
//!
//! A file has the same meaning as in etcd. It is rejected if etcd would ignore a restriction on
//! access, or if a restriction has a name that Quicraft cannot represent.

mod document;
mod libyaml;

use std::fs::File;
use std::path::Path;

use self::document::{Document, Entry, Node, effective};
use super::flags::{Flag, Treatment};
use super::options::{CLIENT_RESTRICTIONS, PEER_RESTRICTIONS};
use super::values::{self, Values};
use crate::cli::console::{Failure, Result};
use crate::text_input;

pub(super) fn read(path: &Path) -> Result<Values> {
    let text = File::open(path).and_then(text_input::read_settings);
    parse(path, &text.map_err(Failure::io("read", path))?)
}

/// Parses the text of a file. `path` is used only in messages.
pub(super) fn parse(path: &Path, text: &str) -> Result<Values> {
    let document = Document::load(text).map_err(|it| syntax(path, it.line, &it.reason))?;
    let mut reader = Reader { path, values: Values::default() };
    match document.root {
        Node::Mapping(entries) => {
            for entry in effective(&entries) {
                reader.top_level(entry)?;
                reader.check_replaced_sections(entry, &entries)?;
            }
        }
        Node::Null => {}
        _ => return Err(syntax(path, 1, "expected lines such as `name: default`")),
    }
    if let Some(line) = document.ignored_line {
        let path = path.display();
        reader.values.warnings.push(format!("{path}:{line}: only the first document is read"));
    }
    Ok(reader.values)
}

/// Assigns the entries to flags.
struct Reader<'a> {
    path: &'a Path,
    values: Values,
}

impl Reader<'_> {
    fn top_level(&mut self, entry: &Entry) -> Result {
        // etcd ignores the case of keys.
        let key = &*entry.key.to_ascii_lowercase();
        let is_tls = TLS_KEYS.iter().any(|(_, flags)| flags.contains(&key));
        match (section_side(entry), &entry.value) {
            (_, Node::Null) => Ok(()),
            (Some(side), Node::Mapping(entries)) => {
                effective(entries).try_for_each(|entry| self.tls(side, entry))
            }
            (Some(_), _) => Err(self.error(entry, "must contain keys such as `cert-file`")),
            (None, Node::Mapping(entries)) if key == "discovery-config" => {
                // etcd requires a token if and only if discovery is used.
                let mut tokens = effective(entries).filter(|it| it.has_key("token"));
                tokens.try_for_each(|token| self.set(Flag::find("discovery-token"), token))
            }
            (None, _) if is_tls && !is_set(entry) => Ok(()),
            // etcd ignores these keys, although the author of the file expects a restriction.
            (None, _) if is_restriction(key) && !key.ends_with("crl-file") => {
                let section = TLS_SECTIONS[usize::from(key.starts_with("peer-"))];
                Err(self.error(entry, &format!("is not a top-level key: set it in `{section}`")))
            }
            (None, _) if (is_tls && !is_restriction(key)) || key == "version" => {
                self.set(None, entry)
            }
            (None, _) => self.set(Flag::find(key), entry),
        }
    }

    /// Reads an entry of the section at index `side` of [`TLS_SECTIONS`].
    fn tls(&mut self, side: usize, entry: &Entry) -> Result {
        match tls_flag(side, entry) {
            Some("") if !is_set(entry) => Ok(()),
            name => self.set(name.and_then(Flag::find_setting), entry),
        }
    }

    /// Fails if `section` replaces one with the same key, and omits one of its restrictions.
    fn check_replaced_sections(&self, section: &Entry, all: &[Entry]) -> Result {
        let Some(side) = section_side(section) else { return Ok(()) };
        let same_key = all.iter().filter(|other| other.key == section.key);
        let mut entries = same_key.flat_map(|other| effective(other.value.entries()));
        let dropped = entries.find(|entry| {
            tls_flag(side, entry).is_some_and(is_restriction)
                && is_set(entry)
                && !section.value.entries().iter().any(|kept| kept.has_key(&entry.key))
        });
        dropped.map_or(Ok(()), |entry| {
            let why = format!(
                "would be ignored, because line {} replaces the whole section: set it there, or \
                 remove it",
                section.line
            );
            Err(self.error(entry, &why))
        })
    }

    fn set(&mut self, flag: Option<Flag>, entry: &Entry) -> Result {
        let origin = format!("{}:{}: {}", self.path.display(), entry.line, entry.key);
        match flag.map(|flag| (flag, self.set_value(flag, entry, origin.clone()))) {
            Some((flag, result)) if result.is_ok() || flag.row.treatment != Treatment::NoEffect => {
                result
            }
            _ => {
                self.values.warnings.push(format!("{origin} is ignored"));
                Ok(())
            }
        }
    }

    fn set_value(&mut self, flag: Flag, entry: &Entry, origin: String) -> Result {
        let items = match &entry.value {
            Node::Null => return Ok(()),
            Node::Scalar(text) if text.is_empty() => Some(Vec::new()),
            Node::Scalar(text) => return self.values.set(flag, &flag_syntax(flag, text), origin),
            Node::Sequence(items) => items.iter().map(Node::text).collect(),
            Node::Mapping(_) => None,
        };
        let items = items.ok_or_else(|| self.error(entry, "must be a single value or a list"))?;
        if items.is_empty() {
            self.values.unset(flag);
            return Ok(());
        }

        // The node's settings for clients are comma-separated lists without empty items. Dropping
        // or splitting a name would widen access.
        let is_split = CLIENT_RESTRICTIONS.contains(&flag.name);
        let is_changed = |item: &&str| item.trim().is_empty() || (is_split && item.contains(','));
        match items.iter().copied().find(is_changed) {
            Some(item) if is_restriction(flag.name) => {
                Err(self.error(entry, &format!("contains the unsupported name {item:?}")))
            }
            _ => self.values.set_list(flag, &items, origin),
        }
    }

    fn error(&self, entry: &Entry, why: &str) -> Failure {
        syntax(self.path, entry.line, &format!("{} {why}", entry.key))
    }
}

/// The index of an entry's key in [`TLS_SECTIONS`].
fn section_side(entry: &Entry) -> Option<usize> {
    TLS_SECTIONS.iter().position(|section| entry.has_key(section))
}

fn tls_flag(side: usize, entry: &Entry) -> Option<&'static str> {
    TLS_KEYS.iter().find(|(key, _)| entry.has_key(key)).map(|(_, flags)| flags[side])
}

fn is_restriction(flag: &str) -> bool {
    CLIENT_RESTRICTIONS.contains(&flag) || PEER_RESTRICTIONS.contains(&flag)
}

fn is_set(entry: &Entry) -> bool {
    match &entry.value {
        Node::Null => false,
        Node::Scalar(text) => !text.is_empty() && boolean(text) != Some(false),
        Node::Sequence(items) => !items.is_empty(),
        Node::Mapping(_) => true,
    }
}

/// Rewrites a Boolean or a number of YAML 1.1, which etcd follows, in the syntax of a flag.
fn flag_syntax(flag: Flag, text: &str) -> String {
    let rewritten = match flag.placeholder {
        "" => boolean(text).map(|value| value.to_string()),
        "N" => number(text).map(|value| value.to_string()),
        // A negative interval disables a timer, as 0 does.
        "DURATION" => number(text).map(|value| format!("{}ns", value.max(0))),
        _ => None,
    };
    rewritten.unwrap_or_else(|| text.to_owned())
}

fn boolean(text: &str) -> Option<bool> {
    match &*text.to_ascii_lowercase() {
        "y" | "yes" | "on" | "true" => Some(true),
        "n" | "no" | "off" | "false" => Some(false),
        _ => None,
    }
}

/// Parses an integer, or a floating-point number without a fraction, such as `5e+09` or `09`.
fn number(text: &str) -> Option<i128> {
    values::integer(text).or_else(|| {
        let float = text.replace('_', "").parse::<f64>().ok()?;
        (float.fract() == 0.0).then_some(float as i128)
    })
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
    ("allowed-cn", ["client-cert-allowed-cn", "peer-cert-allowed-cn"]),
    ("allowed-hostname", ["client-cert-allowed-hostname", "peer-cert-allowed-hostname"]),
    ("skip-client-san-verification", ["", "peer-skip-client-san-verification"]),
];
