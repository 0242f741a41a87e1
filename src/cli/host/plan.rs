//! `quicraft cluster plan`: generates the files of a multi-machine cluster, for distribution with a
//! configuration management tool.
//!
//! The output has one directory per node, one for the CA and one for an admin client. Nothing is
//! written until all names and addresses have been validated.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::Args;

use crate::cli::console::{Failure, Result, eprint_line, print_line, write_text};
use crate::client::directory::client_file;
use crate::config::Config;
use crate::disk;
use crate::pki::{self, Authority, CA_CERT_FILE, Identity, IssueParams, Role};
use crate::proto::address::{check_address, is_name};
use crate::server::Member;
use crate::startup::{CLUSTER_NAME, certificate_hosts, listen_ip, with_port};

/// Arguments of `quicraft cluster plan`.
#[derive(Clone, Debug, Args)]
pub(crate) struct PlanArgs {
    /// Name of each node, and the address at which the other nodes reach it
    #[arg(required = true, value_name = "NAME=HOST")]
    nodes: Vec<NodeHost>,
    /// Output directory; must be empty or not exist
    #[arg(short, long, value_name = "DIR", default_value = "cluster")]
    output: PathBuf,
    /// Serve the etcd API on every node at this address, such as 0.0.0.0:2379
    #[arg(long, value_name = "IP:PORT", value_parser = common_address)]
    etcd_listen: Option<SocketAddr>,
}

/// Parses a listen address that is valid on every machine.
fn common_address(text: &str) -> Result<SocketAddr, String> {
    let address =
        SocketAddr::from_str(text).map_err(|_| "expected IP:PORT, such as 0.0.0.0:2379")?;
    if !address.ip().is_unspecified() && !address.ip().is_loopback() {
        return Err("all nodes listen on this address: use 0.0.0.0, [::] or loopback".to_owned());
    }
    Ok(address)
}

/// A `NAME=HOST` argument: a node and the address of its machine.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NodeHost {
    name: String,
    host: String,
}

impl FromStr for NodeHost {
    type Err = String;

    fn from_str(text: &str) -> Result<NodeHost, String> {
        let (name, host) = text.split_once('=').ok_or("expected NAME=HOST, such as n1=10.0.0.1")?;
        if !is_name(name) || ["ca", "client"].contains(&name) {
            return Err(format!(
                "invalid node name {name:?}: use a-z, 0-9 and '-' (\"ca\" and \"client\" are \
                 reserved)"
            ));
        }
        let host = host.trim_matches(['[', ']']);
        check_address(&with_port(host, PEER_PORT)).map_err(|why| why.to_string())?;
        Ok(NodeHost { name: name.to_owned(), host: host.to_owned() })
    }
}

/// Writes the files and prints the output directory. Fails if a name or address is repeated, or if
/// the directory is not empty. `data` is the data directory on each machine.
pub(crate) fn run(PlanArgs { nodes, output, etcd_listen }: &PlanArgs, data: &Path) -> Result {
    check(nodes, output)?;
    let data = data.to_str().ok_or_else(|| Failure::usage("--data is not valid UTF-8"))?;
    let members: Vec<Member> = (1..)
        .zip(nodes)
        .map(|(id, NodeHost { name, host })| Member {
            id,
            name: name.clone(),
            peer_address: with_port(host, PEER_PORT),
            client_address: with_port(host, CLIENT_PORT),
        })
        .collect();
    let flags = Vec::from_iter(etcd_listen.map(|address| ("etcd_listen", address.to_string())));
    let config = Config::load(None, |_| None, &flags, None)?;
    let ca_dir = output.join("ca");
    let authority = Authority::create(&ca_dir, CLUSTER_NAME)?;
    authority.create_signer()?;
    // Issue each certificate directly in its final directory, using a copy of the intermediate CA.
    let issue_for = |owner: &Identity, hosts: &[String]| -> Result<PathBuf> {
        let parent = output.join(owner.name());
        let certs = parent.join("certs");
        fs::create_dir_all(&parent).map_err(Failure::io("create", &parent))?;
        pki::create_dir(&certs)?;
        [CA_CERT_FILE].iter().chain(&SIGNER).try_for_each(|file| copy(&ca_dir, &certs, file))?;
        // The files may be deployed read-only or kept in a vault, where nothing renews them.
        let terms = IssueParams::now(None, true);
        Authority::load_signer(&certs)?.issue(owner, hosts, terms, false)?;
        Ok(certs)
    };
    for NodeHost { name, host } in nodes {
        issue_for(&Identity::node(authority.cluster(), name), &certificate_hosts(host))?;
        let listen = |port| SocketAddr::new(listen_ip(host), port).to_string();
        let keys = [
            ("name", name.clone()),
            ("data", data.to_owned()),
            ("peer_listen", listen(PEER_PORT)),
            ("client_listen", listen(CLIENT_PORT)),
        ];
        write_text(&output.join(name).join("node.toml"), &config.initial_file(&keys, &members))?;
    }
    let certs = issue_for(&Identity::client(authority.cluster(), "client", Role::Admin), &[])?;
    for path in [&ca_dir, &certs].iter().flat_map(|dir| SIGNER.map(|file| dir.join(file))) {
        fs::remove_file(&path).map_err(Failure::io("remove", &path))?;
    }
    let endpoints: Vec<_> = members.iter().map(|member| member.client_address.clone()).collect();
    client_file::write(&certs, &endpoints)?;
    for NodeHost { name, host } in nodes {
        let node_dir = output.join(name);
        eprint_line(format_args!(
            "Copy {} to {host}, and run `quicraft node --init` once in it.",
            node_dir.display()
        ));
    }
    eprint_line("Then start each node with `quicraft node`.");
    eprint_line(format_args!(
        "The nodes do not need {}: move it to a safe place.",
        ca_dir.display()
    ));
    print_line(output.display()).map_err(Failure::after_change)
}

