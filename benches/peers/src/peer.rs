//! The compared systems, through their usual Rust clients: one connection of each kind, and the
//! operations on it.

use std::fs;

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use etcd_client::{Certificate, ConnectOptions, GetOptions, Identity, TlsOptions, Txn, TxnOp};
use quicraft::client::{Client, ScanRequest, key};
use redis::aio::MultiplexedConnection;

use crate::servers::Running;

/// A system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Peer {
    Quicraft,
    /// Quicraft's port for clients of etcd.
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

    /// Whether it does this work at all, and is measured with it.
    pub fn can(self, work: Work) -> bool {
        match work {
            Work::Put | Work::Get => true,
            Work::Scan => self != Peer::Redis,
            Work::LeaseGet => self == Peer::Quicraft,
            Work::Watch | Work::KeepAlive => matches!(self, Peer::EtcdPort | Peer::Etcd),
        }
    }
}

/// The work of clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Work {
    /// Each client writes keys.
    Put,
    /// Each client reads keys.
    Get,
    /// A get that the leader answers by its lease.
    LeaseGet,
    /// Each client reads ranges.
    Scan,
    /// All clients watch one key, and a few more write it. Each event counts.
    Watch,
    /// Each client keeps a lease alive, over and over.
    KeepAlive,
}

impl Work {
    pub fn name(self) -> &'static str {
        match self {
            Work::Put => "put",
            Work::Get => "get",
            Work::LeaseGet => "get by lease",
            Work::Scan => "scan of 100 rows",
            Work::Watch => "events to watchers",
            Work::KeepAlive => "keep a lease alive",
        }
    }

    /// Whether clients begin streams first, which takes a while.
    pub fn is_streamed(self) -> bool {
        matches!(self, Work::Watch | Work::KeepAlive)
    }
}

/// Rows of a scan.
pub const ROWS: usize = 100;

/// A connection; clones share it.
#[derive(Clone)]
pub enum Connection {
    Quicraft(Client),
    Etcd(Box<etcd_client::Client>),
    Redis(MultiplexedConnection),
}

impl Connection {
    /// Connects to running servers. All connections to etcd lead to its leader, so no node has to
    /// forward a request.
    pub async fn open(running: &Running) -> Result<Connection> {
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

    /// Puts all of them with one request.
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
        found.map(drop).with_context(|| format!("{key} is not there"))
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

async fn connect_to_leader(running: &Running) -> Result<etcd_client::Client> {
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
