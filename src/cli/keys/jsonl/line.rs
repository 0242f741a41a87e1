//! Parses a line of an import, and says how to convert the formats of other tools.
//!
//! A conversion must preserve the bytes of each key and value, and whether the key expires. If the
//! first line does not identify the format, the converted file fails again with the next command.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value as Json, json};

use crate::cli::console::bytes_of;
use crate::client::Error;
use crate::proto::limits::key_is_valid;
use crate::text_input::{RETURN_HINT, WINDOWS_HINT};

/// The jq filters for a row of each format. etcd omits an empty value.
const ETCD_ROW: &str = r#"{key: {b64: .key}, value: {b64: (.value // "")}, lease}"#;
const CONSUL_ROW: &str = r#"{key, value: {b64: (.value // "")}}"#;
const TEXT_ROW: &str = "{key, value, lease: (.lease // .ttl)}";

/// A parsed line of an import.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Line {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
    /// The ID of the key's lease, in the form that the exporting tool has chosen.
    pub(crate) lease: Option<Json>,
}

/// The fields of a line. Any other field is an error, because ignoring it would lose information.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    key: Option<Json>,
    value: Option<Json>,
    lease: Option<Json>,
    // The metadata in the output of `scan -o json`, which the cluster assigns again.
    #[serde(rename = "revision")]
    _revision: Option<IgnoredAny>,
    #[serde(rename = "created")]
    _created: Option<IgnoredAny>,
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
    /// Set by `log salvage --keys`.
    #[serde(rename = "uncommitted")]
    _uncommitted: Option<IgnoredAny>,
}

pub(crate) fn parse(line: &[u8]) -> Result<Line, String> {
    parse_fields(line).map_err(|reason| match conversion_hint(line) {
        Some(hint) => format!("{reason}; {hint}"),
        None => reason,
    })
}

fn parse_fields(line: &[u8]) -> Result<Line, String> {
    if let Err(error) = std::str::from_utf8(line) {
        return Err(format!("invalid UTF-8 at byte {} of the line", error.valid_up_to() + 1));
    }
    let fields: Fields = serde_json::from_slice(line).map_err(|error| explain(line, &error))?;
    if !line.trim_ascii_start().starts_with(b"{") {
        return Err(NOT_AN_OBJECT.to_owned());
    }
    let key = bytes(fields.key, "key")?;
    let value = bytes(fields.value, "value")?;
    if !key_is_valid(&key) {
        return Err(Error::KeyInvalid { bytes: key.len() }.to_string());
    }
    Ok(Line { key, value, lease: fields.lease.filter(|id| !is_zero(id)) })
}

/// Whether a lease ID is 0, which etcd's tools print for a key without a lease.
fn is_zero(id: &Json) -> bool {
    *id == 0 || id.as_str().is_some_and(|digits| digits.bytes().all(|digit| digit == b'0'))
}

const NOT_AN_OBJECT: &str = "not a JSON object";

fn bytes(field: Option<Json>, name: &str) -> Result<Vec<u8>, String> {
    let field = field.ok_or_else(|| format!("missing field {name:?}"))?;
    bytes_of(&field).map_err(|why| format!("{name:?} is {why}"))
}

/// Describes why a line does not have the form of [`Fields`].
fn explain(line: &[u8], error: &serde_json::Error) -> String {
    let row: Json = match serde_json::from_slice(line) {
        Ok(row) => row,
        Err(error) => return format!("invalid JSON at byte {} of the line", error.column()),
    };
    let Some(fields) = row.as_object() else { return NOT_AN_OBJECT.to_owned() };
    let known = ["key", "value", "lease", "revision", "created", "version", "uncommitted"];
    match fields.keys().find(|name| !known.contains(&name.as_str())) {
        _ if !fields.contains_key("key") => "missing field \"key\"".to_owned(),
        Some(name) if name == "ttl" => format!(
            "the field \"ttl\" is not supported, because imported keys never expire: write this \
             key with `quicraft put KEY VALUE --ttl TIME`; to skip such keys, convert the file \
             with `jq -c '{TEXT_ROW}'`"
        ),
        Some(name) => {
            let (purpose, filter) = row_conversion(&row);
            format!("unknown field {name:?}: {purpose}, convert the file with `jq -c '{filter}'`")
        }
        None => format!("a field is repeated at byte {} of the line", error.column()),
    }
}

/// The purpose and the jq filter of the conversion for rows like this one.
fn row_conversion(row: &Json) -> (&'static str, &'static str) {
    let has = |name| row.get(name).is_some();
    let is_base64 = |name| row[name].is_null() || bytes_of(&json!({"b64": row[name]})).is_ok();
    if (has("mod_revision") || has("create_revision")) && is_base64("key") && is_base64("value") {
        ("to decode etcd's keys and values", ETCD_ROW)
    } else if has("flags") && is_base64("value") {
        ("to decode Consul's values", CONSUL_ROW)
    } else {
        ("to drop the other fields", TEXT_ROW)
    }
}

