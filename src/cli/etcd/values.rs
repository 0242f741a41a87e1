//! The values of etcd's flags, whichever source they came from, and their Go syntax.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

use super::flags::{Flag, Treatment};
use crate::cli::console::{Failure, Result};

/// The flags that were given. A boolean, integer or duration has been checked to be one.
#[derive(Debug, Default)]
pub(super) struct Values {
    given: BTreeMap<&'static str, Value>,
    /// Warnings about input that was ignored.
    pub(super) warnings: Vec<String>,
}

#[derive(Debug)]
struct Value {
    flag: Flag,
    text: String,
    /// The items of a list in the configuration file, which may contain commas.
    items: Option<Vec<String>>,
    /// The flag, the variable, or the file's line and key, for messages.
    origin: String,
}

impl Values {
    /// Checks the syntax of a value and sets it, replacing an earlier one.
    pub(super) fn set(&mut self, flag: Flag, text: &str, origin: String) -> Result {
        let invalid = |expected| {
            Failure::usage(format!("{origin}: {text:?} is invalid; expected {expected}"))
        };
        let plain = without_exponent(text).filter(|_| matches!(flag.placeholder, "N" | "AMOUNT"));
        let text = plain.as_deref().unwrap_or(text);
        let text = match flag.placeholder {
            "N" if integer(text).is_none() => return Err(invalid("an integer")),
            "DURATION" if duration(text).is_none() => {
                return Err(invalid("a duration, such as 5s"));
            }
            // The flags that etcd ignores take any value.
            "" if flag.row.treatment != Treatment::NoEffect => {
                boolean(text).ok_or_else(|| invalid("true or false"))?.to_string()
            }
            _ if flag.name == "log-level" => text.to_ascii_lowercase(),
            _ => text.to_owned(),
        };
        self.given.insert(flag.name, Value { flag, text, items: None, origin });
        Ok(())
    }

    /// Like [`Values::set`], for a list whose items are already separated.
    pub(super) fn set_list(&mut self, flag: Flag, items: &[&str], origin: String) -> Result {
        self.set(flag, &items.join(","), origin)?;
        let items = items.iter().map(|item| (*item).to_owned()).collect();
        self.given.entry(flag.name).and_modify(|value| value.items = Some(items));
        Ok(())
    }

    pub(super) fn unset(&mut self, flag: Flag) {
        self.given.remove(flag.name);
    }

    /// Where a flag was set, if it was.
    pub(super) fn origin(&self, name: &str) -> Option<&str> {
        self.given.get(name).map(|value| value.origin.as_str())
    }

    /// The names of the flags that were given.
    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> {
        self.given.keys().copied()
    }

    /// Fails if a rejected flag was given. Returns a note for each flag that has no effect.
    pub(super) fn check_treatments(&self) -> Result<Vec<String>> {
        let mut notes = Vec::new();
        for Value { flag, text, origin, .. } in self.given.values().filter(|it| !it.text.is_empty())
        {
            let note = flag.row.note;
            match flag.row.treatment {
                Treatment::NoEffect => notes.push(format!("{origin} has no effect. {note}")),
                Treatment::Rejected(except) if text != except => {
                    return Err(Failure::usage(format!("{origin} is not supported. {note}")));
                }
                Treatment::NeedsData => {
                    notes.push(format!("{origin} has no effect on a member that has data"));
                }
                Treatment::Honored | Treatment::Rejected(_) => {}
            }
        }
        Ok(notes)
    }

    /// Fails if a flag was given with which no member can be created.
    pub(super) fn check_first_start(&self) -> Result {
        let mut given = self.given.values().filter(|it| !it.text.is_empty());
        given.find(|it| it.flag.row.treatment == Treatment::NeedsData).map_or(Ok(()), |it| {
            Err(Failure::usage(format!("{} is not supported. {}", it.origin, it.flag.row.note)))
        })
    }

