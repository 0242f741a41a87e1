//! The port numbers of a cluster.

/// The ports of a cluster, given by the first of 40.
#[derive(Clone, Copy)]
pub struct Ports(pub u16);

impl Ports {
    pub fn etcd(self, node: usize) -> u16 {
        self.0 + node as u16
    }

    pub fn peer(self, node: usize) -> u16 {
        self.0 + 10 + node as u16
    }

    pub fn native(self, node: usize) -> u16 {
        self.0 + 20 + node as u16
    }

    pub fn apiserver(self) -> u16 {
        self.0 + 30
    }
}
