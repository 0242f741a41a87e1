//! Reads the audit log of a test cluster.

use serde_json::Value as Json;

use crate::{Cluster, until};

/// Whether a record has each of the fields of `expected`.
pub fn matches(record: &Json, expected: &Json) -> bool {
    expected.as_object().unwrap().iter().all(|(name, value)| record[name] == *value)
}

impl Cluster {
    /// Runs `quicraft audit` with these flags until it succeeds, and returns the records.
    pub async fn audit(&self, flags: &[&str]) -> Vec<Json> {
        let args = [&["audit", "-o", "json"], flags].concat();
        let run = async || Some(self.cli(&args)).filter(|output| output.status.success());
        let text = String::from_utf8(until("the audit log", run).await.stdout).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Waits until the audit log has a record with these fields, and returns it.
    pub async fn until_audited(&self, expected: Json) -> Json {
        until(&format!("the audit record {expected}"), async || {
            self.audit(&[]).await.into_iter().find(|record| matches(record, &expected))
        })
        .await
    }
}
