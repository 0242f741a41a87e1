//! The JSON form of keys, values and rows, which the command line and `/kv` share.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Serialize, Serializer};

use super::lease::LeaseId;

/// Bytes in JSON: a string if they are valid UTF-8, otherwise `{"b64": "…"}`.
pub(crate) struct JsonBytes<'a>(pub(crate) &'a [u8]);

impl Serialize for JsonBytes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => serializer.collect_map([("b64", STANDARD.encode(self.0))]),
        }
    }
}

/// A row with its metadata. The fields are in the order of all other JSON output: alphabetical.
#[derive(Serialize)]
pub(crate) struct JsonRow<'a> {
    pub(crate) created: u64,
    pub(crate) key: JsonBytes<'a>,
    #[serde(skip_serializing_if = "has_no_lease", serialize_with = "as_text")]
    pub(crate) lease: LeaseId,
    pub(crate) revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value: Option<JsonBytes<'a>>,
    pub(crate) version: u64,
}

fn has_no_lease(lease: &LeaseId) -> bool {
    *lease == LeaseId::NONE
}

fn as_text<S: Serializer>(lease: &LeaseId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(lease)
}
