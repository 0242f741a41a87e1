//! Determines the members of a local cluster, from existing configuration files or from the flags.
//!
//! This module reserves the ports of a new cluster by binding them, and a restore's directory.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::ClusterArgs;
use super::ports::{self, BASE_PORT_DEFAULT, Listen, ReservedPorts};
use crate::cli::console::{Failure, Result};
use crate::cli::host::restore;
use crate::config::Config;
use crate::pki::CA_CERT_FILE;
use crate::server::Member;
use crate::startup::{self, Backup, Reservation};

const NODES_DEFAULT: u16 = 3;

/// The members and reserved ports chosen for a new cluster.
pub(super) struct NewCluster {
    pub(super) members: Vec<Member>,
    pub(super) reserved: ReservedPorts,
    /// A message for the user if the default ports were unavailable.
    pub(super) note: Option<String>,
    /// The backup to restore, with `--restore`.
    pub(super) backup: Option<Backup>,
    /// Whether an earlier start has created the data of a member.
    pub(super) has_data: bool,
}

/// Chooses the members of a new cluster and binds their ports.
pub(super) fn choose(args: &ClusterArgs) -> Result<NewCluster> {
    let n = args.n.unwrap_or(NODES_DEFAULT);
    let request = args.restore.request()?;
    if request.is_none() {
        check_not_restoring(&args.data)?;
    }
    let names = (1..=u64::from(n)).map(|id| (id, format!("n{id}")));
    let (members, reserved, note) = if let Some(path) = &args.members_from {
        let members = from_file(path)?;
        let hint = || format!("stop the process that uses it, or edit {}", path.display());
        let reserved = ports::reserve(&listening(&members), Instant::now(), hint)?;
        (members, reserved, None)
    } else if let Some(base) = args.base_port {
        let hint = || match ports::next_free(base, n) {
            Some((free, _)) => format!("omit --base-port, or use --base-port {free}"),
            None => "use a lower --base-port, or omit it".to_owned(),
        };
        let members = on_ports(names, base);
        let reserved = ports::reserve(&listening(&members), Instant::now(), hint)?;
        (members, reserved, None)
    } else {
        let (base, reserved) = ports::next_free(BASE_PORT_DEFAULT, n).ok_or_else(|| {
            let hint = format!(
                "no higher ports are free for {n} nodes either; stop the processes that use them"
            );
            ports::in_use(BASE_PORT_DEFAULT, &hint)
        })?;
        let moved = format!(
            "Ports starting at {BASE_PORT_DEFAULT} are in use, so this cluster uses {base} to {}.",
            base + n - 1
        );
        (on_ports(names, base), reserved, (base != BASE_PORT_DEFAULT).then_some(moved))
    };
    let backup = match request {
        Some(request) if !request.is_complete(&args.data) => {
            let limits = Config::load(None, |_| None, &[], None)?.settings;
            let reservation = Reservation::of_local_cluster(&args.data, &members);
            let ca = args.certs.join(CA_CERT_FILE).exists().then_some(&*args.certs);
            Some(request.open(&limits, ca, &reservation)?)
        }
        Some(_) | None => None,
    };
    let has_data = backup.is_none() && startup::check_local_cluster(&args.data, &members)?;
    Ok(NewCluster { members, reserved, note, backup, has_data })
}

/// Refuses to create a cluster over an interrupted restore, whose remaining nodes would be empty.
fn check_not_restoring(data: &Path) -> Result {
    let Some((source, point)) = restore::interrupted(data) else { return Ok(()) };
    let given = std::env::args_os().skip(1).map(PathBuf::from);
    let words = given.chain(["--restore".into(), source]);
    let words: Vec<_> = words.map(|word| super::show::shell_word(&word)).collect();
    Err(Failure::refused(format!(
        "the restore into {} was interrupted; nothing was changed. To complete it, run `quicraft \
         {}{point}`. To start an empty cluster instead, use another --data directory",
        data.display(),
        words.join(" ")
    )))
}

