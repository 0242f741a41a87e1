//! Parses the line-based syntax of a transaction.
//!
//! ```text
//! if value stock = 5
//! and missing order/7
//! then
//! put stock 4
//! put order/7 ann
//! else
//! get stock
//! end
//! ```
//!
//! `if`, `and`, `then` and `else` may be followed by a condition or operation on the same line. A
//! final `end` is optional. Quotes, escapes and comments follow the rules of `shell_words`.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::time::Duration;

use clap::{Args, Parser};

use crate::cli::console::{ValueSyntax, one_line, shell_words};
use crate::cli::keys::lease::parse_id;
use crate::cli::keys::scan::{ScanArgs, named_keys};
use crate::client::{
    Action, Condition, Consistency, Keys, LeaseId, Put, Relation, ScanRequest, Txn, from_key, key,
    prefix, range,
};
use crate::config::{LEASE_TTL, REVISION, ValueFormat};
use crate::proto::limits::TXN_DEPTH_MAX;

/// An incremental parser that builds a transaction line by line.
pub(crate) struct Script {
    /// Stack of unfinished transactions, from the outermost to the innermost.
    open: Vec<Block>,
    syntax: ValueSyntax,
}

struct Block {
    txn: Txn,
    section: Section,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Section {
    Conditions,
    Then,
    Else,
}

/// An operation line of a transaction.
#[derive(Debug, Parser)]
#[command(
    name = "",
    no_binary_name = true,
    disable_help_flag = true,
    disable_help_subcommand = true
)]
enum Step {
    #[command(alias = "set")]
    Put {
        #[arg(allow_negative_numbers = true)]
        key: OsString,
        #[arg(allow_negative_numbers = true)]
        value: OsString,
        #[command(flatten)]
        syntax: ValueSyntax,
        #[arg(long, value_name = "ID", value_parser = parse_id)]
        lease: Option<LeaseId>,
        #[arg(long, value_name = "TIME", value_parser = LEASE_TTL, conflicts_with = "lease")]
        ttl: Option<Duration>,
        #[arg(long, conflicts_with_all = ["lease", "ttl"])]
        keep_lease: bool,
        #[arg(long)]
        prev: bool,
    },
    Append {
        #[arg(allow_negative_numbers = true)]
        key: OsString,
        #[arg(allow_negative_numbers = true)]
        value: OsString,
        #[command(flatten)]
        syntax: ValueSyntax,
        #[arg(long)]
        prev: bool,
    },
    Touch {
        #[arg(allow_negative_numbers = true)]
        key: OsString,
        #[arg(long, value_name = "ID", value_parser = parse_id)]
        lease: Option<LeaseId>,
        #[arg(long)]
        prev: bool,
    },
    #[command(aliases = ["delete", "rm"])]
    Del {
        #[command(flatten)]
        keys: KeysArgs,
        #[arg(long)]
        prev: bool,
    },
    Get {
        #[arg(allow_negative_numbers = true)]
        key: OsString,
    },
    #[command(aliases = ["ls", "list"])]
    Scan(ScanArgs),
}

/// Arguments that select a single key, a prefix or a range.
#[derive(Debug, Args)]
struct KeysArgs {
    #[arg(allow_negative_numbers = true, required_unless_present_any = ["prefix", "from"])]
    key: Option<OsString>,
    #[arg(long, conflicts_with_all = ["key", "from", "to"])]
    prefix: Option<OsString>,
    #[arg(long, conflicts_with = "key")]
    from: Option<OsString>,
    #[arg(long, requires = "from")]
    to: Option<OsString>,
}

impl Script {
    pub(crate) fn new(syntax: ValueSyntax) -> Script {
        Script { open: vec![Block { txn: Txn::new(), section: Section::Then }], syntax }
    }