    /// The value of an honored flag, unless it is absent or empty.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        debug_assert!(
            Flag::find_setting(name).is_some_and(|flag| flag.row.treatment == Treatment::Honored),
            "--{name} must be honored in the table of flags"
        );
        self.given.get(name).map(|value| value.text.as_str()).filter(|text| !text.is_empty())
    }

    /// Whether a flag has a value other than one that turns it off.
    pub(super) fn is_enabled(&self, name: &str) -> bool {
        self.given.get(name).is_some_and(|value| match value.text.as_str() {
            "*" => name != "host-whitelist",
            text => !matches!(text, "" | "false"),
        })
    }

    pub(super) fn is_true(&self, name: &str) -> bool {
        self.text(name) == Some("true")
    }

    /// The value of a boolean flag whose default is true.
    pub(super) fn is_not_false(&self, name: &str) -> bool {
        self.text(name) != Some("false")
    }

    pub(super) fn integer(&self, name: &str) -> Option<i128> {
        self.text(name).and_then(integer)
    }

    pub(super) fn duration(&self, name: &str) -> Option<Duration> {
        self.text(name).and_then(duration)
    }

    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        self.text(name).map(PathBuf::from)
    }

    /// The items of a comma-separated list, without empty and repeated ones.
    pub(super) fn list(&self, name: &str) -> Vec<String> {
        let all: Vec<&str> = match self.given.get(name).and_then(|value| value.items.as_ref()) {
            Some(items) => items.iter().map(String::as_str).collect(),
            None => self.text(name).unwrap_or_default().split(',').map(str::trim).collect(),
        };
        let mut items = Vec::new();
        for item in all {
            if !item.is_empty() && !items.iter().any(|known| known == item) {
                items.push(item.to_owned());
            }
        }
        items
    }

    /// The counterpart of a flag's value in `choices`.
    pub(super) fn choice<T: Copy>(&self, name: &str, choices: &[(&str, T)]) -> Result<Option<T>> {
        let Some(text) = self.text(name) else { return Ok(None) };
        let found = choices.iter().find(|(word, _)| *word == text);
        found.map(|(_, value)| Some(*value)).ok_or_else(|| {
            let words: Vec<_> = choices.iter().map(|(word, _)| *word).collect();
            self.error(name, format!("{text:?} is invalid; expected one of {}", words.join(", ")))
        })
    }

    /// An error that says where the flag was set.
    pub(super) fn error(&self, name: &str, why: impl Display) -> Failure {
        let origin = self.origin(name).map_or_else(|| format!("--{name}"), str::to_owned);
        Failure::usage(format!("{origin}: {why}"))
    }
}

fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Rewrites an integer that Helm has rendered as a floating-point number, such as `1e+06`.
fn without_exponent(text: &str) -> Option<String> {
    let number = text.parse::<f64>().ok().filter(|_| text.contains(['e', 'E', '.']))?;
    (number.fract() == 0.0).then(|| number.to_string())
}

/// Parses a signed or unsigned 64-bit integer, whose prefix gives the base as in Go.
pub(super) fn integer(text: &str) -> Option<i128> {
    let (sign, rest) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    let rest = rest.replace('_', "").to_ascii_lowercase();
    let bases = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)];
    let prefixed =
        bases.iter().find_map(|(prefix, base)| Some((rest.strip_prefix(prefix)?, *base)));
    let (digits, base) = prefixed.filter(|_| rest != "0").unwrap_or((&rest, 10));
    let number = u64::from_str_radix(digits, base).ok().filter(|_| !digits.starts_with('+'))?;
    Some(sign * i128::from(number))
}

/// Parses a Go duration that is not negative, such as `1h30m` or `1.5s`.
pub(super) fn duration(text: &str) -> Option<Duration> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    let mut sum = Duration::ZERO;
    if rest == "0" {
        return Some(sum);
    }
    loop {
        let (number, after) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let unit_s = match unit {
            "ns" => 1e-9,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            _ => return None,
        };
        let part = Duration::try_from_secs_f64(number.parse::<f64>().ok()? * unit_s).ok()?;
        sum = sum.checked_add(part)?;
        if after.is_empty() {
            return Some(sum);
        }
        rest = after;
    }
}