/// Builds members from IDs and names, with consecutive client ports starting at `base`.
pub(super) fn on_ports(who: impl Iterator<Item = (u64, String)>, base: u16) -> Vec<Member> {
    let at = |(i, (id, name))| {
        let [client_address, peer_address] =
            ports::addresses(base, i).map(|address| address.to_string());
        Member { id, name, peer_address, client_address }
    };
    (0..).zip(who).map(at).collect()
}

/// Returns all addresses that these local members listen on.
pub(super) fn listening(members: &[Member]) -> Vec<Listen> {
    let each = members.iter().filter_map(|member| {
        let client = member.client_address.parse();
        let peer = member.peer_address.parse();
        Some(ports::of_node(client.ok()?, peer.ok()?))
    });
    each.flatten().collect()
}

/// Reads a `--members-from` file, and resolves its addresses, which must all be local.
fn from_file(path: &Path) -> Result<Vec<Member>> {
    let mut members = Vec::new();
    for (member, origin) in Config::members_from(path)? {
        let local = |address: &str| {
            local(address).ok_or_else(|| {
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
                Failure::usage(format!(
                    "{origin}: {host} is not an address of this machine: use 127.0.0.1, or give \
                     each machine its certificate and node.toml, and run `quicraft node \
                     --members-from {} --init-or-join` there",
                    super::show::shell_word(path)
                ))
            })
        };
        let client = local(&member.client_address)?;
        let peer = local(&member.peer_address)?;
        let client_address = client.to_string();
        let peer_address = peer.to_string();
        members.push(Member { client_address, peer_address, ..member });
    }
    Ok(members)
}

/// Resolves `address`, and returns it if it belongs to this machine.
fn local(address: &str) -> Option<SocketAddr> {
    let is_local = |found: &SocketAddr| {
        !found.ip().is_unspecified() && UdpSocket::bind((found.ip(), 0)).is_ok()
    };
    address.to_socket_addrs().ok()?.find(is_local)
}

/// Reads the members of the existing cluster in `data` from its first configuration file, if any.
pub(super) fn existing(data: &Path) -> Result<Option<Vec<Member>>> {
    let files = match fs::read_dir(data) {
        Ok(files) => files,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Failure::io("read", data)(error)),
    };
    let files = files.collect::<io::Result<Vec<_>>>().map_err(Failure::io("read", data))?;
    let numbered = files.iter().filter_map(|file| {
        let number =
            file.file_name().to_str()?.strip_prefix('n')?.strip_suffix(".toml")?.parse::<u64>();
        Some((number.ok()?, file.path()))
    });
    let Some((_, path)) = numbered.min() else { return Ok(None) };
    Ok(Some(Config::load(Some(&path), |_| None, &[], None)?.settings.members))
}

/// Rejects flags that contradict the existing cluster.
pub(super) fn check_flags(args: &ClusterArgs, members: &[Member]) -> Result {
    let other = |is: String, requested: String, flag: &str| {
        Err(Failure::usage(format!(
            "{} already contains a cluster {is}, not {requested}: omit {flag}, or use another \
             --data directory",
            args.data.display()
        )))
    };
    if let Some(n) = args.n.filter(|n| usize::from(*n) != members.len()) {
        return other(format!("with -n {}", members.len()), format!("-n {n}"), "-n");
    }
    if let Some(request) = args.restore.request()? {
        if !request.is_complete(&args.data) {
            let requested = "the backup's with these flags".to_owned();
            return other("with its own data".to_owned(), requested, "--restore");
        }
        request.warn_of_unrecorded_flags(&args.data);
    }
    let Some(path) = &args.members_from else { return Ok(()) };
    let wanted = from_file(path)?;
    let list = |members: &[Member]| {
        let names: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
        names.join(", ")
    };
    let is = list(members);
    let requested = list(&wanted);
    if is != requested {
        return other(format!("of {is}"), format!("{requested} as in {}", path.display()), FLAG);
    }
    let differs =
        |(is, requested): &(&Member, &Member)| is.client_address != requested.client_address;
    match members.iter().zip(&wanted).find(differs) {
        None => Ok(()),
        Some((Member { name, client_address, .. }, requested)) => other(
            format!("with {name} at {client_address}"),
            format!("at {} as in {}", requested.client_address, path.display()),
            FLAG,
        ),
    }
}

const FLAG: &str = "--members-from";
