//! Chooses the cluster of a command. The first of these sources applies:
//!
//! 1. `--context` or `--certs`.
//! 2. `QUICRAFT_CONTEXT` or `QUICRAFT_CERTS`.
//! 3. The parent job, with which `./certs` must agree.
//! 4. The working directory, `ETCDCTL_ENDPOINTS` and the selected context, which must all agree.
//! 5. A default that the user has never selected: etcd's default URL if the environment has etcd
//!    credentials, a packaged node, or the first login.
//!
//! `--endpoints` and `QUICRAFT_ENDPOINTS` name the cluster themselves. The first source then
//! supplies only the certificates, which the nodes of any other cluster reject.

use std::env;
use std::fmt;
use std::path::{Path, PathBuf};

use super::contexts::{Context, Contexts, cluster_of};
use super::etcd_flags::{self, EtcdFlags, is_etcdctl_configured};
use super::failure::{Failure, Result};
use super::parent::{self, CERTS, CLIENT, CONTEXT, ENDPOINTS, Parent};
use super::stderr::eprint_line;
use crate::datadir;
use crate::pki::{self, CA_CERT_FILE};
use crate::proto::address::{host_of, url_address};
use crate::text::shell_quote;

pub(crate) const LOCAL_CERTS: &str = "certs";
/// The certificate directory of a packaged node, with join tokens and without them.
const PACKAGED_CERTS: [&str; 2] = ["/var/lib/quicraft/certs", "/etc/quicraft/certs"];
/// What identifies the directory of a node or of a local cluster, and the environment of a node.
const NODE_FILES: [&str; 2] = ["node.toml", "data/n1.toml"];
const NODE_VARIABLES: [&str; 2] = ["QUICRAFT_CONFIG", "QUICRAFT_DATA"];

/// What the command line says about the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Given {
    pub(crate) context: Option<String>,
    pub(crate) certs: Option<PathBuf>,
    pub(crate) endpoints: Vec<String>,
    pub(crate) client: Option<String>,
    pub(crate) need: Need,
}

/// What a command needs of its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Need {
    #[default]
    AnyPort,
    /// The command has flags of the etcd port, so a certificate directory alone is of no use.
    EtcdPort,
    /// The command works on certificate files, and so ignores its parent and etcd's variables.
    Files,
}

