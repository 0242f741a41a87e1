//! Parses `node.toml`, recording the line number of each key, and prints a configuration as a file
//! that parses back to the same configuration.

use std::ops::Range;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::forms::{ADDRESS, ID, ValueFormat};
use super::keys::{KEYS, Key, NAME};
use super::{Config, Error, Origin, show_size};
use crate::server::Member;

/// Applies a file's keys and members to the configuration.
pub(super) fn read(config: &mut Config, path: &Path, text: &str) -> Result<(), Error> {
    let reader = ConfigSource { path, text };
    let document = DeTable::parse(text).map_err(|error| reader.syntax_error(&error))?;
    for (key, value) in reader.in_order(document.get_ref()) {
        let name = key.get_ref();
        let origin = reader.origin(key.span());
        if name == "members" {
            let members = reader.members(value)?.into_iter();
            (config.settings.members, config.member_origins) = members.unzip();
        } else if value.get_ref().is_table() {
            let reason = format!(
                "{name} is a table; the only section is [[members]], and all settings go above it"
            );
            return Err(Error::Syntax { origin, reason });
        } else {
            let key = Key::named(name, &origin)?;
            if let Some(first) = config.origins.get(key.name) {
                let reason = format!("duplicate key: {} is already set at {first}", key.name);
                return Err(Error::Syntax { origin, reason });
            }
            config.set(key, &reader.scalar(name, value)?, origin)?;
        }
    }
    Ok(())
}

/// The file's path and text, used to find the line number of an error.
struct ConfigSource<'a> {
    path: &'a Path,
    text: &'a str,
}

impl ConfigSource<'_> {
    fn origin(&self, span: Range<usize>) -> Origin {
        let before = &self.text.as_bytes()[..span.start.min(self.text.len())];
        let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
        Origin::File { path: self.path.to_owned(), line }
    }

    /// Adds advice to the parser's message, which for an unquoted address is about numbers.
    fn syntax_error(&self, error: &toml::de::Error) -> Error {
        let span = error.span().unwrap_or(0..0);
        let before = self.text.get(..span.start).unwrap_or_default();
        let line = self.text.lines().nth(before.matches('\n').count()).unwrap_or_default();
        let message = error.message().lines().collect::<Vec<_>>().join("; ");
        let advice = if line.trim_start().starts_with('[') || message.starts_with("duplicate") {
            "settings come first, and each member starts with the line [[members]]"
        } else if line.is_ascii() {
            "write key = \"value\" with the quotes, and start a comment with #"
        } else {
            "replace any typographic quotes or non-breaking spaces in this line"
        };
        Error::Syntax { origin: self.origin(span), reason: format!("{message} ({advice})") }
    }

    /// The table's entries in file order, so that the topmost error is reported first.
    fn in_order<'t, 'i>(
        &self,
        table: &'t DeTable<'i>,
    ) -> Vec<(&'t Spanned<std::borrow::Cow<'i, str>>, &'t Spanned<DeValue<'i>>)> {
        let mut entries: Vec<_> = table.iter().collect();
        entries.sort_by_key(|(key, _)| key.span().start);
        entries
    }

    /// Converts a string, decimal number or boolean to text.
    fn scalar(&self, key: &str, value: &Spanned<DeValue<'_>>) -> Result<String, Error> {
        match value.get_ref() {
            DeValue::String(text) => Ok(text.to_string()),
            DeValue::Boolean(truth) => Ok(truth.to_string()),
            DeValue::Integer(number) if number.radix() == 10 => Ok(number.as_str().to_owned()),
            DeValue::Float(number) => Ok(number.as_str().to_owned()),
            DeValue::Array(_) => Err(Error::Syntax {
                origin: self.origin(value.span()),
                reason: format!("{key} is an array; expected one string, with commas for a list"),
            }),
            _ => Err(Error::Syntax {
                origin: self.origin(value.span()),
                reason: format!("{key} must be a quoted string, a decimal number, true or false"),
            }),
        }
    }

    fn members(&self, value: &Spanned<DeValue<'_>>) -> Result<Vec<(Member, Origin)>, Error> {
        let wrong = |span| Error::Syntax {
            origin: self.origin(span),
            reason: format!("members must be [[members]] tables with the keys {MEMBER_KEYS}"),
        };
        let list = value.get_ref().as_array().ok_or_else(|| wrong(value.span()))?;
        let mut members = Vec::with_capacity(list.len());
        for item in list.iter() {
            let table = item.get_ref().as_table().ok_or_else(|| wrong(item.span()))?;
            let origin = self.origin(item.span());
            members.push((self.member(table, &origin)?, origin));
        }
        Ok(members)
    }

    fn member(&self, table: &DeTable<'_>, origin: &Origin) -> Result<Member, Error> {
        for (key, _) in self.in_order(table) {
            if !["id", "name", "peer", "client"].contains(&key.get_ref().as_ref()) {
                if Key::find(key.get_ref()).is_some() {
                    // In TOML, a key belongs to the preceding table header.
                    let reason = format!("put `{}` above the first [[members]]", key.get_ref());
                    return Err(Error::Syntax { origin: self.origin(key.span()), reason });
                }
                return Err(Error::UnknownKey {
                    origin: self.origin(key.span()),
                    key: format!("members.{}", key.get_ref()),
                    advice: format!("valid keys are {MEMBER_KEYS}"),
                });
            }
        }
        let id = self.field(table, origin, "id", &ID)?;
        let name = self.field(table, origin, "name", &NAME)?;
        let peer_address = self.field(table, origin, "peer", &ADDRESS)?;
        let client_address = self.field(table, origin, "client", &ADDRESS)?;
        Ok(Member { id, name, peer_address, client_address })
    }

    /// Parses one required key of a member.
    fn field<T>(
        &self,
        table: &DeTable<'_>,
        origin: &Origin,
        key: &'static str,
        form: &impl ValueFormat<Value = T>,
    ) -> Result<T, Error> {
        let key_text = || format!("members.{key}");
        let Some(value) = table.get(key) else {
            let origin = origin.clone();
            let allowed = form.allowed();
            return Err(Error::Missing { origin, key: key_text(), allowed });
        };
        let text = self.scalar(&key_text(), value)?;
        form.read(&text).ok_or_else(|| Error::BadValue {
            origin: self.origin(value.span()),
            key: key_text(),
            value: text.clone(),
            allowed: form.allowed(),
        })
    }
}