fn check(nodes: &[NodeHost], output: &Path) -> Result {
    for of in [|node: &NodeHost| node.name.clone(), |node: &NodeHost| node.host.clone()] {
        let mut seen = BTreeSet::new();
        if let Some(twice) = nodes.iter().map(of).find(|it| !seen.insert(it.clone())) {
            return Err(Failure::usage(format!("{twice} is listed twice")));
        }
    }
    if fs::read_dir(output).is_ok_and(|mut found| found.next().is_some()) {
        let text = format!("{} is not empty: specify a new directory with -o", output.display());
        return Err(Failure::usage(text));
    }
    Ok(())
}

/// Copies a certificate or key file. A key gets mode 0600.
fn copy(from: &Path, to: &Path, file: &str) -> Result {
    let from = from.join(file);
    let to = to.join(file);
    let content = fs::read(&from).map_err(Failure::io("read", &from))?;
    let mode = if file.ends_with(".key") { 0o600 } else { 0o644 };
    disk::write_new(&to, mode, false, &content).map_err(Failure::io("write", &to))
}

const SIGNER: [&str; 2] = ["signer.ca.crt", "signer.ca.key"];
const CLIENT_PORT: u16 = 7001;
const PEER_PORT: u16 = 7101;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::Credentials;

    fn plan(dir: &Path, nodes: &[&str]) -> Result {
        let nodes = nodes.iter().map(|node| node.parse().unwrap()).collect();
        let etcd_listen = common_address("[::]:2379").ok();
        run(&PlanArgs { nodes, output: dir.join("plan"), etcd_listen }, Path::new("/srv/quicraft"))
    }

    #[test]
    fn each_directory_has_its_nodes_files_and_no_other_key() {
        let dir = tempfile::tempdir().unwrap();
        plan(dir.path(), &["n1=10.0.0.1", "n2=db.example", "n3=2001:db8::3"]).unwrap();
        let plan = dir.path().join("plan");
        for (name, listen) in [("n1", "0.0.0.0:7101"), ("n2", "0.0.0.0:7101"), ("n3", "[::]:7101")]
        {
            let node_dir = plan.join(name);
            let text = fs::read_to_string(node_dir.join("node.toml")).unwrap();
            let config = Config::parse(&node_dir.join("node.toml"), &text).unwrap();
            assert_eq!(config.settings.data, Path::new("/srv/quicraft"));
            assert_eq!(config.settings.peer_listen.to_string(), listen);
            assert!(text.contains("etcd_listen = \"[::]:2379\"\n"), "{text}");
            assert_eq!(config.settings.members[2].client_address, "[2001:db8::3]:7001");
            Credentials::load(&node_dir.join("certs"), name).unwrap();
            assert_eq!(fs::read_dir(node_dir.join("certs")).unwrap().count(), 6);
        }
        let admin = Credentials::load(&plan.join("client/certs"), "client").unwrap();
        assert_eq!(admin.not_after(), admin.authorities()[0].not_after);
        assert_eq!(fs::read_dir(plan.join("ca")).unwrap().count(), 3, "no intermediate CA");
        for certs in ["ca", "n1/certs", "client/certs"] {
            assert!(plan.join(certs).join(".gitignore").exists(), "{certs}");
        }
    }

    #[test]
    fn invalid_arguments_write_nothing() {
        for (text, why) in [
            ("n1", "NAME=HOST"),
            ("N1=10.0.0.1", "invalid node name"),
            ("ca=10.0.0.1", "invalid node name"),
            ("n1=0.0.0.0", "wildcard address"),
        ] {
            let error = text.parse::<NodeHost>().unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
        assert!(common_address("10.0.0.1:2379").unwrap_err().contains("all nodes"));
        let dir = tempfile::tempdir().unwrap();
        for nodes in [["n1=10.0.0.1", "n1=10.0.0.2"], ["n1=10.0.0.1", "n2=10.0.0.1"]] {
            assert!(plan(dir.path(), &nodes).unwrap_err().to_string().contains("twice"));
        }
        assert!(!dir.path().join("plan").exists());
        fs::create_dir_all(dir.path().join("plan/other")).unwrap();
        assert!(plan(dir.path(), &["n1=10.0.0.1"]).unwrap_err().to_string().contains("not empty"));
    }
}
