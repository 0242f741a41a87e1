//! The systems under comparison, and a common interface to their standard Rust clients.

use std::fs;

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use etcd_client::{Certificate, ConnectOptions, GetOptions, Identity, TlsOptions, Txn, TxnOp};
use quicraft::client::{Client, ScanRequest, key};
use redis::aio::MultiplexedConnection;

use crate::servers::Servers;

/// A system under comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Peer {
    Quicraft,
    /// Quicraft, accessed through its etcd port.
    EtcdPort,
    Etcd,
    Redis,
}

impl Peer {
    pub const ALL: [Peer; 4] = [Peer::Quicraft, Peer::EtcdPort, Peer::Etcd, Peer::Redis];

    pub fn name(self) -> &'static str {
        match self {
            Peer::Quicraft => "Quicraft",
            Peer::EtcdPort => "Quicraft's etcd port",
            Peer::Etcd => "etcd",
            Peer::Redis => "Redis",
        }
    }

    /// Whether the system is benchmarked with this workload.
    pub fn supports(self, workload: Workload) -> bool {
        match workload {
            Workload::Put | Workload::Get => true,
            Workload::Scan => self != Peer::Redis,
            Workload::LeaseGet => self == Peer::Quicraft,
            Workload::Watch | Workload::KeepAlive => matches!(self, Peer::EtcdPort | Peer::Etcd),
        }
    }
}

/// A client workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Workload {
    /// Each client writes keys.
    Put,
    /// Each client reads keys.
    Get,
    /// Each client reads keys, with `lease_reads` enabled.
    LeaseGet,
    /// Each client reads ranges.
    Scan,
    /// All clients watch one key, which a few extra clients write. Each event is one operation.
    Watch,
    /// Each client sends keep-alives for one lease in a loop.
    KeepAlive,
}

impl Workload {
    pub fn name(self) -> &'static str {
        match self {
            Workload::Put => "put",
            Workload::Get => "get",
            Workload::LeaseGet => "get by lease",
            Workload::Scan => "scan of 100 rows",
            Workload::Watch => "events to watchers",
            Workload::KeepAlive => "keep a lease alive",
        }
    }

    /// Whether clients must first open streams, which needs a longer warm-up.
    pub fn is_streamed(self) -> bool {
        matches!(self, Workload::Watch | Workload::KeepAlive)
    }
}

/// Number of rows per scan.
pub const ROWS: usize = 100;

/// A connection to one of the systems. Clones share the connection.
#[derive(Clone)]
pub enum Connection {
    Quicraft(Client),
    Etcd(Box<etcd_client::Client>),
    Redis(MultiplexedConnection),
}

impl Connection {
    /// Connects to running servers. etcd clients always connect to the leader, so that no request
    /// needs forwarding.
    pub async fn open(running: &Servers) -> Result<Connection> {
        Ok(match running.peer {
            Peer::Quicraft => {
                let client = Client::builder().endpoints(running.addresses.clone());
                let client = client.certs(running.dir.join("certs"), "client");
                Connection::Quicraft(client.connect().await?)
            }
            Peer::Etcd | Peer::EtcdPort => {
                Connection::Etcd(Box::new(connect_to_leader(running).await?))
            }
            Peer::Redis => {
                let client = redis::Client::open(format!("redis://{}", running.addresses[0]))?;
                Connection::Redis(client.get_multiplexed_async_connection().await?)
            }
        })
    }

    pub async fn put(&mut self, key: &str, value: &[u8]) -> Result<()> {
        match self {
            Connection::Quicraft(client) => {
                client.put(key, value).await?;
            }
            Connection::Etcd(client) => {
                client.put(key, value, None).await?;
            }
            Connection::Redis(client) => {
                redis::cmd("SET").arg(key).arg(value).query_async::<()>(client).await?;
            }
        }
        Ok(())
    }

    /// Puts all rows in one request.
    pub async fn put_all(&mut self, rows: Vec<(String, Vec<u8>)>) -> Result<()> {
        match self {
            Connection::Quicraft(client) => {
                let puts = rows.into_iter().map(|(name, value)| key(name).put(value));
                puts.fold(client.txn(), |txn, put| txn.then(put)).commit().await?;
            }
            Connection::Etcd(client) => {
                let puts = rows.into_iter().map(|(name, value)| TxnOp::put(name, value, None));
                client.txn(Txn::new().and_then(puts.collect::<Vec<_>>())).await?;
            }
            Connection::Redis(client) => redis::cmd("MSET").arg(rows).query_async(client).await?,
        }
        Ok(())
    }

    pub async fn get(&mut self, key: &str) -> Result<()> {
        let found = match self {
            Connection::Quicraft(client) => client.get(key).await?.map(|value| value.bytes.len()),
            Connection::Etcd(client) => {
                client.get(key, None).await?.kvs().first().map(|row| row.value().len())
            }
            Connection::Redis(client) => {
                let value: Option<Vec<u8>> = redis::cmd("GET").arg(key).query_async(client).await?;
                value.map(|value| value.len())
            }
        };
        found.map(drop).with_context(|| format!("key {key} not found"))
    }

    pub async fn scan(&mut self, from: &str) -> Result<()> {
        match self {
            Connection::Quicraft(client) => {
                let request =
                    ScanRequest { from: from.into(), limit: ROWS as u64, ..ScanRequest::default() };
                client.scan(request).await?.finish().await?;
            }
            Connection::Etcd(client) => {
                let options = GetOptions::new().with_from_key().with_limit(ROWS as i64);
                client.get(from, Some(options)).await?;
            }
            Connection::Redis(_) => bail!("Redis has no ordered keys"),
        }
        Ok(())
    }
}

async fn connect_to_leader(running: &Servers) -> Result<etcd_client::Client> {
    let options = match running.peer {
        Peer::EtcdPort => {
            let read = |name| fs::read(running.dir.join("certs").join(name));
            let identity = Identity::from_pem(read("client.crt")?, read("client.key")?);
            let tls = TlsOptions::new().ca_certificate(Certificate::from_pem(read("ca.crt")?));
            Some(ConnectOptions::new().with_tls(tls.identity(identity)))
        }
        _ => None,
    };
    for address in &running.addresses {
        let mut client = etcd_client::Client::connect([address], options.clone()).await?;
        let status = client.status().await?;
        if status.header().map(|header| header.member_id()) == Some(status.leader()) {
            return Ok(client);
        }
    }
    bail!("{} has no leader", running.peer.name())
}
