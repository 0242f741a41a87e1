//! The membership as etcd stores it: in its database, and up to etcd 3.6 also in the v2 store.

use serde_json::{Map, Value as Json, json};

use crate::migration::member::EtcdMember;
use crate::migration::records::{CONSISTENT_INDEX, MEMBERS, META};
use crate::migration::save::Rows;

/// An etcd cluster, as one of its members knows it.
#[derive(Debug, PartialEq, Eq)]
pub struct EtcdCluster {
    pub cluster_id: u64,
    pub member_id: u64,
    pub voters: Vec<EtcdMember>,
    pub learners: Vec<EtcdMember>,
}

impl EtcdCluster {
    /// The IDs of the voters and of the learners.
    pub(super) fn ids(&self) -> [Vec<u64>; 2] {
        [&self.voters, &self.learners].map(|members| members.iter().map(|it| it.id).collect())
    }

    /// The rows that make a database the state of this cluster after the given entry.
    pub(super) fn rows(&self, index: u64, term: u64) -> Rows {
        let [voters, learners] = self.ids();
        let conf_state = json!({"voters": voters, "learners": learners, "auto_leave": false});
        let mut rows = Rows::from([
            ((META, b"confState".to_vec()), conf_state.to_string().into_bytes()),
            ((META, CONSISTENT_INDEX.to_vec()), index.to_be_bytes().to_vec()),
            ((META, b"term".to_vec()), term.to_be_bytes().to_vec()),
        ]);
        // Each member publishes its client URLs when it starts.
        for (EtcdMember { id, name, peer_urls, .. }, is_learner) in self.members() {
            let row =
                json!({"id": id, "name": name, "peerURLs": peer_urls, "isLearner": is_learner});
            rows.insert((MEMBERS, format!("{id:x}").into_bytes()), row.to_string().into_bytes());
        }
        rows
    }

    /// A v2 store that contains only the members.
    pub(super) fn v2_store(&self) -> Vec<u8> {
        let mut members = Map::new();
        for (EtcdMember { id, name, peer_urls, .. }, is_learner) in self.members() {
            let path = format!("/0/members/{id:x}");
            let key = |name, value: Json| {
                let path = format!("{path}/{name}");
                json!({"Path": path, "Value": value.to_string()})
            };
            let raft = json!({"peerURLs": peer_urls, "isLearner": is_learner});
            let keys = json!({
                "attributes": key("attributes", json!({"name": name})),
                "raftAttributes": key("raftAttributes", raft),
            });
            members.insert(format!("{id:x}"), directory(&path, &keys));
        }
        let cluster =
            directory("/0", &json!({"members": directory("/0/members", &members.into())}));
        let root = directory("/", &json!({"0": cluster, "1": directory("/1", &json!({}))}));
        json!({"Root": root}).to_string().into_bytes()
    }

    /// Each member, and whether it is a learner.
    fn members(&self) -> impl Iterator<Item = (&EtcdMember, bool)> {
        self.voters.iter().map(|it| (it, false)).chain(self.learners.iter().map(|it| (it, true)))
    }
}

fn directory(path: &str, children: &Json) -> Json {
    json!({"Path": path, "Children": children})
}