    /// Parses a complete transaction. An error includes the line number.
    pub(super) fn parse(mut self, text: &[u8]) -> Result<Txn, String> {
        for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
            self.push_line(line).map_err(|reason| format!("line {number}: {reason}"))?;
        }
        Ok(self.finish())
    }

    /// Parses the next line. On a syntax error, the line has no effect.
    pub(crate) fn push_line(&mut self, line: &[u8]) -> Result<(), String> {
        self.push_words(shell_words::split(line)?)
    }

    fn push_words(&mut self, words: Vec<OsString>) -> Result<(), String> {
        let Some(first) = words.first().map(|word| word.to_ascii_lowercase()) else {
            return Ok(());
        };
        let rest = || words[1..].to_vec();
        let section = self.top().section;
        match first.as_bytes() {
            b"if" if self.open.len() > TXN_DEPTH_MAX => {
                return Err(format!(
                    "transactions can be nested at most {TXN_DEPTH_MAX} levels deep"
                ));
            }
            b"if" if section == Section::Conditions => {
                return Err("a nested `if` must come after `then` or `else`".to_owned());
            }
            b"if" => {
                let txn = match rest() {
                    words if words.is_empty() => Txn::new(),
                    words => Txn::new().when(condition(words, self.syntax)?),
                };
                self.open.push(Block { txn, section: Section::Conditions });
            }
            b"and" if section == Section::Conditions => {
                self.add_condition(condition(rest(), self.syntax)?)
            }
            b"then" if section == Section::Conditions => {
                self.start_branch(Section::Then, rest())?
            }
            b"else" if section != Section::Else && self.open.len() > 1 => {
                self.start_branch(Section::Else, rest())?
            }
            b"end" if words.len() > 1 => return Err("`end` must be alone on its line".to_owned()),
            b"end" if self.open.len() > 1 => self.end(),
            b"and" | b"then" | b"else" | b"end" => {
                return Err(format!("`{}` needs an `if` before it", first.to_string_lossy()));
            }
            _ if section == Section::Conditions => {
                self.add_condition(condition(words, self.syntax)?)
            }
            _ => self.add_step(step(words, self.syntax)?),
        }
        Ok(())
    }

    /// Closes any open `if` blocks and returns the transaction.
    pub(crate) fn finish(mut self) -> Txn {
        while self.open.len() > 1 {
            self.end();
        }
        let Block { mut txn, .. } = self.open.remove(0);
        match txn.then.pop() {
            // The script is a single `if` block, so no wrapper transaction is needed.
            Some(Action::Txn(only)) if txn.then.is_empty() => only,
            last => {
                txn.then.extend(last);
                txn
            }
        }
    }

    fn top(&mut self) -> &mut Block {
        self.open.last_mut().expect("the block stack always holds the outermost transaction")
    }

    /// Starts a `then` or `else` branch, and parses the rest of its line (`words`).
    fn start_branch(&mut self, section: Section, words: Vec<OsString>) -> Result<(), String> {
        let before = std::mem::replace(&mut self.top().section, section);
        let depth = self.open.len();
        let result = self.push_words(words);
        if result.is_err() {
            self.open[depth - 1].section = before;
        }
        result
    }

    /// Closes the innermost `if` block and adds it to its parent as an operation.
    fn end(&mut self) {
        let Some(Block { txn, .. }) = self.open.pop() else { return };
        self.add_step(txn.into());
    }

    fn add_condition(&mut self, condition: Condition) {
        self.top().txn.conditions.push(condition);
    }

    fn add_step(&mut self, step: Action) {
        let Block { txn, section } = self.top();
        match section {
            Section::Else => txn.otherwise.push(step),
            Section::Conditions | Section::Then => txn.then.push(step),
        }
    }
}

