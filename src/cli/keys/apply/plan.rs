//! Compares the source of `apply` with the keys under its prefix, at one revision.

use bytes::Bytes;

use super::source::{Content, Source};
use crate::cli::console::flags::setting_name;
use crate::cli::console::{Failure, Result, terminal_text};
use crate::client::{Client, Revision, Row, ScanRequest};
use crate::proto::limits::VALUE_BYTES_CEILING;

/// The writes that make the keys under a prefix equal to a source.
#[derive(Default)]
pub(super) struct Plan {
    pub(super) revision: Revision,
    pub(super) prunes: bool,
    /// In key order.
    pub(super) changes: Vec<Change>,
    /// The revision of each existing key that the plan [manages](Plan::manages), in key order.
    pub(super) revisions: Vec<(Bytes, Revision)>,
    pub(super) unchanged: u64,
    /// The number of keys that only `--prune` would delete.
    pub(super) kept: u64,
}

pub(super) struct Change {
    pub(super) key: Vec<u8>,
    pub(super) old: Option<Bytes>,
    pub(super) new: Option<Vec<u8>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Add,
    Change,
    Delete,
}

impl Change {
    pub(super) fn kind(&self) -> Kind {
        match (&self.old, &self.new) {
            (None, _) => Kind::Add,
            (Some(_), Some(_)) => Kind::Change,
            (Some(_), None) => Kind::Delete,
        }
    }
}

impl Plan {
    pub(super) async fn read(
        client: &Client,
        prefix: &[u8],
        source: &Source,
        prunes: bool,
    ) -> Result<Plan> {
        let mut planner = Planner {
            client,
            plan: Plan { prunes, ..Plan::default() },
            buffer: Vec::new(),
            bytes: 0,
            bytes_max: client.value_bytes_max().unwrap_or(VALUE_BYTES_CEILING as u64),
        };
        let mut wanted = source.entries.iter().peekable();
        let mut rows = client.scan(ScanRequest::prefix(prefix)).await?;
        while let Some(row) = rows.next().await? {
            while let Some((key, content)) = wanted.next_if(|(key, _)| key[..] < row.key[..]) {
                planner.compare(key, content, None)?;
            }
            if planner.plan.manages(source, &row) {
                planner.plan.revisions.push((row.key.clone(), row.revision));
            }
            match wanted.next_if(|(key, _)| key[..] == row.key[..]) {
                Some((key, content)) => planner.compare(key, content, Some(row))?,
                None => planner.on_surplus(row),
            }
        }
        wanted.try_for_each(|(key, content)| planner.compare(key, content, None))?;
        source.versions.check()?;

        let plan = Plan { revision: rows.finish().await?.revision, ..planner.plan };
        if source.entries.is_empty() && !plan.changes.is_empty() {
            return Err(Failure::usage(format!(
                "nothing was written, because the source is empty and --prune would delete all \
                 keys under {}: if that is intended, use `quicraft del --prefix PREFIX`",
                terminal_text(prefix)
            )));
        }
        Ok(plan)
    }

    /// Whether the source determines the state of this key.
    pub(super) fn manages(&self, source: &Source, row: &Row) -> bool {
        (self.prunes && !row.lease.is_some()) || source.entries.contains_key(&row.key[..])
    }

    pub(super) fn count(&self, kind: Kind) -> usize {
        self.changes.iter().filter(|change| change.kind() == kind).count()
    }

    pub(super) fn summary(&self) -> String {
        let [added, changed, deleted] =
            [Kind::Add, Kind::Change, Kind::Delete].map(|kind| self.count(kind));
        format!("{added} added, {changed} changed, {deleted} deleted")
    }
}

struct Planner<'a> {
    client: &'a Client,
    plan: Plan,
    buffer: Vec<u8>,
    /// The size of the keys and values to write.
    bytes: u64,
    bytes_max: u64,
}

impl Planner<'_> {
    fn compare(&mut self, key: &[u8], content: &Content, current: Option<Row>) -> Result {
        if current.as_ref().is_some_and(|row| row.lease.is_some()) {
            return Err(Failure::refused(format!(
                "nothing was written, because the source has the key {}, which has a lease in the \
                 cluster: remove it from the source, or delete it",
                terminal_text(key)
            )));
        }
        let old = current.map(|row| row.value);
        // An unchanged value may be older than the limit.
        let read_max = self.bytes_max.max(old.as_ref().map_or(0, |old| old.len() as u64));
        let new = content.read(&mut self.buffer, read_max)?;
        if old.as_deref() == Some(new) {
            self.plan.unchanged += 1;
            return Ok(());
        }

        self.bytes += (key.len() + new.len()) as u64;
        if self.bytes > self.bytes_max {
            return Err(Failure::refused(format!(
                "nothing was written, because the changes up to the key {} exceed the {} bytes of \
                 one transaction: raise {}, or apply smaller prefixes",
                terminal_text(key),
                self.bytes_max,
                setting_name(self.client, "value_max")
            )));
        }
        self.plan.changes.push(Change { key: key.to_vec(), old, new: Some(new.to_vec()) });
        Ok(())
    }

    /// Handles a key that the source lacks.
    fn on_surplus(&mut self, row: Row) {
        if row.lease.is_some() {
            return;
        }
        if self.plan.prunes {
            self.plan.changes.push(Change { key: row.key.into(), old: Some(row.value), new: None });
        } else {
            self.plan.kept += 1;
        }
    }
}
