//! Lets a test connect to a peer port in place of a stopped member.

use quicraft::disk::OsDisk;
use quicraft::proto::encode;
use quicraft::proto::frame::{FrameKind, encode_frame};
use quicraft::proto::handshake::{TailWith, VERSIONS};
use quicraft::proto::level::Levels;
use quicraft::proto::peer::PeerHello;
use quicraft::raft::NodeId;
use quicraft::wal;

use crate::{Bootstrap, Cluster};

impl Cluster {
    /// A peer address in the form that the member list has.
    pub fn member_address(&self, address: String) -> String {
        if self.bootstrap == Bootstrap::EtcdFlags { format!("https://{address}") } else { address }
    }

    /// The frame with which node `from` identifies itself to node `to`.
    pub fn peer_hello(&self, from: usize, to: usize) -> Vec<u8> {
        let wal = self.node_path(from, "wal");
        let hello = PeerHello {
            versions: VERSIONS,
            from: NodeId(from as u64 + 1),
            data: wal::identity(&OsDisk, &wal).unwrap().data,
            to: NodeId(to as u64 + 1),
            to_data: None,
            bootstrap: None,
            peer_address: self.member_address(self.peer_endpoint(from)),
            client_address: self.endpoint(from),
            level: Levels::OWN.highest,
            tail: TailWith::default(),
        };
        let mut bytes = Vec::new();
        encode_frame(&mut bytes, FrameKind::PeerHello, 0, |body| encode(&hello, body));
        bytes
    }
}