/// Parses a condition: `exists KEY`, `missing KEY`, or `PROPERTY KEY OPERATOR OPERAND`.
fn condition(words: Vec<OsString>, syntax: ValueSyntax) -> Result<Condition, String> {
    let mut words = words.into_iter();
    let mut next = |what: &str| words.next().ok_or_else(|| format!("the condition needs {what}"));
    let property = next("a property")?;
    let first = next("a key")?.into_vec();
    let keys: Keys = match &*first {
        b"--prefix" => prefix(next("a prefix")?.into_vec()),
        _ => key(first).into(),
    };
    let condition = match property.to_ascii_lowercase().as_bytes() {
        b"exists" => keys.exists(),
        b"missing" => keys.is_missing(),
        property @ (b"value" | b"version" | b"created" | b"revision" | b"lease") => {
            let relation = relation(&next("an operator: =, !=, < or >")?.to_string_lossy())?;
            let operand = next("an operand")?;
            let number = || {
                let number =
                    operand.to_str().and_then(|text| text.parse().ok().or(REVISION.read(text)));
                number.ok_or_else(|| format!("{} is not a number", operand.to_string_lossy()))
            };
            match property {
                b"value" => keys.value(relation, read(&operand, syntax)?),
                b"version" => keys.version(relation, number()?),
                b"created" => keys.create_revision(relation, number()?),
                b"revision" => keys.revision(relation, number()?),
                _ if operand == "none" => keys.lease(relation, LeaseId::NONE),
                _ => keys.lease(relation, parse_id(&operand.to_string_lossy())?),
            }
        }
        other => {
            let other = String::from_utf8_lossy(other);
            return Err(format!(
                "unknown condition `{other}`: expected exists, missing, value, version, revision, \
                 created or lease; operations go after `then`"
            ));
        }
    };
    match words.next() {
        None => Ok(condition),
        Some(word) => Err(format!("unexpected `{}` after the condition", word.to_string_lossy())),
    }
}

pub(super) fn relation(word: &str) -> Result<Relation, String> {
    Ok(match word {
        "=" | "==" => Relation::Equal,
        "!=" => Relation::NotEqual,
        ">" => Relation::Greater,
        "<" => Relation::Less,
        _ => return Err(format!("unknown operator `{word}`: expected =, !=, < or >")),
    })
}

fn read(value: &OsString, syntax: ValueSyntax) -> Result<Vec<u8>, String> {
    syntax.read(value, false).map_err(|error| error.to_string())
}

fn step(mut words: Vec<OsString>, outer: ValueSyntax) -> Result<Action, String> {
    words[0].make_ascii_lowercase();
    let value_of = |value: &OsString, syntax: ValueSyntax| {
        let value = syntax.within(outer).with_words(&words).read_positional(value, false);
        value.map_err(|error| error.to_string())
    };
    let (put, prev) = match Step::try_parse_from(&words).map_err(|error| one_line(&error))? {
        Step::Put { key: name, value, syntax, lease, ttl, keep_lease, prev } => {
            let put = key(name.into_vec()).put(value_of(&value, syntax)?);
            let put = if keep_lease { put.keep_lease() } else { put };
            let put = ttl.into_iter().fold(put, Put::ttl);
            (lease.into_iter().fold(put, Put::lease), prev)
        }
        Step::Append { key: name, value, syntax, prev } => {
            (key(name.into_vec()).append(value_of(&value, syntax)?), prev)
        }
        Step::Touch { key: name, lease, prev } => {
            (lease.into_iter().fold(key(name.into_vec()).touch(), Put::lease), prev)
        }
        Step::Del { keys: KeysArgs { key, prefix, from, to }, prev } => {
            let delete = named_keys(key, prefix, from, to).delete();
            return Ok(if prev { delete.previous().into() } else { delete.into() });
        }
        Step::Get { key: name } => return Ok(key(name.into_vec()).get().into()),
        Step::Scan(args) if args.depth.is_some() => {
            return Err("--depth cannot be used inside a transaction".to_owned());
        }
        Step::Scan(args) => return scan(args.request()),
    };
    Ok(if prev { put.previous().into() } else { put.into() })
}

fn scan(request: ScanRequest) -> Result<Action, String> {
    if request.consistency == Consistency::Local {
        return Err("--local cannot be used inside a transaction".to_owned());
    }
    let keys = match request.to {
        Some(to) => range(request.from, to),
        None => from_key(request.from),
    };
    let read = keys
        .get()
        .limit(request.limit)
        .sort(request.sort)
        .mode(request.mode)
        .filter(request.filter);
    let read = if request.reverse { read.reverse() } else { read };
    Ok(request.revision.into_iter().fold(read, crate::client::Read::at).into())
}

#[cfg(test)]
mod tests;
