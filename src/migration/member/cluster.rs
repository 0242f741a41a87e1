//! etcd's membership and cluster version, and the entries that change them.
//!
//! Since etcd 3.6, the database has the membership. Earlier versions keep it in the v2 store, which
//! is saved in the Raft snapshot: their database may list the members of a restored cluster.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::bolt::Database;
use crate::migration::error::Error;
use crate::migration::raft_records::{
    CONF_CHANGE, ConfChange, Entry, RaftSnapshot, SnapshotFile, crc32c,
};
use crate::migration::records::{MEMBERS, META};
use crate::migration::requests::{Attributes, ClusterRequest, Subject, V2Request};

/// A member of an etcd cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EtcdMember {
    pub id: u64,
    /// Empty if the member was added and has never started.
    pub name: String,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    pub client_urls: Vec<String>,
    #[serde(rename = "isLearner")]
    pub is_learner: bool,
}

#[derive(Clone, Default)]
pub(super) struct Cluster {
    pub(super) members: BTreeMap<u64, EtcdMember>,
    removed: BTreeSet<u64>,
    pub(super) version: Option<String>,
    /// Whether clients have written through the v2 API.
    pub(super) has_v2_keys: bool,
}

impl Cluster {
    pub(super) fn from_database(database: &Database<'_>) -> Result<Cluster, Error> {
        let mut cluster = Cluster::default();
        for bucket in [MEMBERS, "members_removed", "cluster", META] {
            database.rows(bucket.as_bytes(), |row| {
                let added = cluster.add_row(bucket, row.key, row.value);
                added.ok_or_else(|| Error::corrupt(row, "the membership cannot be decoded"))
            })?;
        }
        Ok(cluster)
    }

    fn add_row(&mut self, bucket: &str, key: &[u8], value: &[u8]) -> Option<()> {
        match (bucket, key) {
            (MEMBERS, _) => drop(self.members.insert(parse_id(key)?, parse_member(value)?)),
            ("members_removed", _) => drop(self.removed.insert(parse_id(key)?)),
            (_, b"clusterVersion") => self.version = Some(str::from_utf8(value).ok()?.to_owned()),
            // etcd before 3.5.20 did not update the row of a learner that it promoted.
            (_, b"confState") => {
                let state: Json = serde_json::from_slice(value).ok()?;
                for voter in state["voters"].as_array().into_iter().flatten() {
                    self.members.entry(voter.as_u64()?).and_modify(|it| it.is_learner = false);
                }
            }
            _ => {}
        }
        Some(())
    }

    /// Decodes a `.snap` file. `None` if it is corrupt.
    pub(super) fn from_snapshot(file: &[u8]) -> Option<Cluster> {
        let file = SnapshotFile::decode(file).ok().filter(|it| it.crc == crc32c(0, &it.data))?;
        let RaftSnapshot { data, metadata } = RaftSnapshot::decode(&file.data[..]).ok()?;
        let store: Json = serde_json::from_slice(&data).ok()?;
        let [own, keys] = ["0", "1"].map(|name| &store["Root"]["Children"][name]);
        let mut cluster =
            Cluster { has_v2_keys: children(keys).next().is_some(), ..Cluster::default() };
        for (id, directory) in children(&own["Children"]["members"]) {
            let part =
                |name| parse_member(directory["Children"][name]["Value"].as_str()?.as_bytes());
            let (id, peer_urls) = (parse_id(id.as_bytes())?, part("raftAttributes")?.peer_urls);
            let is_learner = metadata.members.learners.contains(&id);
            let attributes = part("attributes").unwrap_or_default();
            cluster.members.insert(id, EtcdMember { id, peer_urls, is_learner, ..attributes });
        }
        for (id, _) in children(&own["Children"]["removed_members"]) {
            cluster.removed.insert(parse_id(id.as_bytes())?);
        }
        Some(cluster)
    }

    /// Whether `id` is a current or a former member.
    pub(super) fn has_known(&self, id: u64) -> bool {
        self.members.contains_key(&id) || self.removed.contains(&id)
    }