/// A cluster that a flag or a variable names.
pub(crate) enum Named {
    Context(String),
    Certs(PathBuf),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Source {
    Flag,
    Variable(&'static str),
    Parent,
    Directory,
    EtcdVariables,
    Selection,
    Package,
    FirstLogin,
    /// Nothing names a cluster. The command looks for `./certs`, and reports that it is missing.
    #[default]
    Nothing,
}

/// The cluster of a command, and how to connect to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Choice {
    pub(crate) source: Source,
    /// What has replaced the endpoints of `source`.
    pub(crate) endpoints_source: Option<Source>,
    /// The name of the context, unless other endpoints may lead to another cluster.
    pub(crate) name: Option<String>,
    pub(crate) context: Context,
    /// Whether the certificates are a default, and so may be unrelated to the endpoints.
    pub(crate) has_default_certs: bool,
    /// The client addresses that a parent has learned from the cluster.
    members: Vec<String>,
}

/// Returns the cluster of a command, or fails if its sources disagree.
pub(crate) fn choose(given: &Given) -> Result<Choice> {
    // A context has all settings, so `--context` overrides every variable.
    let variable = |name| if given.context.is_some() { None } else { parent::variable(name) };
    let mut endpoints = split(given.endpoints.iter().map(String::as_str));
    let is_by_variable = endpoints.is_empty();
    if is_by_variable {
        endpoints = split(variable(ENDPOINTS).unwrap_or_default().split(','));
    }
    let has_endpoints = !endpoints.is_empty() && given.need != Need::Files;

    let mut choice = match named(given)? {
        Some((Source::Variable(CONTEXT), _)) if has_endpoints && is_by_variable => {
            return Err(both_variables(ENDPOINTS));
        }
        Some((source, Named::Context(name))) => Choice::of_context(source, name)?,
        Some((source, Named::Certs(dir))) => Choice::new(source, Context::of_directory(dir)),
        None if has_endpoints => {
            let first = implicit_sources(given.need, true)?.into_iter().next();
            let mut choice = first.map_or_else(|| default(given.need), Ok)?;
            choice.has_default_certs =
                matches!(choice.source, Source::Parent | Source::Selection | Source::FirstLogin);
            choice
        }
        None => agreed(given.need)?,
    };

    if has_endpoints {
        choice.name = None;
        choice.endpoints_source =
            Some(if is_by_variable { Source::Variable(ENDPOINTS) } else { Source::Flag });
    }
    if !endpoints.is_empty() {
        choice.context.endpoints = endpoints;
    }
    choice.context.client = given.client.clone().or(variable(CLIENT)).or(choice.context.client);
    Ok(choice)
}

/// The context or the certificate directory that a flag names, or else a variable.
pub(crate) fn named(given: &Given) -> Result<Option<(Source, Named)>> {
    let flags = (given.context.clone(), given.certs.clone());
    let variables = (parent::variable(CONTEXT), parent::variable(CERTS));
    Ok(Some(match (flags, variables) {
        ((Some(_), Some(_)), _) => {
            let text = "--context and --certs both select a cluster: omit one of them";
            return Err(Failure::usage(text));
        }
        ((Some(name), None), _) => (Source::Flag, Named::Context(name)),
        ((None, Some(dir)), _) => (Source::Flag, Named::Certs(dir)),
        (_, (Some(_), Some(_))) => return Err(both_variables(CERTS)),
        (_, (Some(name), None)) => (Source::Variable(CONTEXT), Named::Context(name)),
        (_, (None, Some(dir))) => (Source::Variable(CERTS), Named::Certs(dir.into())),
        (_, (None, None)) => return Ok(None),
    }))
}

fn both_variables(other: &str) -> Failure {
    Failure::usage(format!(
        "{CONTEXT} and {other} both select a cluster: unset one, or pass --context"
    ))
}

/// The cluster on which the sources agree that are neither flags nor `QUICRAFT_*` variables.
fn agreed(need: Need) -> Result<Choice> {
    let mut sources = implicit_sources(need, false)?.into_iter();
    let Some(first) = sources.next() else { return default(need) };
    if let Some(other) = sources.find(|other| !first.agrees_with(other)) {
        return Err(Failure::usage(format!(
            "{first}, but {other}: pass `{}` or `{}`",
            first.flags(),
            other.flags()
        )));
    }
    if first.source == Source::Parent
        && etcd_flags::variable("ENDPOINTS").is_some()
        && !first.agrees_with(&Choice::of_etcd_variables())
    {
        eprint_line(format_args!("warning: ignoring ETCDCTL_ENDPOINTS, because {first}"));
    }
    Ok(first)
}

/// The sources 3 and 4 that apply, in order. A command that `has_endpoints` must not send the
/// password or the certificate of one etcd port to another.
fn implicit_sources(need: Need, has_endpoints: bool) -> Result<Vec<Choice>> {
    let is_usable = |choice: &Choice| !has_endpoints || !choice.context.uses_etcd_port();
    let parent = if need == Need::Files { None } else { Parent::read()? };
    let parent = parent.map(Choice::of_parent).filter(is_usable);
    let mut sources = Vec::from_iter(parent.clone());

    let local = if has_local_cluster() {
        Some(LOCAL_CERTS)
    } else if parent.is_none() && !is_etcdctl_configured() && is_node_directory() {
        // A command in a node's directory means that node's cluster.
        Some(packaged_certs().unwrap_or(LOCAL_CERTS))
    } else {
        None
    };
    if need != Need::EtcdPort {
        sources.extend(local.map(|dir| Choice::new(Source::Directory, Context::of_directory(dir))));
    }
    if parent.is_some() {
        return Ok(sources);
    }

    let has_etcd_source =
        etcd_flags::variable("ENDPOINTS").is_some() || (has_endpoints && is_etcdctl_configured());
    if need != Need::Files && has_etcd_source {
        sources.push(Choice::of_etcd_variables());
    }
    if let Some(contexts) = Contexts::find()
        && (sources.is_empty() || !has_endpoints)
        && let Some(name) = contexts.selected()?
    {
        sources.extend(Some(Choice::of_context(Source::Selection, name)?).filter(is_usable));
    }
    Ok(sources)
}

fn default(need: Need) -> Result<Choice> {
    let nothing = Choice::new(Source::Nothing, Context::of_directory(LOCAL_CERTS));
    if need == Need::EtcdPort || is_etcdctl_configured() {
        return Ok(if need == Need::Files { nothing } else { Choice::of_etcd_variables() });
    }
    if let Some(dir) = packaged_certs() {
        return Ok(Choice::new(Source::Package, Context::of_directory(dir)));
    }
    let login = Contexts::find().map(|contexts| contexts.first_login()).transpose()?.flatten();
    Ok(login.map_or(nothing, |(name, it)| Choice { name, ..Choice::new(Source::FirstLogin, it) }))
}

/// Whether `./certs` belongs to a Quicraft cluster, or might: its files are unreadable, or it is a
/// link to a volume that is not mounted.
fn has_local_cluster() -> bool {
    let dir = Path::new(LOCAL_CERTS);
    let authority = dir.join(CA_CERT_FILE);
    if !dir.is_dir() || matches!(authority.try_exists(), Ok(false)) {
        return dir.is_symlink() && !dir.exists();
    }
    cluster_of(dir).is_some() || pki::read_certificates(&authority, "").is_err()
}

fn is_node_directory() -> bool {
    NODE_FILES.iter().any(|file| Path::new(file).exists())
        || NODE_VARIABLES.iter().any(|name| env::var_os(name).is_some())
        || ["data", "."].iter().any(|dir| datadir::wal_dir(Path::new(dir)).is_dir())
}

/// The certificate directory of the packaged node on this machine, if there is one.
pub(crate) fn packaged_certs() -> Option<&'static str> {
    PACKAGED_CERTS.into_iter().find(|dir| Path::new(dir).join(CA_CERT_FILE).exists())
}

