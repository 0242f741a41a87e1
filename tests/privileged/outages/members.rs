//! Three members of etcd or Quicraft on separate machines. The third has a disk of its own.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use base64::prelude::{BASE64_STANDARD, Engine};
use harness::documents::run;
use harness::machines::{Machines, Node};
use harness::mounts::{MEDIUM_EXT4, Mount};
use harness::until;
use harness::values::incompressible;
use harness::web::{self, Response};
use serde_json::{Value as Json, json};

pub(super) const MEMBERS: [usize; 3] = [1, 2, 3];
/// The member that has the fault.
pub(super) const FAULTY: usize = 3;
const WORKSTATION: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Server {
    /// The program in the variable `ETCD`.
    Etcd,
    EtcdFlags,
    Native,
}

pub(super) struct Members {
    nodes: BTreeMap<usize, Node>,
    pub(super) disk: Mount,
    pub(super) machines: Machines,
    server: Server,
    /// The environment of all members.
    variables: &'static str,
}

impl Members {
    /// Starts the cluster, and moves the calling thread to the network of its clients.
    pub(super) async fn start(server: Server, variables: &'static str) -> Members {
        let machines = Machines::isolated(WORKSTATION).unwrap();
        machines.enter(WORKSTATION);
        let home = machines.machine(FAULTY);
        let disk = Mount::create(&MEDIUM_EXT4, &home.with_extension("image"), &home).unwrap();
        let mut members = Members { nodes: BTreeMap::new(), disk, machines, server, variables };

        if server == Server::Native {
            members.admin(
                "quicraft cluster plan n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3 -o plan; \
                 for i in 1 2 3; do cp -a plan/n$i/. ../$i; done; cp -a plan/client/certs .",
            );
        }
        MEMBERS.into_iter().for_each(|number| members.spawn(number, ""));
        for number in MEMBERS {
            until("a response", async || Members::serves(number).then_some(())).await;
        }
        members
    }

    pub(super) fn address(number: usize) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, number as u8], 2379))
    }

    pub(super) fn workstation(&self) -> PathBuf {
        self.machines.machine(WORKSTATION)
    }

    pub(super) fn spawn(&mut self, number: usize, variables: &str) {
        let flags = format!(
            "--name n{number} --data-dir data --listen-client-urls http://0.0.0.0:2379 \
             --advertise-client-urls http://10.0.0.{number}:2379 \
             --listen-peer-urls http://0.0.0.0:2380 \
             --initial-advertise-peer-urls http://10.0.0.{number}:2380 --initial-cluster \
             n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380"
        );
        let program = match self.server {
            Server::Etcd => format!("{} {flags}", std::env::var("ETCD").unwrap()),
            Server::EtcdFlags => format!("quicraft etcd {flags}"),
            Server::Native => "QUICRAFT_ETCD_LISTEN=0.0.0.0:2379 QUICRAFT_ETCD_TLS=off \
                               QUICRAFT_ETCD_INSECURE=true quicraft node --init-or-join"
                .to_owned(),
        };
        let enter = self.machines.exec_prefix(number);
        let line = format!("exec {enter}env {} {variables} {program}", self.variables);

        // The logs must not be on the disk that fills up or hangs.
        let logs = self.workstation().join(number.to_string());
        fs::create_dir_all(&logs).unwrap();
        let line = format!("cd {} && {line}", self.machines.machine(number).display());
        self.nodes.insert(number, Node::spawn(&logs, &line));
    }

    pub(super) fn stop(&mut self, number: usize) {
        self.nodes.remove(&number).unwrap().stop();
    }

    /// Runs a script on the faulty member's machine.
    pub(super) fn on_faulty(&self, script: &str) {
        let line = self.machines.exec_prefix(FAULTY) + script;
        let (succeeded, output) = run(&self.machines.machine(FAULTY), &line);
        assert!(succeeded, "{script}: {output}");
    }

    pub(super) fn admin(&self, script: &str) {
        let (succeeded, output) = run(&self.workstation(), &format!("set -e; {script}"));
        assert!(succeeded, "{script}: {output}");
    }

    pub(super) fn call(number: usize, path: &str, request: &Json) -> Option<Response> {
        let address = Members::address(number);
        let body = request.to_string();
        let head = format!("POST /v3/{path} HTTP/1.0\r\nhost: {address}\r\n");
        web::send(address, &format!("{head}content-length: {}\r\n\r\n{body}", body.len()))
    }

    pub(super) fn read(number: usize) -> Option<Response> {
        Members::call(number, "kv/range", &json!({"key": "YQ=="}))
    }

    /// Whether a linearizable read succeeds.
    pub(super) fn serves(number: usize) -> bool {
        Members::read(number).is_some_and(|response| response.code == 200)
    }

    /// Writes half a MiB to each of these keys.
    pub(super) async fn write_large_values(keys: std::ops::Range<usize>) {
        for key in keys {
            let key = BASE64_STANDARD.encode(format!("large-{key}"));
            let put = json!({"key": key, "value": BASE64_STANDARD.encode(incompressible(1 << 19))});
            let write = async || Members::call(1, "kv/put", &put).filter(|it| it.code == 200);
            until("a large write", write).await;
        }
    }

    pub(super) async fn make_leader(number: usize) {
        until("a leadership transfer", async || {
            let status = Members::call(number, "maintenance/status", &json!({}))?;
            let status: Json = status.body.parse().ok()?;
            let id = &status["header"]["member_id"];
            if status["leader"] == *id {
                return Some(());
            }
            for member in MEMBERS {
                Members::call(member, "maintenance/transfer-leadership", &json!({"targetID": id}));
            }
            None
        })
        .await;
    }
}