    /// The `N` of the version `3.N`. A new cluster has no version, or briefly 3.0.
    pub(super) fn minor_version(&self) -> Result<Option<u64>, Error> {
        let Some(version) = &self.version else { return Ok(None) };
        let minor = version.strip_prefix("3.").and_then(|it| it.split('.').next()?.parse().ok());
        match minor {
            Some(0) => Ok(None),
            Some(..=super::MINOR_VERSION_MAX) => Ok(minor),
            Some(_) | None => Err(Error::Version(crate::text::sanitize_line(version))),
        }
    }

    /// Applies an entry, and returns whether it has changed the configuration. `None` if the entry
    /// cannot be decoded.
    pub(super) fn apply(&mut self, entry: &Entry) -> Option<bool> {
        let data = &entry.data[..];
        if entry.kind == CONF_CHANGE {
            return self.change(&ConfChange::decode(data).ok()?);
        }
        if Subject::of(data) == Some(Subject::V2Store) {
            self.apply_v2(V2Request::decode(data).ok()?)?;
        } else {
            let ClusterRequest { version, member } = ClusterRequest::decode(data).ok()?;
            self.version = version.or(self.version.take());
            member.into_iter().for_each(|it| self.publish(it.id, it.attributes));
        }
        Some(false)
    }

    fn apply_v2(&mut self, V2Request { method, path, value }: V2Request) -> Option<()> {
        let member =
            path.strip_prefix(b"/0/members/").and_then(|it| it.strip_suffix(b"/attributes"));
        if let Some(id) = member {
            let EtcdMember { name, client_urls, .. } = parse_member(&value)?;
            self.publish(parse_id(id)?, Attributes { name, client_urls });
        } else if path == b"/0/version" {
            self.version = Some(String::from_utf8(value).ok()?);
        }
        self.has_v2_keys |= path.starts_with(b"/1/") && matches!(&method[..], b"PUT" | b"POST");
        Some(())
    }

    fn publish(&mut self, id: u64, Attributes { name, client_urls }: Attributes) {
        self.members.entry(id).and_modify(|it| (it.name, it.client_urls) = (name, client_urls));
    }

    /// Applies a configuration change, unless etcd rejects it.
    fn change(&mut self, &ConfChange { kind, id, ref member }: &ConfChange) -> Option<bool> {
        if kind == REMOVE {
            return Some(self.members.remove(&id).is_some() && self.removed.insert(id));
        }
        if serde_json::from_slice::<Json>(member).ok()?["isPromote"] == true {
            return Some(
                self.members.get_mut(&id).is_some_and(|it| std::mem::take(&mut it.is_learner)),
            );
        }
        let new = EtcdMember { id, is_learner: kind == ADD_LEARNER, ..parse_member(member)? };
        let mut taken = self.members.values().filter(|it| it.id != id).flat_map(|it| &it.peer_urls);
        if self.removed.contains(&id) || taken.any(|url| new.peer_urls.contains(url)) {
            return Some(false);
        }
        match (kind, self.members.get_mut(&id)) {
            (ADD | ADD_LEARNER, None) => drop(self.members.insert(id, new)),
            (UPDATE, Some(known)) => known.peer_urls = new.peer_urls,
            (ADD | ADD_LEARNER | UPDATE, _) => return Some(false),
            _ => return None,
        }
        Some(true)
    }
}

/// The entries of a directory in the v2 store.
fn children(directory: &Json) -> impl Iterator<Item = (&String, &Json)> {
    directory["Children"].as_object().into_iter().flatten()
}

fn parse_member(json: &[u8]) -> Option<EtcdMember> {
    let mut member: Json = serde_json::from_slice(json).ok()?;
    // Go encodes an empty list as null.
    member.as_object_mut()?.retain(|_, value| !value.is_null());
    serde_json::from_value(member).ok()
}

fn parse_id(hex: &[u8]) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(hex).ok()?, 16).ok()
}

/// The kinds of configuration changes.
const ADD: i32 = 0;
const REMOVE: i32 = 1;
const UPDATE: i32 = 2;
const ADD_LEARNER: i32 = 3;
