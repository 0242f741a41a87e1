//! `quicraft cert`: creates the cluster's CA, and issues, renews, lists and revokes certificates.
//!
//! [`crate::pki`] describes the files. Standard output carries results for scripts: the cluster
//! name, the path of a new certificate, or the table of `show`. Hints go to standard error.

mod confinement;
mod reload;
mod renew;
mod revocations;
mod revoke;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use clap::builder::PathBufValueParser;
use clap::{Args, Subcommand};

use self::confinement::ConfinementArgs;
use self::revocations::ClusterRevocations;
use super::role::{RoleFlag, permissions, role_parser};
use crate::cli::console::choice::{Given, LOCAL_CERTS, Need, choose};
use crate::cli::console::contexts::Context;
use crate::cli::console::flags::is_etcdctl_configured;
use crate::cli::console::{
    Column, Explicit, ExplicitParser, Failure, Result, eprint_line, parent, print_line, table,
    terminal_text, terminal_width,
};
use crate::client::Client;
use crate::config::{count, unexpanded_prefix};
use crate::pki::{
    self, AUTHORITY_DAYS, Authority, CA_CERT_FILE, Certificate, Error, Identity, IdentityKind,
    IssueParams, Role, Subject,
};
use crate::text::counted;

/// Subcommands of `quicraft cert`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum CertCommand {
    #[command(flatten)]
    OfFiles(FileCommand),
    /// Renew a certificate, keeping its name, role, hosts and private key
    ///
    /// The cluster renews a client certificate that was issued for a join token, and ca.crt is
    /// updated with it. Any other certificate is signed with the CA key in the --certs directory,
    /// which is also used whenever it is present and NAME is given without --watch.
    ///
    /// A revoked key stays revoked. NAME with --new-key admits a revoked node or client again, and
    /// --all with --new-key admits only the members.
    ///
    /// With --watch, the command runs as a sidecar for a program that reads the files, such as an
    /// etcd client. It retries during outages, and exits if the certificate is revoked or expires.
    Renew(renew::RenewArgs),
    /// Revoke a client's certificates, for example after its key was compromised
    ///
    /// All nodes reject the certificates issued to NAME so far and close its connections, and the
    /// join tokens that it created are revoked. To admit the client again, run `quicraft token
    /// client NAME`, or `quicraft cert renew NAME --new-key` where ca.key is stored. Requires
    /// the admin role.
    ///
    /// If no certificate with this name is known, the command says so. It still revokes the name,
    /// because the cluster does not know a certificate that was issued offline and never used, but
    /// fails if the name looks like a misspelling of a known one.
    Revoke(revoke::RevokeArgs),
}

/// The `quicraft cert` subcommands that work on local files and need no running cluster.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum FileCommand {
    /// Create the certificate authority (CA) for a new cluster
    ///
    /// Run this once per cluster. Nodes and clients can connect to each other only if the same CA
    /// issued their certificates.
    Init {
        /// Name of the cluster (allowed characters: a-z, 0-9 and '-')
        #[arg(long, default_value = "quicraft")]
        cluster: String,
        #[command(flatten)]
        dir: Dir,
    },
    /// Issue a node certificate
    Node {
        /// Name of the node, as in node.toml
        name: String,
        /// IP address or DNS name of the node; may be repeated
        #[arg(long = "host", value_name = "HOST", value_parser = crate::proto::address::parse_host)]
        hosts: Vec<String>,
        #[command(flatten)]
        issue: IssueArgs,
        #[command(flatten)]
        dir: Dir,
    },
    /// Issue a client certificate with a role
    ///
    /// Commands use the client named "client" unless --name selects another one.
    ///
    /// With --prefix or --read-prefix, the command first confines the client like `quicraft client
    /// grant`, which requires a running cluster and an admin certificate in the --certs directory.
    Client {
        /// Name of the client
        #[arg(default_value = "client")]
        name: String,
        /// Role that determines the client's permissions. If a readonly client with this name
        /// exists, the default is readonly
        #[arg(long, default_value = "readwrite", value_parser = role_parser())]
        role: RoleFlag,
        #[command(flatten)]
        issue: IssueArgs,
        #[command(flatten)]
        dir: Dir,
        #[command(flatten)]
        confinement: ConfinementArgs,
    },
    /// List certificates with their subjects and expiry dates
    #[command(aliases = ["list", "ls"])]
    Show {
        /// Certificates to show [default: all *.crt in the directory]
        files: Vec<PathBuf>,
        #[command(flatten)]
        dir: Dir,
    },
}

