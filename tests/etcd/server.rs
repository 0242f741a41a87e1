//! The server under test: a Quicraft node, or the etcd binary in the environment variable `ETCD`.

use std::ffi::OsStr;
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

pub(crate) use crate::harness::web::free_address;
use crate::harness::{Cluster, floods, until};

/// A server that starts with an empty store. Dropping it kills the process.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    process: Process,
}

enum Process {
    Node(Cluster),
    Etcd(Child, #[expect(dead_code, reason = "keeps the data directory alive")] TempDir),
}

impl Server {
    pub(crate) async fn start() -> Server {
        match std::env::var_os("ETCD") {
            None => Server::start_node().await,
            Some(program) => Server::start_etcd(&program).await,
        }
    }

    pub(crate) async fn start_node() -> Server {
        Server::start_node_with("").await
    }

    pub(crate) async fn start_node_with(settings: &str) -> Server {
        let address = free_address();
        let extra = format!("etcd_listen = \"{address}\"\netcd_tls = \"off\"\n{settings}");
        let process = Process::Node(Cluster::start_with(1, &extra).await);
        Server::ready(address, process).await
    }

    pub(crate) async fn start_etcd(program: &OsStr) -> Server {
        let address = free_address();
        let dir = tempfile::tempdir().unwrap();
        let [client, peer] = [address, free_address()].map(|at| format!("http://{at}"));
        let mut command = Command::new(program);
        command.arg("--data-dir").arg(dir.path());
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &format!("default={peer}")]);
        let silent = command.stdout(Stdio::null()).stderr(Stdio::null());
        let process = Process::Etcd(silent.spawn().unwrap(), dir);
        Server::ready(address, process).await
    }

    async fn ready(address: SocketAddr, process: Process) -> Server {
        until("a server", async || TcpStream::connect(address).ok()).await;
        Server { address, process }
    }

    /// Returns the number of response bytes that the node has buffered for its clients.
    pub(crate) async fn unread_bytes(&self) -> u64 {
        let Process::Node(cluster) = &self.process else { unreachable!("not a Quicraft node") };
        let nodes = cluster.client().await.status_all().await;
        nodes[0].status.as_ref().ok().unwrap().doors.reply_bytes
    }

    /// Returns the number of open watches, including those of clients that wait for a lock.
    pub(crate) async fn watches(&self) -> u64 {
        let Process::Node(cluster) = &self.process else { unreachable!("not a Quicraft node") };
        cluster.client().await.status(1).await.unwrap().watches
    }

    /// Returns the node's anonymous resident memory, in bytes.
    pub(crate) fn memory(&self) -> u64 {
        match &self.process {
            Process::Node(cluster) => floods::memory(cluster, 0),
            Process::Etcd(..) => unreachable!("not a Quicraft node"),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Process::Etcd(child, _) = self {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