pub(super) fn split<'a>(endpoints: impl Iterator<Item = &'a str>) -> Vec<String> {
    endpoints.map(str::trim).filter(|it| !it.is_empty()).map(str::to_owned).collect()
}

impl Choice {
    fn new(source: Source, context: Context) -> Choice {
        Choice { source, context, ..Choice::default() }
    }

    fn of_context(source: Source, name: String) -> Result<Choice> {
        let context = Contexts::require()?.load(&name)?;
        Ok(Choice { name: Some(name), ..Choice::new(source, context) })
    }

    fn of_parent(Parent { name, context, has_default_certs, members }: Parent) -> Choice {
        Choice { name, has_default_certs, members, ..Choice::new(Source::Parent, context) }
    }

    fn of_etcd_variables() -> Choice {
        let list = etcd_flags::variable("ENDPOINTS").unwrap_or_default();
        let variables = EtcdFlags::default().with_variables();
        Choice::new(Source::EtcdVariables, variables.to_context(split(list.split(','))))
    }

    /// Whether both are known to be the same cluster. The name alone does not show that, because
    /// the rehearsal of a restore has the name of its original.
    fn agrees_with(&self, other: &Choice) -> bool {
        let (own, theirs) = (&self.context, &other.context);
        let shares = |part: fn(&str) -> &str| {
            let [own, theirs] = [self, other].map(|it| it.context.endpoints());
            let own = [own, self.members.clone()].concat();
            own.iter().any(|it| theirs.iter().any(|other| part(it) == part(other)))
        };
        // The endpoints of a parent may come from a flag, and then differ from its directory's.
        let is_inherited = self.source == Source::Parent
            && theirs.certs.as_ref().is_some_and(|dir| own.uses_files_in(dir));
        match (own.cluster(), theirs.cluster()) {
            _ if is_inherited => true,
            (Some(name), Some(other_name)) if name != other_name => false,
            (Some(_), Some(_)) if own.uses_etcd_port() != theirs.uses_etcd_port() => shares(host),
            _ => shares(address),
        }
    }

    /// The flags that choose this cluster.
    fn flags(&self) -> String {
        if let Some(name) = &self.name {
            return format!("--context {name}");
        }
        let mut context = self.context.clone();
        if context.uses_etcd_port() && context.cacert.is_none() && context.cert.is_none() {
            let bare = context.endpoints.iter_mut().filter(|it| !it.contains("://"));
            bare.for_each(|endpoint| endpoint.insert_str(0, "http://"));
        }
        let words = context.to_arguments().into_iter().map(|(flag, value)| match value {
            Some(value) => format!("{flag} {}", shell_quote(&value.to_string_lossy())),
            None => flag.to_owned(),
        });
        Vec::from_iter(words).join(" ")
    }
}

fn address(endpoint: &str) -> &str {
    url_address(endpoint).unwrap_or(endpoint).trim_end_matches('/')
}

fn host(endpoint: &str) -> &str {
    match host_of(address(endpoint)) {
        "localhost" => "127.0.0.1",
        host => host,
    }
}

/// For example, `./certs names the cluster orders-1f0c5e05 at 10.0.0.1:7001`.
impl fmt::Display for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name.as_deref().unwrap_or_default();
        match self.endpoints_source.unwrap_or(self.source) {
            Source::Flag => write!(f, "a flag"),
            Source::Variable(variable) => write!(f, "{variable}"),
            Source::Parent => write!(f, "the parent job"),
            Source::Directory if Path::new(LOCAL_CERTS).exists() => write!(f, "./certs"),
            Source::Directory => write!(f, "the node in this directory"),
            Source::EtcdVariables if self.context.endpoints.is_empty() => {
                return write!(f, "the ETCDCTL_* variables select etcd's default URL");
            }
            Source::EtcdVariables => write!(f, "ETCDCTL_ENDPOINTS"),
            Source::Selection => write!(f, "the selected context {name}"),
            Source::Package => write!(f, "the packaged node"),
            Source::FirstLogin => write!(f, "the first login"),
            Source::Nothing => return write!(f, "no cluster is selected"),
        }?;
        let cluster = self.context.cluster().map(|name| format!(" {name}")).unwrap_or_default();
        write!(f, " names the cluster{cluster} at {}", self.context.endpoints().join(","))
    }
}