/// The `--certs` flag of the commands that work on certificate files.
#[derive(Clone, Debug, Args)]
pub(crate) struct Dir {
    /// Certificate directory
    #[arg(long = "certs", env = parent::CERTS, default_value = LOCAL_CERTS, value_name = "DIR")]
    #[arg(value_parser = ExplicitParser(PathBufValueParser::new()))]
    pub dir: Explicit<PathBuf>,
}

impl Dir {
    /// The directory for a new `ca.crt`, which is never a default outside the working directory.
    pub(super) fn for_new_files(&self) -> Result<PathBuf> {
        let named = self.dir.0.clone().or_else(|| parent::variable(parent::CERTS).map(Into::into));
        check_expanded(named.unwrap_or_else(|| LOCAL_CERTS.into()))
    }

    /// The directory of the chosen cluster, and the settings for connecting to that cluster.
    fn choose(self) -> Result<(PathBuf, Context)> {
        let choice = choose(&Given { certs: self.dir.0, need: Need::Files, ..Given::default() })?;
        let Some(dir) = choice.context.certs.clone() else {
            return Err(Failure::usage(format!(
                "{choice}, and has no certificate directory: specify one with --certs"
            )));
        };
        Ok((check_expanded(dir)?, choice.context))
    }
}

/// Rejects a path that the shell has not expanded, as in `--certs=~/x`.
fn check_expanded(path: PathBuf) -> Result<PathBuf> {
    if let Some(first) = path.to_str().and_then(unexpanded_prefix) {
        let path = path.display();
        return Err(Failure::usage(format!("{path}: {first} is not expanded; use the full path")));
    }
    Ok(path)
}

/// Flags for issuing a certificate.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct IssueArgs {
    /// Days until the certificate expires [default: until the CA expires]
    #[arg(long, value_parser = count(1, AUTHORITY_DAYS))]
    pub days: Option<u32>,
    /// Replace an existing certificate and private key with the same name
    #[arg(long)]
    pub overwrite: bool,
}

/// The output of a `quicraft cert` subcommand.
#[derive(Default)]
struct CertOutput {
    /// The result, printed on standard output for scripts.
    result: String,
    /// Hints for the user, printed on standard error.
    advice: Vec<String>,
    /// Errors for the certificates that `cert show` could not read.
    errors: Vec<String>,
}

/// Runs a `quicraft cert` subcommand. `show` fails if any certificate cannot be read.
pub(crate) fn run(command: CertCommand) -> Result {
    let command = match command {
        CertCommand::OfFiles(command) => command,
        CertCommand::Renew(args) => return renew::run(&args),
        CertCommand::Revoke(args) => return revoke::run(&args),
    };
    let changes = !matches!(command, FileCommand::Show { .. });
    let output = execute(command, terminal_width())?;
    if !output.result.is_empty() {
        print_line(output.result)
            .map_err(|failure| if changes { failure.after_change() } else { failure })?;
    }
    output.advice.iter().for_each(eprint_line);
    if output.errors.is_empty() {
        Ok(())
    } else {
        Err(Failure::usage(output.errors.join("\nerror: ")))
    }
}

