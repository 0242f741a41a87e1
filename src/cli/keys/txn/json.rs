//! Parses the JSON form of a transaction.
//!
//! ```json
//! {"if": [{"value": ["stock", "=", "5"]}, {"missing": "order/7"}],
//!  "then": [{"put": {"key": "stock", "value": "4"}}, {"put": {"key": "order/7", "value": "ann"}}],
//!  "else": [{"get": {"keys": "stock"}}]}
//! ```
//!
//! Keys and values are strings, or `{"b64": "…"}` if they are not valid UTF-8. Where multiple keys
//! are allowed, `{"prefix": …}` and `{"from": …, "to": …}` select them.

use std::time::Duration;

use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::Value as Json;

use super::script::relation;
use crate::cli::console::bytes_of;
use crate::cli::keys::lease::parse_id;
use crate::cli::keys::scan::{FilterArgs, Order, mode, unless_zero};
use crate::client::{self, Action, Condition, LeaseId, Relation, from_key, key, prefix, range};
use crate::config::{LEASE_TTL, ValueFormat};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Txn {
    #[serde(default, rename = "if")]
    conditions: Vec<When>,
    #[serde(default)]
    then: Vec<Step>,
    #[serde(default, rename = "else")]
    otherwise: Vec<Step>,
}

/// A transaction condition. A comparison is written as `[keys, operator, operand]`.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum When {
    Exists(Keys),
    Missing(Keys),
    Value(Keys, #[serde(deserialize_with = "sign")] Relation, Bytes),
    Version(Keys, #[serde(deserialize_with = "sign")] Relation, u64),
    Revision(Keys, #[serde(deserialize_with = "sign")] Relation, u64),
    Created(Keys, #[serde(deserialize_with = "sign")] Relation, u64),
    Lease(Keys, #[serde(deserialize_with = "sign")] Relation, Option<Lease>),
}

fn sign<'de, D: Deserializer<'de>>(text: D) -> Result<Relation, D::Error> {
    relation(&String::deserialize(text)?).map_err(D::Error::custom)
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Step {
    Put(Put),
    Append(Put),
    Touch(Put),
    Del(Del),
    Get(Get),
    Txn(Txn),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Put {
    key: Bytes,
    value: Option<Bytes>,
    lease: Option<Lease>,
    ttl: Option<Time>,
    #[serde(default)]
    keep_lease: bool,
    #[serde(default)]
    prev: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Del {
    keys: Keys,
    #[serde(default)]
    prev: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Get {
    keys: Keys,
    limit: Option<u64>,
    #[serde(default)]
    sort: Order,
    #[serde(default)]
    reverse: bool,
    #[serde(default)]
    keys_only: bool,
    #[serde(default)]
    count: bool,
    rev: Option<u64>,
    #[serde(default)]
    filter: FilterArgs,
}

#[derive(Deserialize)]
#[serde(untagged, deny_unknown_fields)]
#[serde(expecting = "keys are \"KEY\", {\"prefix\": …} or {\"from\": …, \"to\": …}")]
enum Keys {
    One(Bytes),
    Prefix { prefix: Bytes },
    Range { from: Bytes, to: Option<Bytes> },
}

#[derive(Deserialize)]
#[serde(try_from = "Json")]
struct Bytes(Vec<u8>);

impl TryFrom<Json> for Bytes {
    type Error = String;

    fn try_from(json: Json) -> Result<Bytes, String> {
        bytes_of(&json).map(Bytes).map_err(|why| format!("a key or value is {why}"))
    }
}

#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Lease(LeaseId);

impl TryFrom<String> for Lease {
    type Error = String;

    fn try_from(text: String) -> Result<Lease, String> {
        parse_id(&text).map(Lease)
    }
}

/// A lease TTL, such as `"30s"`.
#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Time(Duration);

impl TryFrom<String> for Time {
    type Error = String;

    fn try_from(text: String) -> Result<Time, String> {
        let time = LEASE_TTL.read(&text).map(Time);
        time.ok_or_else(|| format!("expected {}", LEASE_TTL.allowed()))
    }
}

/// Parses a JSON transaction. A syntax error includes the line number.
pub(super) fn parse(text: &[u8]) -> Result<client::Txn, String> {
    serde_json::from_slice::<Txn>(text).map_err(|error| error.to_string())?.txn()
}

impl Txn {
    fn txn(self) -> Result<client::Txn, String> {
        let conditions = self.conditions.into_iter().map(When::condition);
        let mut txn = conditions.fold(client::Txn::new(), client::Txn::when);
        for step in self.then {
            txn = txn.then(step.action()?);
        }
        for step in self.otherwise {
            txn = txn.otherwise(step.action()?);
        }
        Ok(txn)
    }
}

impl When {
    fn condition(self) -> Condition {
        match self {
            When::Exists(keys) => keys.keys().exists(),
            When::Missing(keys) => keys.keys().is_missing(),
            When::Value(keys, relation, Bytes(value)) => keys.keys().value(relation, value),
            When::Version(keys, relation, number) => keys.keys().version(relation, number),
            When::Revision(keys, relation, number) => keys.keys().revision(relation, number),
            When::Created(keys, relation, number) => keys.keys().create_revision(relation, number),
            When::Lease(keys, relation, lease) => {
                let lease = lease.map_or(LeaseId::NONE, |Lease(id)| id);
                keys.keys().lease(relation, lease)
            }
        }
    }
}

impl Keys {
    fn keys(self) -> client::Keys {
        match self {
            Keys::One(Bytes(one)) => key(one).into(),
            Keys::Prefix { prefix: Bytes(first) } => prefix(first),
            Keys::Range { from: Bytes(from), to: Some(Bytes(to)) } => range(from, to),
            Keys::Range { from: Bytes(from), to: None } => from_key(from),
        }
    }
}

impl Step {
    fn action(self) -> Result<Action, String> {
        let value = |value: Option<Bytes>| {
            value
                .map(|Bytes(value)| value)
                .ok_or_else(|| "`put` and `append` require a value".to_owned())
        };
        Ok(match self {
            Step::Put(mut put) => {
                let value = value(put.value.take())?;
                put.action(|name| name.put(value))?
            }
            Step::Append(mut put) => {
                let value = value(put.value.take())?;
                put.action(|name| name.append(value))?
            }
            Step::Touch(Put { value: Some(_), .. }) => {
                return Err("`touch` does not take a value".to_owned());
            }
            Step::Touch(put) => put.action(client::Key::touch)?,
            Step::Del(Del { keys, prev }) => {
                let delete = keys.keys().delete();
                if prev { delete.previous().into() } else { delete.into() }
            }
            Step::Get(get) => get.action(),
            Step::Txn(txn) => txn.txn()?.into(),
        })
    }
}

impl Put {
    fn action(self, write: impl FnOnce(client::Key) -> client::Put) -> Result<Action, String> {
        let leases = [self.lease.is_some(), self.ttl.is_some(), self.keep_lease];
        if leases.into_iter().filter(|is_given| *is_given).count() > 1 {
            return Err("only one of `lease`, `ttl` and `keep_lease` can be given".to_owned());
        }
        let Bytes(name) = self.key;
        let put = write(key(name));
        let put = if self.keep_lease { put.keep_lease() } else { put };
        let put = if let Some(Lease(lease)) = self.lease { put.lease(lease) } else { put };
        let put = if let Some(Time(ttl)) = self.ttl { put.ttl(ttl) } else { put };
        Ok(if self.prev { put.previous().into() } else { put.into() })
    }
}

impl Get {
    fn action(self) -> Action {
        let mode = mode(self.count, self.keys_only);
        let read = self.keys.keys().get().limit(unless_zero(self.limit).unwrap_or(u64::MAX));
        let read = read.sort(self.sort.sort()).mode(mode).filter(self.filter.filter());
        let read = if self.reverse { read.reverse() } else { read };
        unless_zero(self.rev).into_iter().fold(read, client::Read::at).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::keys::txn::Script;

    #[test]
    fn json_means_the_same_as_lines() {
        let json = r#"{"if": [{"value": ["stock", "=", "5"]}, {"missing": {"prefix": "order/"}}],
            "then": [{"put": {"key": "stock", "value": {"b64": "NA=="}, "lease": "1f"}},
                     {"txn": {"then": [
                         {"del": {"keys": {"from": "a", "to": "b"}, "prev": true}}]}}],
            "else": [{"get": {"keys": {"from": "stock"}, "limit": 3, "sort": "created"}}]}"#;
        let lines = "if value stock = 5\nand missing --prefix order/\nthen put stock 4 --lease 1f\n\
                     if\nthen del --from a --to b --prev\nend\n\
                     else scan --from stock --limit 3 --sort created";
        assert_eq!(parse(json.as_bytes()), Script::new(Default::default()).parse(lines.as_bytes()));
    }

    #[test]
    fn errors_describe_the_invalid_input() {
        for (text, reason) in [
            (r#"{"then": [{"putt": {}}]}"#, "unknown variant `putt`"),
            (r#"{"than": []}"#, "unknown field `than`"),
            (r#"{"then": [{"del": {"keys": 1}}]}"#, "keys are"),
            (r#"{"then": [{"put": {"key": "a"}}]}"#, "require a value"),
            (r#"{"then": [{"del": {"keys": {"from": "a", "too": "b"}}}]}"#, "keys are"),
            (r#"{"then": [{"touch": {"key": "a", "ttl": "9s", "lease": "1"}}]}"#, "only one of"),
            (r#"{"if": [{"lease": ["a", "=", "x"]}]}"#, "quicraft lease list"),
            ("{", "line 1 column 1"),
        ] {
            let error = parse(text.as_bytes()).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