/// Says how to convert a file that does not consist of lines with one row each.
fn conversion_hint(line: &[u8]) -> Option<String> {
    let text = line.trim_ascii();
    let has = |name: &str| text.windows(name.len()).any(|part| part == name.as_bytes());
    Some(match text {
        [0x1f, 0x8b, ..] => "the file is compressed: decompress it with `gunzip`".to_owned(),
        _ if std::str::from_utf8(text).is_err() => WINDOWS_HINT.to_owned(),
        _ if has("}\r{") => RETURN_HINT.to_owned(),
        [b'{', ..] if has("\"kvs\":") => format!(
            "this is the output of `etcdctl get -w json`: convert it with `jq -c '.kvs[] | \
             {ETCD_ROW}'`"
        ),
        [b'[', ..] => format!(
            "expected one object per line, not an array: convert it with `jq -c '.[]'`; for the \
             output of `consul kv export`, use `jq -c '.[] | {CONSUL_ROW}'`"
        ),
        b"{" => "expected one object per line, not pretty-printed JSON: convert it with `jq -c .`"
            .to_owned(),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::console::json_bytes;

    #[test]
    fn lease_zero_means_no_lease() {
        for (id, has_lease) in [("0", false), (r#""0""#, false), ("7", true), (r#""0a""#, true)] {
            let line = format!(r#"{{"key": "a", "value": "1", "lease": {id}}}"#);
            assert_eq!(parse(line.as_bytes()).unwrap().lease.is_some(), has_lease, "{id}");
        }
    }

    #[test]
    fn a_salvaged_line_is_accepted() {
        let line = parse(br#"{"key": "a", "value": "1", "lease": null, "uncommitted": true}"#);
        assert!(line.is_ok_and(|line| line.key == b"a" && line.lease.is_none()));
    }

    #[test]
    fn import_accepts_exported_lines_and_rejects_invalid_ones() {
        for (key, value) in [(&b"a"[..], &b"1"[..]), (b"\xff\0", b""), ("ü\n".as_bytes(), b"\xfe")]
        {
            let line = json!({"key": json_bytes(key), "value": json_bytes(value)}).to_string();
            let has = || Ok(Line { key: key.to_vec(), value: value.to_vec(), lease: None });
            assert_eq!(parse(line.as_bytes()), has());
            assert_eq!(parse((line + "\r").as_bytes()), has());
        }
        let long = format!("{{\"key\": \"{}\", \"value\": \"\"}}", "k".repeat(2_097_153));
        for (line, reason) in [
            (&b"{\"key\""[..], "invalid JSON at byte 6 of the line"),
            (b"[]", "not a JSON object"),
            (br#"["a", "1", null, null, null, null]"#, "not a JSON object"),
            (br#"{"key": "a", "value": "1", "ttl": 30}"#, "the field \"ttl\" is not supported"),
            (br#"{"key": "a", "value": "1", "flags": 0}"#, "unknown field \"flags\""),
            (br#"{"key": "a", "value": "1", "value": "2"}"#, "a field is repeated"),
            (br#"{"key": "a", "value": {"b64": "", "x": 1}}"#, "\"value\" is neither"),
            (b"{\"key\": \"a\"}", "missing field \"value\""),
            (b"{\"key\": 1, \"value\": \"\"}", "\"key\" is neither a string nor"),
            (b"{\"key\": {\"b64\": \"?\"}, \"value\": \"\"}", "\"key\" is not valid base64"),
            (b"{\"key\": \"\xff\"}", "invalid UTF-8 at byte 10 of the line"),
            (long.as_bytes(), "a key must be 1 to 2097152 bytes long (got 2097153)"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.starts_with(reason), "{error}");
        }
    }

    #[test]
    fn each_format_gets_its_conversion_command() {
        for (line, command) in [
            (&b"["[..], "jq -c '.[]'`; for the output of `consul"),
            (b"{\r", "jq -c .`"),
            (br#"{"header":{},"kvs":[{"key":"YQ=="}],"count":1}"#, "jq -c '.kvs[]"),
            (br#"{"key": "YQ==", "mod_revision": 2}"#, ETCD_ROW),
            (br#"{"key": "a/b", "value": "text", "mod_revision": 2}"#, TEXT_ROW),
            (br#"{"key": "a", "value": "YQ==", "flags": 0}"#, CONSUL_ROW),
            (br#"{"key": "a", "value": "a b", "flags": 0}"#, TEXT_ROW),
            (b"{\"key\": 1}\r{\"key\": 2}", "tr '"),
            (b"\x1f\x8b\x08", "gunzip"),
            (b"{\"key\": \"a\", \"value\": \"caf\xe9\"}", "iconv -f WINDOWS-1252"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(command), "{}: {error}", line.escape_ascii());
        }
        for line in [r#"{"key": "a""#, "a,1", r#"{"key": "kvs", "value": 1}"#] {
            assert_eq!(conversion_hint(line.as_bytes()), None, "{line}");
        }
    }
}
