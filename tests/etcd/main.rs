//! Tests the etcd v3 API against recorded exchanges. Each file in `scripts` contains requests and
//! the responses of etcd 3.5.1, and a node must return the same responses.
//!
//! A request line is a method and its request in protobuf text format. The cluster ID, member ID
//! and Raft term are removed from the responses. To record the responses of a real etcd again, run
//! `ETCD=/path/to/etcd UPDATE_GOLDENFILES=1 cargo test --test etcd`.

#![allow(clippy::unwrap_used, reason = "test helpers also fail by panicking")]

mod authors;
mod blocking;
mod browsers;
mod bursts;
mod chains;
mod ids;
mod json;
mod kv;
mod listeners;
mod parity;
mod random;
mod replay;
mod rollout;
mod round_trips;
mod tls;
mod to_etcd;

use std::error::Error;

use harness::etcd_server::Server;
use harness::rpc::Connection;
use tokio::runtime::Runtime;

/// Runs one golden script against a dedicated server.
struct Script {
    runtime: Runtime,
    connection: Connection,
    _server: Server,
}

impl Script {
    fn new() -> Script {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (server, connection) = runtime.block_on(async {
            let server = Server::start().await;
            let connection = Connection::open(server.address).await;
            (server, connection)
        });
        Script { runtime, connection, _server: server }
    }
}

impl goldenscript::Runner for Script {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        let (method, request) = command.name.split_once(' ').unwrap_or((&command.name, ""));
        self.runtime.block_on(self.connection.call(method, request))
    }
}

macro_rules! scripts {
    ($($name:ident)*) => {
        $(
            #[test]
            fn $name() {
                let path = concat!("tests/etcd/scripts/", stringify!($name));
                goldenscript::run(&mut Script::new(), path).unwrap();
            }
        )*

        #[test]
        fn every_script_is_run() {
            let run = [$(stringify!($name)),*];
            for script in std::fs::read_dir("tests/etcd/scripts").unwrap() {
                let name = script.unwrap().file_name().into_string().unwrap();
                assert!(run.contains(&name.as_str()), "{name}");
            }
        }
    };
}

scripts! { alarms compaction elections keys leases locks random ranges transactions users watches }
