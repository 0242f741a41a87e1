//! The server under test: a Quicraft node, or a real etcd whose responses are being recorded.

use std::ffi::OsStr;
use std::net::{SocketAddr, TcpStream};

use crate::drop_in::DropIn;
use crate::web::free_address;
use crate::{Cluster, ClusterBuilder, floods, until};

/// A server that starts with an empty store. Dropping it kills the process.
pub struct Server {
    pub address: SocketAddr,
    process: Process,
}

enum Process {
    Node(Cluster),
    Etcd(#[expect(dead_code, reason = "keeps etcd running")] DropIn),
}

impl Server {
    /// Starts a node, or the binary in `ETCD` if `UPDATE_GOLDENFILES` is also set.
    pub async fn start() -> Server {
        match std::env::var_os("UPDATE_GOLDENFILES").and(std::env::var_os("ETCD")) {
            None => Server::start_node().await,
            Some(program) => Server::start_etcd(&program).await,
        }
    }

    pub async fn start_node() -> Server {
        Server::start_node_with("").await
    }

    pub async fn start_node_with(settings: &str) -> Server {
        Server::start_from(Cluster::builder(), settings).await
    }

    /// Starts a node whose batches are shrunk to this many items, unless that is 0.
    pub async fn start_node_with_batches_of(items: usize) -> Server {
        Server::start_from(Cluster::builder().batch_items(items), "").await
    }

    async fn start_from(builder: ClusterBuilder, settings: &str) -> Server {
        let address = free_address();
        let extra = format!("etcd_listen = \"{address}\"\netcd_tls = \"off\"\n{settings}");
        let process = Process::Node(builder.settings(&extra).start().await);
        Server::ready(address, process).await
    }

    pub async fn start_etcd(program: &OsStr) -> Server {
        let mut etcd = DropIn::new("default");
        etcd.start(program);
        Server::ready(etcd.client, Process::Etcd(etcd)).await
    }

    async fn ready(address: SocketAddr, process: Process) -> Server {
        until("a server", async || TcpStream::connect(address).ok()).await;
        Server { address, process }
    }

    pub fn is_node(&self) -> bool {
        matches!(self.process, Process::Node(_))
    }

    /// Returns the number of response bytes that the node has buffered for its clients.
    pub async fn unread_bytes(&self) -> u64 {
        let Process::Node(cluster) = &self.process else { unreachable!("not a Quicraft node") };
        let nodes = cluster.client().await.status_all().await;
        nodes[0].status.as_ref().ok().unwrap().doors.reply_bytes
    }

    /// Makes the node compress the values that are written from now on.
    pub async fn add_dictionary(&self) {
        let Process::Node(cluster) = &self.process else { unreachable!("not a Quicraft node") };
        cluster.add_dictionary().await;
    }

    /// Returns the number of open watches, including those of clients that wait for a lock.
    pub async fn watches(&self) -> u64 {
        let Process::Node(cluster) = &self.process else { unreachable!("not a Quicraft node") };
        cluster.client().await.status(1).await.unwrap().watches
    }

    /// Returns the node's anonymous resident memory, in bytes.
    pub fn memory(&self) -> u64 {
        match &self.process {
            Process::Node(cluster) => floods::memory(cluster, 0),
            Process::Etcd(..) => unreachable!("not a Quicraft node"),
        }
    }
}