/// Executes a subcommand on local files. `width` is the terminal width, if there is a terminal.
fn execute(command: FileCommand, width: Option<u16>) -> Result<CertOutput> {
    let (path, advice, days) = match command {
        FileCommand::Show { files, dir } => {
            let files = if files.is_empty() { certificates_in(&dir.choose()?.0)? } else { files };
            return Ok(show(&files, width));
        }
        FileCommand::Init { cluster, dir } => {
            let dir = dir.for_new_files()?;
            let authority = Authority::create(&dir, &cluster)?;
            let cluster = authority.cluster();
            let dir = dir.display();
            let advice = format!(
                "Created the CA of cluster {cluster} in {dir}, valid for {AUTHORITY_DAYS} \
                 days.\nKeep {dir}/ca.key secret and off the nodes: anyone who has it can join \
                 the cluster.\nNext: run `quicraft cert node NAME --host HOST` for each node, and \
                 `quicraft cert client`."
            );
            return Ok(CertOutput {
                result: cluster.into(),
                advice: vec![advice],
                errors: Vec::new(),
            });
        }
        FileCommand::Node { name, hosts, issue, dir } => {
            let (dir, context) = dir.choose()?;
            let path = issue_node(&dir, &context.endpoints, &name, &hosts, issue)?;
            let advice = format!("Copy ca.crt, {name}.crt and {name}.key to the node.");
            (path, advice, issue.days)
        }
        FileCommand::Client { name, role, issue, dir, confinement } => {
            let (dir, context) = dir.choose()?;
            let replaced = read(&dir.join(format!("{name}.crt"))).unwrap_or_default();
            let read_only = IdentityKind::Client { name: name.clone(), role: Role::ReadOnly };
            let role = role.resolve(
                replaced.iter().any(|it| it.identity().is_ok_and(|it| it.who == read_only)),
            );
            let authority = Authority::load(&dir)?;
            let identity = Identity::client(authority.cluster(), &name, role);
            authority.check_issuable(&name, issue.overwrite)?;
            let confined_at = confinement.confine(&dir, &context, &name, role)?;
            let terms = IssueParams { confined_at, ..IssueParams::manual(issue.days)? };
            let path = authority.issue(&identity, &[], terms, issue.overwrite)?;
            let mut advice = format!("Copy ca.crt, {name}.crt and {name}.key to the client.");
            if confined_at.is_none() {
                advice += &format!(" With the {role} role, it {}.", permissions(role));
            }
            (path, advice, issue.days)
        }
    };
    let advice = [advice].into_iter().chain(short_validity_warning(&path, days)).collect();
    Ok(CertOutput { result: path.display().to_string(), advice, ..CertOutput::default() })
}

/// Issues a node's certificate. A replacement is dated after the revocation of its predecessors.
fn issue_node(
    dir: &Path,
    endpoints: &[String],
    name: &str,
    hosts: &[String],
    issue: IssueArgs,
) -> Result<PathBuf> {
    let authority = Authority::load(dir)?;
    let identity = Identity::node(authority.cluster(), name);
    let mut terms = IssueParams::manual(issue.days)?;
    if issue.overwrite {
        let builder = Client::builder().directory(dir);
        let revocations = ClusterRevocations::fetch_if_reachable(builder, dir, endpoints);
        terms = revocations.date_after(&identity.owner(), terms);
    }
    Ok(authority.issue(&identity, hosts, terms, issue.overwrite)?)
}

/// A certificate that is valid for less than this causes a warning, unless --days has asked for it.
const YEAR_DAYS: u32 = 365;

/// Returns a warning if a new certificate is valid for fewer than `days` days, by default a year,
/// because its CA expires earlier.
fn short_validity_warning(path: &Path, days: Option<u32>) -> Option<String> {
    let certificate = read(path).ok()?.into_iter().next()?;
    let left = certificate.not_after.duration_since(SystemTime::now()).ok()?;
    // Add an hour, so that the seconds since issuance do not round the validity down by a day.
    let left = (left + Duration::from_secs(3600)).as_secs() / 86_400;
    let is_early = left < u64::from(days.unwrap_or(YEAR_DAYS));
    let wanted = days.map(|days| format!(", not {days}")).unwrap_or_default();
    is_early
        .then(|| format!("Valid for only {}{wanted}: the CA expires then.", counted(left, "day")))
}

