//! `quicraft cluster`: runs a local cluster of node processes under one supervisor.
//!
//! The first start creates the certificates and configuration files; later starts resume the same
//! cluster. The supervisor prints events until Ctrl-C, and accepts `kill` and `start` requests on a
//! Unix socket in the data directory.
//!
//! # Invariants
//!
//! - Free ports are reserved before any file is written.
//! - The nodes exit whenever the supervisor does, even if it is killed, because their standard
//!   input closes.
//! - A node that exits stays down until `quicraft cluster start`.

mod child;
mod control;
mod files;
mod members;
mod ports;
mod readiness;
mod show;
mod supervisor;

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::plan::{self, PlanArgs};
use super::restore::RestoreFlags;
use crate::cli::console::Result;
use crate::config::count;
use crate::server::Settings;

/// Run a local cluster for development and testing
///
/// Runs each node as a separate process, creating certificates and configuration files as needed.
/// Ctrl-C shuts all nodes down gracefully. Running the command again restarts the same cluster with
/// the same data.
///
/// A new cluster uses the first free ports starting at 7001. Use --base-port to choose the ports,
/// or to move an existing cluster.
///
/// The nodes always run the binary that the cluster was started with, even if the file has been
/// replaced. To run another version, stop the cluster and start it again.
#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = false)]
pub(crate) struct ClusterArgs {
    /// Number of nodes [default: 3 for a new cluster]
    #[arg(short, value_name = "N", value_parser = count(1, ports::NODES_MAX))]
    n: Option<u16>,
    /// Directory for the nodes' data, configuration files and logs
    #[arg(long, value_name = "DIR", default_value = "data", global = true)]
    data: PathBuf,
    /// Certificate directory
    #[arg(long, value_name = "DIR", default_value = "certs")]
    certs: PathBuf,
    /// Read the nodes' addresses from a file with lines such as node0ip=127.0.0.1 and
    /// node0port=29016, numbered consecutively from 0 (node0 becomes n1)
    #[arg(long, value_name = "FILE", conflicts_with_all = ["n", "base_port"])]
    members_from: Option<PathBuf>,
    #[command(flatten)]
    restore: RestoreFlags,
    /// TLS mode of the etcd port on all nodes: mutual (client certificates required), server, or
    /// off (plaintext, for tutorials)
    #[arg(long, value_name = "MODE", value_parser = ["mutual", "server", "off"])]
    etcd_tls: Option<String>,
    /// Client port of the first node; further nodes count up, and peer ports are 100 higher
    #[arg(long, value_name = "PORT", env = "QUICRAFT_BASE_PORT",
          value_parser = count(1, ports::BASE_PORT_MAX))]
    base_port: Option<u16>,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Generate the files for a multi-machine cluster, one directory per node
    ///
    /// Use this with configuration management tools or machine images. To set up a cluster without
    /// copying files, use `quicraft node --new` instead. --data sets the data directory on each
    /// machine.
    Plan(PlanArgs),
    /// Kill a node of the running cluster with SIGKILL
    Kill {
        /// Name of the node, such as n2
        node: String,
    },
    /// Restart a node that was killed or has exited
    Start {
        /// Name of the node, such as n2
        node: String,
        /// Rejoin as a new member, because the node has lost its data
        #[arg(long)]
        rejoin: bool,
    },
}

/// Runs `quicraft cluster`: starts the supervisor, or executes a subcommand.
pub(crate) fn run(args: &ClusterArgs) -> Result {
    match &args.command {
        Some(Command::Plan(plan)) => plan::run(plan, &args.data),
        Some(Command::Kill { node }) => control::send_request(&args.data, "kill", node),
        Some(Command::Start { node, rejoin }) => {
            control::send_request(&args.data, if *rejoin { "rejoin" } else { "start" }, node)
        }
        None => supervise(args),
    }
}

/// Whether the data directory belongs to a local cluster with more members than `settings` lists.
pub(super) fn owns_data(settings: &Settings) -> bool {
    let local = settings.data.parent().and_then(|data| members::existing(data).ok()?);
    local.is_some_and(|members| {
        members.len() > settings.members.len()
            && members.iter().any(|member| settings.data.ends_with(&member.name))
    })
}

fn supervise(args: &ClusterArgs) -> Result {
    let new = match members::existing(&args.data)? {
        Some(_) => None,
        None => Some(members::choose(args)?),
    };
    files::create_directory(&args.data)?;
    // Binding the control socket keeps other supervisors out of the directory.
    let control = control::Control::open(&args.data)?;
    let plan = files::prepare(args, new)?;
    super::build::warn_if_unoptimized();
    supervisor::run(plan, control)
}

#[cfg(test)]
mod tests;
