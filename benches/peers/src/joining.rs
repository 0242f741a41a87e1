//! Adds a second server to a single running server, and waits for it to copy all data.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use etcd_client::MemberAddOptions;
use quicraft::client::{Client, MemberKind};
use redis::aio::MultiplexedConnection;
use tokio::time::sleep;

use crate::peer::Connection;
use crate::servers::{Binaries, LARGE, Servers, etcd_command};

/// Starts the second server on ports starting at `port`, and waits until it is a voter. For Redis,
/// which has no voters, waits until the replica is in sync.
pub async fn join(
    running: &mut Servers,
    connection: Connection,
    binaries: &Binaries,
    port: u16,
) -> Result<()> {
    match connection {
        Connection::Quicraft(client) => quicraft(running, &client, binaries, port).await,
        Connection::Etcd(client) => etcd(running, *client, binaries, port).await,
        Connection::Redis(_) => redis(running, binaries, port).await,
    }
}

async fn quicraft(
    running: &mut Servers,
    client: &Client,
    binaries: &Binaries,
    port: u16,
) -> Result<()> {
    let mut issue_cert = Command::new(&binaries.quicraft);
    issue_cert.args(["cert", "node", "n2", "--host", "127.0.0.1"]).current_dir(&running.dir);
    let output = issue_cert.output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let [peer, clients] = [port, port + 1].map(|port| format!("\"127.0.0.1:{port}\""));
    let settings = format!(
        "{LARGE}name = \"n2\"\ndata = \"data/n2\"\n\
         peer_listen = {peer}\nclient_listen = {clients}\n\
         etcd_listen = \"off\"\nhttp_listen = \"off\"\n\
         [[members]]\nid = 2\nname = \"n2\"\npeer = {peer}\nclient = {clients}\n"
    );
    fs::write(running.dir.join("n2.toml"), settings)?;
    let mut command = Command::new(&binaries.quicraft);
    command.args(["node", "--config", "n2.toml", "--join", &running.addresses[0]]);
    running.spawn(command)?;
    until(async || {
        let members = client.current_members().await.unwrap_or_default();
        members.iter().filter(|member| member.kind == MemberKind::Voter).count() == 2
    })
    .await
}

async fn etcd(
    running: &mut Servers,
    mut client: etcd_client::Client,
    binaries: &Binaries,
    port: u16,
) -> Result<()> {
    let [peer, clients] = [port, port + 1].map(|port| format!("http://127.0.0.1:{port}"));
    let learner = MemberAddOptions::new().with_is_learner();
    let added = client.member_add([&*peer], Some(learner)).await?;
    let id = added.member().context("etcd did not return the new member")?.id();
    let first = added.member_list().iter().find(|member| member.id() != id);
    let first = first
        .and_then(|member| member.peer_urls().first())
        .context("etcd did not list the first member")?;
    let cluster = format!("e0={first},e1={peer}");
    let mut command = etcd_command(binaries, "e1", [&peer, &clients], &cluster, true);
    command.args(["--initial-cluster-state", "existing"]);
    running.spawn(command)?;
    // etcd rejects the promotion until the learner has caught up.
    until(async || client.member_promote(id).await.is_ok()).await
}

async fn redis(running: &mut Servers, binaries: &Binaries, port: u16) -> Result<()> {
    let (host, first) = running.addresses[0].split_once(':').context("the address has no port")?;
    let mut command = Command::new(&binaries.redis);
    command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""]);
    command.args(["--dbfilename", "replica.rdb", "--replicaof", host, first]);
    running.spawn(command)?;
    let replica = redis::Client::open(format!("redis://127.0.0.1:{port}"))?;
    let state = async || {
        let mut replica: MultiplexedConnection = replica.get_multiplexed_async_connection().await?;
        redis::cmd("INFO").arg("replication").query_async::<String>(&mut replica).await
    };
    until(async || state().await.is_ok_and(|text| text.contains("master_link_status:up"))).await
}

async fn until(mut is_done: impl AsyncFnMut() -> bool) -> Result<()> {
    let started = Instant::now();
    while !is_done().await {
        if started.elapsed() > JOIN_TIMEOUT {
            bail!("timed out after {} s", JOIN_TIMEOUT.as_secs());
        }
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

const JOIN_TIMEOUT: Duration = Duration::from_secs(300);
