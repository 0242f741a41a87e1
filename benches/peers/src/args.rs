//! The command line.

use std::num::{NonZeroU64, NonZeroUsize};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum, value_parser};

/// Compares Quicraft with etcd at the request rates of real clusters
#[derive(Parser)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Command>,
    /// Path of the quicraft binary to measure
    #[arg(long, default_value = "../../target/release/quicraft")]
    pub new: PathBuf,
    /// Path of an older quicraft binary to compare with
    #[arg(long)]
    pub old: Option<PathBuf>,
    /// Path of the etcd binary to compare with. The row check-perf needs etcdctl next to it
    #[arg(long)]
    pub etcd: Option<PathBuf>,
    /// Also measure the new binary with each of these settings, such as log_io=write
    #[arg(long, value_name = "SETTING=VALUE", value_delimiter = ',')]
    pub variants: Vec<String>,
    /// Do not measure the floor
    #[arg(long)]
    pub no_floor: bool,
    /// Use no TLS on the etcd ports, and none between etcd's members
    #[arg(long)]
    pub plaintext: bool,
    /// Workloads to run
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "idle,busy,slow,single,get,put,native"
    )]
    pub rows: Vec<Row>,
    /// Number of rounds
    #[arg(long, default_value_t = 5)]
    pub rounds: u32,
    /// Measurement time per row, in milliseconds. The rows from single to native take half of it
    #[arg(long, default_value_t = 3000)]
    pub duration_ms: u64,
    /// Store sizes of the row `pages`
    #[arg(long, value_delimiter = ',', default_value = "200000,2000000")]
    pub page_keys: Vec<u64>,
    /// Load of the row check-perf
    #[arg(long, default_value = "l", value_parser = ["s", "m", "l", "xl"])]
    pub check_load: String,
    /// Path of the kube-apiserver binary, for the row `apiserver`, which also needs openssl
    #[arg(long, default_value = "kube-apiserver")]
    pub apiserver: PathBuf,
    /// Number of pods of the row `apiserver`
    #[arg(long, default_value_t = 5000)]
    pub apiserver_pods: u64,
    /// Directory on the disk to measure, in which the nodes' directories are created
    #[arg(long, default_value = "target")]
    pub work: PathBuf,
    /// Directory for rates.md and the raw results in rates.tsv, which are both overwritten
    #[arg(long, default_value = "results")]
    pub results: PathBuf,
    /// First port of a range of 40 that the servers use
    #[arg(long, default_value_t = 21_400, value_parser = value_parser!(u16).range(1..65_000))]
    pub port: u16,
    /// Run as this process of the floor
    #[arg(long, hide = true)]
    pub floor_node: Option<usize>,
    #[command(flatten)]
    pub large: LargeOptions,
}

impl Args {
    pub fn duration(&self) -> Duration {
        Duration::from_millis(self.duration_ms)
    }
}

/// A workload. They run in this order, and those up to `Put` share a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Row {
    /// No requests
    Idle,
    /// 500 compare-and-puts per second at a follower, with three watches
    Busy,
    /// The same at 50 per second
    Slow,
    /// One compare-and-put at a time at a follower, with one watch
    Single,
    /// Linearizable gets at the leader, 16 at a time on each of 16 connections
    Get,
    /// Puts at the leader, 16 at a time on each of 16 connections
    Put,
    /// Saturated puts and gets of `quicraft bench`, on the native port
    Native,
    /// Pages of 500 keys with their count, at a follower
    Pages,
    /// etcdctl check perf, which takes 60 seconds
    CheckPerf,
    /// Pods, leases and events through kube-apiserver
    Apiserver,
    /// A large Kubernetes cluster
    Large,
}

#[derive(clap::Args)]
#[command(next_help_heading = "The row `large`")]
pub struct LargeOptions {
    /// Number of pods
    #[arg(long, default_value_t = 150_000, value_parser = value_parser!(u64).range(1..))]
    pub pods: u64,
    /// Size of a pod in bytes
    #[arg(long, default_value_t = 16_000, value_parser = value_parser!(u32).range(1..=1 << 20))]
    pub pod_bytes: u32,
    /// Updates per second
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Seconds of history that a compaction keeps
    #[arg(long, default_value_t = 300)]
    pub history: u64,
    /// Seconds between compactions [default: 1/5 of the history]
    #[arg(long)]
    pub compact_every: Option<u64>,
    /// Seconds of updates
    #[arg(long, default_value_t = 600)]
    pub duration: u64,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=9))]
    pub nodes: u8,
}

#[derive(Subcommand)]
pub enum Command {
    /// Send a workload of `quicraft bench` to a running etcd port, ZooKeeper or NATS server
    Bench(BenchOptions),
}

#[derive(clap::Args)]
pub struct BenchOptions {
    #[arg(value_enum)]
    pub operation: Operation,
    /// Port of the server on 127.0.0.1
    #[arg(long)]
    pub port: u16,
    /// Protocol of the server
    #[arg(long, value_enum, default_value = "etcd")]
    pub protocol: BenchProtocol,
    /// Use mutual TLS, with ca.crt, client.crt and client.key from this directory
    #[arg(long)]
    pub certs: Option<PathBuf>,
    /// Number of requests in flight
    #[arg(long)]
    pub clients: NonZeroUsize,
    /// Number of connections, shared by the clients
    #[arg(long)]
    pub conns: NonZeroUsize,
    /// Number of keys
    #[arg(long)]
    pub keys: NonZeroU64,
    /// Size of a value in bytes
    #[arg(long)]
    pub value_size: usize,
    /// Measurement time in milliseconds. Without it, the command only preloads the keys
    #[arg(long)]
    pub duration_ms: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum BenchProtocol {
    Etcd,
    #[value(name = "zookeeper")]
    ZooKeeper,
    /// The JetStream key-value bucket `bench`, which must exist
    Nats,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Operation {
    Put,
    Get,
    Scan,
}