/// Columns of `cert show`, each with a rank: on a narrow terminal, the highest rank is hidden
/// first. Rank 0, as for the expiry date, is always shown.
const COLUMNS: [Column; 6] =
    [("FILE", 0), ("WHO", 0), ("ROLE", 1), ("CLUSTER", 3), ("VALID UNTIL", 0), ("HOSTS", 2)];

fn show(files: &[PathBuf], width: Option<u16>) -> CertOutput {
    let mut rows = Vec::new();
    let mut output = CertOutput::default();
    for file in files {
        match read(file) {
            Ok(certificates) => {
                for certificate in certificates {
                    rows.push(row(file, &certificate));
                    if let Subject::Leaf(Identity {
                        who: IdentityKind::Client { role, .. }, ..
                    }) = certificate.subject
                    {
                        output.advice.push(format!("{role}: {}", permissions(role)));
                    }
                }
            }
            Err(error) => output.errors.push(error.to_string()),
        }
    }
    output.advice.sort();
    output.advice.dedup();
    if !rows.is_empty() {
        output.result = table(&COLUMNS, COLUMNS.len(), &rows, width);
    }
    output
}

fn row(file: &Path, certificate: &Certificate) -> Vec<String> {
    let (who, role, cluster) = match &certificate.subject {
        Subject::Authority { cluster } => ("authority".to_owned(), "-".to_owned(), cluster),
        Subject::Leaf(identity) => match &identity.who {
            IdentityKind::Node { name } => {
                (format!("node {name}"), "-".to_owned(), &identity.cluster)
            }
            IdentityKind::Client { name, role } => {
                (format!("client {name}"), role.to_string(), &identity.cluster)
            }
        },
    };
    let now = SystemTime::now();
    // Show only the date, not the time.
    let until = humantime::format_rfc3339_seconds(certificate.not_after).to_string();
    let mut valid = until.split('T').next().unwrap_or_default().to_owned();
    if now > certificate.not_after {
        valid.push_str(" EXPIRED");
    } else if now < certificate.not_before {
        valid.push_str(" NOT YET VALID");
    } else if let Ok(left) = certificate.not_after.duration_since(now) {
        valid.push_str(&format!(" ({} left)", counted(left.as_secs() / 86_400, "day")));
    }
    let hosts = match certificate.hosts.as_slice() {
        [] => "-".to_owned(),
        hosts => hosts.join(" "),
    };
    let file = terminal_text(file.as_os_str().as_bytes());
    vec![file, who, role, cluster.clone(), valid, hosts]
}

fn read(path: &Path) -> Result<Vec<Certificate>, Error> {
    let hint = "run `quicraft cert show` without arguments to list all certificates";
    let found = pki::read_certificates(path, hint)?;
    let at = |problem| Error::Certificate { path: path.to_owned(), problem };
    found.iter().map(|der| Certificate::parse(der).map_err(at)).collect()
}

pub(super) fn certificates_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        entries => Some(entries.map_err(Failure::io("read", dir))?),
    };
    for entry in entries.into_iter().flatten() {
        files.push(entry.map_err(Failure::io("read", dir))?.path());
    }
    files.retain(|path| path.extension() == Some(OsStr::new("crt")));
    files.sort();
    if files.is_empty() && is_etcdctl_configured() {
        return Err(Failure::usage(format!(
            "{} has no certificates from Quicraft's CA: specify their directory with --certs. A \
             cluster that was started with etcd's flags uses your own CA instead, and `quicraft \
             status` reports when its certificates are about to expire",
            dir.display()
        )));
    }
    if files.is_empty() {
        return Err(Failure::usage(format!(
            "{} does not exist: specify the certificate directory with --certs, or create a CA \
             for a new cluster with `quicraft cert init`",
            dir.join(CA_CERT_FILE).display()
        )));
    }
    Ok(files)
}

#[cfg(test)]
mod tests;
