//! The command lines with which an operator starts and administers the members, in either mode.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use harness::clear_env;
use quicraft::client::{Builder, Client, EtcdCredentials};
use quicraft::pki::{Authority, Issue, Role};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::Value as Json;

use crate::clients::grpc::ETCD_PORT;
use crate::clients::{ADMIN, CONFINED};
use crate::lab::Lab;
use crate::lab::machine::DATA;
use crate::plan::machine_set::{MACHINES, MachineId, MachineSet};
use crate::plan::script::{Mode, Setup};
use crate::{Programs, Result, ensure, eventually, wait};

pub(crate) struct Deployment {
    pub(crate) lab: Lab,
    /// The operator's certificates.
    pub(crate) pki: PathBuf,
    programs: Programs,
    setup: Setup,
    /// The `--initial-cluster` and the `--initial-cluster-state` of each machine.
    initial: [(MachineSet, &'static str); MACHINES],
    /// The machines whose server is etcd.
    pub(crate) on_etcd: MachineSet,
    /// The machines that start Quicraft with `QUICRAFT_ETCD_BINARY`, even if they are in `on_etcd`.
    pub(crate) supervised: MachineSet,
}

impl Deployment {
    pub(crate) async fn create(lab: Lab, programs: Programs, setup: Setup) -> Result<Deployment> {
        let (pki, members) = (lab.dir.join("pki"), MachineSet::first(setup.members));
        fs::create_dir(&pki)?;
        let on_etcd = if setup.mode == Mode::Etcd { members } else { MachineSet::NONE };
        let initial = [(members, "new"); MACHINES];
        let mut deployment = Deployment {
            lab,
            pki,
            programs,
            setup,
            initial,
            on_etcd,
            supervised: MachineSet::NONE,
        };
        if setup.mode == Mode::Tokens {
            deployment.start_new_node(MachineId(0), "--new");
            eventually("the first node creates a CA", async || deployment.copy_ca()).await?;
            deployment.join_first(members).await?;
        } else {
            create_external_ca(&deployment.pki)?;
            members.iter().for_each(|id| deployment.start(id, ""));
        }
        Ok(deployment)
    }

    fn copy_ca(&self) -> Result {
        let certs = self.lab[MachineId(0)].dir.join("certs");
        for file in ["ca.crt", "ca.key", "client.crt", "client.key"] {
            fs::copy(certs.join(file), self.pki.join(file))?;
        }
        Authority::load(&self.pki)?.issue_client(CONFINED, Role::ReadWrite, Issue::default())?;
        Ok(())
    }

    /// Starts a machine's server with its usual flags, followed by `extra`.
    pub(crate) fn start(&mut self, id: MachineId, extra: &str) {
        let (program, flags) = match self.setup.mode {
            Mode::Tokens => (&self.programs.quicraft, "node".to_owned()),
            _ if (self.on_etcd - self.supervised).contains(id) => {
                (&self.programs.etcd, self.etcd_flags(id))
            }
            _ => (&self.programs.quicraft, format!("etcd {}", self.etcd_flags(id))),
        };
        let mut server = self.lab[id].command(program);
        server.args(flags.split_whitespace()).args(extra.split_whitespace());
        server.env("QUICRAFT_VALUE_CACHE", self.setup.cache.to_string());
        server.env("QUICRAFT_MEMORY_MAX", self.setup.memory.to_string());
        if self.supervised.contains(id) {
            server.env("QUICRAFT_ETCD_BINARY", &self.programs.etcd).process_group(0);
        }
        self.lab[id].spawn(server);
    }

    fn start_new_node(&mut self, id: MachineId, how: &str) {
        let mut flags = format!("--host {} --data {DATA}", id.host());
        if !how.contains("--name") {
            flags += &format!(" --name {id}");
        }
        self.start(id, &format!("{how} {flags} --etcd-listen 0.0.0.0:{ETCD_PORT}"));
    }

    fn etcd_flags(&self, id: MachineId) -> String {
        let tls = ["", "peer-"].map(|port| {
            format!(
                "--{port}cert-file ../pki/member.crt --{port}key-file ../pki/member.key \
                 --{port}trusted-ca-file ../pki/ca.crt --{port}client-cert-auth"
            )
        });
        format!(
            "{} --initial-cluster-state {} --listen-peer-urls https://0.0.0.0:2380 \
             --listen-client-urls https://0.0.0.0:{ETCD_PORT} --advertise-client-urls {} {}",
            self.identity_flags(id),
            self.initial[id.0].1,
            client_url(id),
            tls.join(" ")
        )
    }

    fn identity_flags(&self, id: MachineId) -> String {
        let cluster = self.initial[id.0].0.join(|id| format!("{id}={}", peer_url(id)));
        format!(
            "--name {id} --data-dir {DATA} --initial-advertise-peer-urls {} \
             --initial-cluster {cluster}",
            peer_url(id)
        )
    }

    /// Sets up a machine from scratch, and waits until it is a voter among `members`.
    pub(crate) async fn add(
        &mut self,
        id: MachineId,
        members: MachineSet,
        via: MachineSet,
    ) -> Result {
        self.lab[id].reinstall();
        if self.setup.mode == Mode::Tokens {
            let printed = self.retry(via, &format!("token node {id}")).await?;
            self.start_new_node(id, printed.strip_prefix("quicraft node").ok_or(&*printed)?);
        } else {
            let add = format!("member add {id} --peer-urls {}", peer_url(id));
            eventually("etcdctl adds the member", async || match self.etcdctl(via, &add).await {
                Err(error) if !error.to_string().contains("Peer URLs already exists") => Err(error),
                _ => Ok(()),
            })
            .await?;
            self.initial[id.0] = (members, "existing");
            self.start(id, "");
        }
        eventually(&format!("{id} becomes a voter"), async || {
            ensure!(self.lab[id].is_running(), "it has exited: {}", self.lab[id].last_log_line());
            let listed = self.member(id.into(), id).await?.ok_or("it is not listed")?;
            ensure!(listed["kind"] == "voter", "it is listed as {listed}");
            Ok(())
        })
        .await
    }

    /// Joins the other members to the first one, which is running.
    async fn join_first(&mut self, members: MachineSet) -> Result {
        let first = members.iter().next().unwrap();
        for id in (members - first).iter() {
            self.add(id, members, first.into()).await?;
        }
        Ok(())
    }

    /// Starts a cluster on empty machines from `source`, a path with any further flags.
    pub(crate) async fn restore(&mut self, members: MachineSet, source: &str) -> Result {
        if self.setup.mode == Mode::Tokens {
            let first = members.iter().next().unwrap();
            self.start_new_node(first, &format!("--new --restore ../{source} --ca-from ../pki"));
            self.wait_for_recovery(first).await?;
            return self.join_first(members).await;
        }
        self.initial.fill((members, "new"));
        for id in members.iter() {
            self.offline(id, &format!("snapshot restore ../{source} {}", self.identity_flags(id)))
                .await?;
        }
        members.iter().for_each(|id| self.start(id, ""));
        Ok(())
    }

    /// Waits until the first member of a restored or forced cluster responds. Fails if it exits.
    pub(crate) async fn wait_for_recovery(&mut self, id: MachineId) -> Result {
        eventually(&format!("{id} responds or exits"), async || {
            if self.lab[id].is_running() {
                self.member(id.into(), id).await?;
            }
            Ok(())
        })
        .await?;
        ensure!(self.lab[id].is_running(), "{id} has exited: {}", self.lab[id].last_log_line());
        Ok(())
    }

    /// A member's row in `quicraft member list`.
    pub(crate) async fn member(&self, via: MachineSet, id: MachineId) -> Result<Option<Json>> {
        let list: Json = serde_json::from_str(&self.quicraft(via, "member list -o json").await?)?;
        let members = list["members"].as_array().ok_or("the list has no members")?;
        Ok(members.iter().find(|member| member["name"] == id.to_string()).cloned())
    }

    /// Repeats a `quicraft` command until it succeeds, and returns its output.
    pub(crate) async fn retry(&self, via: MachineSet, words: &str) -> Result<String> {
        eventually(&format!("`quicraft {words}` succeeds"), async || {
            self.quicraft(via, words).await
        })
        .await
    }

    /// Runs a `quicraft` command on the operator's host, with these members as its endpoints.
    pub(crate) async fn quicraft(&self, via: MachineSet, words: &str) -> Result<String> {
        let flags = match self.setup.mode {
            Mode::Tokens => format!("--certs pki --endpoints {}", via.join(native_address)),
            _ => etcdctl_flags(via),
        };
        self.as_operator(&self.programs.quicraft, &format!("{words} {flags}")).await
    }

    pub(crate) async fn etcdctl(&self, via: MachineSet, words: &str) -> Result<String> {
        self.as_operator(&self.programs.etcdctl, &format!("{words} {}", etcdctl_flags(via))).await
    }

    /// Runs a `quicraft` command on a machine whose server is stopped.
    pub(crate) async fn offline(&self, id: MachineId, words: &str) -> Result<String> {
        output(self.lab[id].command("timeout"), &self.programs.quicraft, words).await
    }

    async fn as_operator(&self, program: &Path, words: &str) -> Result<String> {
        output(self.operator_command("timeout".as_ref()), program, words).await
    }

    pub(crate) fn holder_command(&self) -> Command {
        self.operator_command(&self.programs.holder)
    }

    fn operator_command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        clear_env(&mut command);
        command.current_dir(&self.lab.dir).stdin(Stdio::null()).env("NO_PROXY", "*");
        command
    }

    /// Configures the administrator's native client. With etcd's flags, it uses the etcd port.
    pub(crate) fn client_builder(&self, endpoints: impl Iterator<Item = MachineId>) -> Builder {
        let builder = Client::builder();
        if self.setup.mode == Mode::Tokens {
            return builder.endpoints(endpoints.map(native_address)).certs(&self.pki, ADMIN);
        }
        let [cert, key] = ["crt", "key"].map(|it| self.pki.join(format!("{ADMIN}.{it}")));
        let credentials = EtcdCredentials::default().ca(self.pki.join("ca.crt"));
        builder.endpoints(endpoints.map(client_url)).etcd_port(credentials.certificate(cert, key))
    }
}

/// Completes and runs a `timeout` command. Returns the standard output of a successful program.
async fn output(mut timeout: Command, program: &Path, words: &str) -> Result<String> {
    // This leaves time for another attempt.
    timeout.args(["--signal=KILL", &(wait::timeout() * 3 / 4).as_secs().to_string()]);
    timeout.arg(program).args(words.split_whitespace());
    let output = tokio::task::spawn_blocking(move || timeout.output()).await??;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    ensure!(output.status.success(), "{}: {stdout}{}", output.status, stderr.trim());
    Ok(stdout.into_owned())
}

pub(crate) fn native_address(id: MachineId) -> String {
    format!("{}:7001", id.host())
}

pub(crate) fn client_url(id: MachineId) -> String {
    format!("https://{}:{ETCD_PORT}", id.host())
}

fn peer_url(id: MachineId) -> String {
    format!("https://{}:2380", id.host())
}

fn etcdctl_flags(via: MachineSet) -> String {
    let endpoints = via.join(client_url);
    format!(
        "--endpoints {endpoints} --cacert pki/ca.crt --cert pki/{ADMIN}.crt --key pki/{ADMIN}.key"
    )
}

fn create_external_ca(dir: &Path) -> Result {
    let params = |name: &str| {
        let hosts = MachineSet::ALL.iter().flat_map(|id| [id.host(), id.ip().to_string()]);
        let mut params = CertificateParams::new(hosts.collect::<Vec<_>>()).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params
    };
    let mut ca = params("etcd-ca");
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
    fs::write(dir.join("ca.crt"), ca.pem())?;
    for name in ["member", ADMIN, CONFINED] {
        let key = KeyPair::generate()?;
        fs::write(dir.join(format!("{name}.crt")), params(name).signed_by(&key, &ca)?.pem())?;
        fs::write(dir.join(format!("{name}.key")), key.serialize_pem())?;
    }
    Ok(())
}
