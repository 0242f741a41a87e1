//! Runs `holder.go`, a holder that uses etcd's Go client.

use std::io;
use std::process::Stdio;

use harness::Process;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::unix::pipe::Receiver;

use super::{Assignment, Holder};
use crate::Result;
use crate::deployment::{Deployment, client_url};

pub(super) async fn start(deployment: &Deployment, assignment: Assignment) -> Result<Holder> {
    let Assignment { member, others, ref ttls, work, .. } = assignment;
    let mut command = deployment.holder_command();
    command.args(work.map(|work| format!("-work={work}")));
    command.args(ttls.iter().map(|ttl| format!("-ttl={ttl:?}")));
    command.arg(client_url(member)).args(others.iter().map(client_url));

    let (input, open_input) = io::pipe()?;
    let log = deployment.lab.dir.join("holders.log");
    let mut process = Process::spawn(command.stdin(input).stdout(Stdio::piped()), &log);
    let mut output = BufReader::new(Receiver::from_owned_fd(process.take_stdout().into())?).lines();
    let mut leases = Vec::new();
    for _ in ttls {
        leases.push(read_field(&mut output, "lease ").await?.parse()?);
    }

    let stop = Box::pin(async move {
        let _process = process;
        drop(open_input);
        Ok(read_field(&mut output, "margin ").await?.parse()?)
    });
    Ok(Holder { assignment, leases, stop })
}

/// Any other line than the expected one is an error message.
async fn read_field(output: &mut Lines<BufReader<Receiver>>, name: &str) -> Result<String> {
    let line = output.next_line().await?.ok_or("it has exited: see holders.log")?;
    Ok(line.strip_prefix(name).ok_or(&*line)?.to_owned())
}