impl Config {
    /// All keys and members with their effective values, in `node.toml` format. A comment gives the
    /// source of each.
    pub fn to_toml(&self) -> String {
        let mut lines = vec![
            "# Effective configuration of `quicraft node`, with the source of each value."
                .to_owned(),
        ];
        for key in &KEYS {
            let text = key.field.show(self);
            let settings = &self.settings;
            let on_this_machine = match (key.name, &text[..]) {
                ("memory_max", "auto") => Some(show_size(settings.memory.total())),
                ("store_max", "auto") => Some(show_size(settings.store_bytes_max)),
                ("value_cache", "auto") => Some(show_size(settings.value_cache_bytes)),
                ("segment", "auto") => Some(show_size(settings.segment_bytes)),
                ("api_threads", "auto") => Some(settings.threads.api.to_string()),
                _ => None,
            };
            let mut origin = self.origin(key.name).to_string();
            if let Some(value) = on_this_machine {
                origin += &format!("; {value} on this machine");
            }
            lines.push(format!("{} = {} # {origin}", key.name, toml(&text)));
        }
        for (member, origin) in self.settings.members.iter().zip(&self.member_origins) {
            let origin = match origin {
                Origin::Default => "default: single-node cluster".to_owned(),
                given => given.to_string(),
            };
            lines.push(format!("\n[[members]] # {origin}\n{}", keys_of(member)));
        }
        lines.join("\n")
    }

    /// Whether this key was set by a flag, an environment variable or the file.
    pub fn is_given(&self, key: &str) -> bool {
        self.origins.contains_key(key)
    }

    /// Whether this key was set by a flag.
    pub fn is_flag(&self, key: &str) -> bool {
        matches!(self.origin(key), Origin::Flag(_))
    }

    /// Generates a node's initial `node.toml` from `keys`, the keys set by flags, and `members`.
    pub fn initial_file(&self, keys: &[(&str, String)], members: &[Member]) -> String {
        let mut text =
            "# Generated by quicraft for this node. See `quicraft node --help` for all settings.\n"
                .to_owned();
        for key in &KEYS {
            let own = keys.iter().find(|(name, _)| *name == key.name).map(|(_, own)| own.clone());
            let is_flag = self.is_flag(key.name);
            if let Some(value) = own.or_else(|| is_flag.then(|| key.field.show(self))) {
                text.push_str(&format!("{} = {}\n", key.name, toml(&value)));
            }
        }
        text + &members_toml(members)
    }
}

/// The `[[members]]` tables of these members, each preceded by an empty line.
pub(crate) fn members_toml(members: &[Member]) -> String {
    let tables = members.iter().map(|member| format!("\n[[members]]\n{}\n", keys_of(member)));
    tables.collect::<Vec<_>>().concat()
}

/// The TOML lines of one member.
fn keys_of(member: &Member) -> String {
    let Member { id, name, peer_address, client_address } = member;
    let [name, peer, client] = [name, peer_address, client_address].map(|text| quoted(text));
    format!("id = {id}\nname = {name}\npeer = {peer}\nclient = {client}")
}

/// Formats a value as TOML. Numbers and booleans are not quoted.
pub(super) fn toml(text: &str) -> String {
    let is_number = text.parse::<u64>().is_ok_and(|number| number.to_string() == text);
    let is_bare = is_number || text == "true" || text == "false";
    if is_bare { text.to_owned() } else { quoted(text) }
}

fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}

const MEMBER_KEYS: &str = "id, name, peer, client";
