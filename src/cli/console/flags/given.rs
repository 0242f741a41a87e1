//! The connection flags as the user has given them, and the cluster that they select.
//!
//! The first of these selects the cluster:
//!
//! 1. `--context` or `--certs`.
//! 2. The command that has started this process (`parent`), unless a changed variable selects
//!    another cluster.
//! 3. `QUICRAFT_CONTEXT` or `QUICRAFT_CERTS`.
//! 4. The default (`certs`), which may be the selected context.
//!
//! `--endpoints`, `--name` and the flags of the etcd port then replace single settings. Other
//! endpoints may belong to another cluster, so they drop the name of a context. Where two sources
//! of the same rank may mean different clusters, the command fails.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::StringValueParser;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args};

use super::ClientFlags;
use crate::cli::console::certs::{self, default_certs};
use crate::cli::console::contexts::{Context, Contexts};
use crate::cli::console::etcd_flags::{EtcdFlags, variable};
use crate::cli::console::explicit::{Explicit, ExplicitParser};
use crate::cli::console::failure::{Failure, Result};
use crate::cli::console::output::Format;
use crate::cli::console::parent::{CERTS, CLIENT, CONTEXT, ENDPOINTS, ETCDCTL_ENDPOINTS, Parent};
use crate::cli::console::stderr::eprint_line;
use crate::client::directory::client_name;
use crate::config::TIMEOUT;

/// Connection and output flags.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Cluster")]
pub(super) struct GivenFlags {
    /// Named cluster to use; `quicraft context` lists them
    #[arg(long, env = CONTEXT, value_name = "NAME")]
    context: Option<String>,
    /// Node addresses or etcd client URLs; one reachable node is enough [default: from client.toml
    /// in the --certs directory, or 127.0.0.1:7001]
    #[arg(long, env = ENDPOINTS, value_name = "HOST:PORT,…", value_delimiter = ',')]
    endpoints: Vec<String>,
    /// Directory that contains ca.crt and the client's NAME.crt and NAME.key
    #[arg(long, env = CERTS, value_name = "DIR", default_value = default_certs())]
    certs: PathBuf,
    /// Client name; selects the certificate DIR/NAME.crt. If the default does not exist, the only
    /// certificate in DIR is used
    // The explicit ID avoids a clash with commands that have their own `name` argument.
    #[arg(id = "client_name", long = "name", env = CLIENT, value_name = "NAME")]
    #[arg(default_value = client_name::DEFAULT)]
    #[arg(value_parser = ExplicitParser(StringValueParser::new()))]
    name: Explicit<String>,
    /// Timeout for each operation, such as 500ms or 5s
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = TIMEOUT)]
    timeout: Duration,
    /// Output format
    // `-w` and `--write-out` are the `etcdctl` spellings.
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Text,
          short_alias = 'w', alias = "write-out", default_value_if("json", "true", "json"))]
    output: Format,
    /// Same as `-o json`
    #[arg(id = "json", long, hide = true, conflicts_with = "output")]
    json: bool,
    #[command(flatten)]
    etcd: EtcdFlags,
}

/// Decides which of the given values apply.
struct Sources<'m> {
    matches: &'m ArgMatches,
    parent: Option<Parent>,
    /// Whether a new `ETCDCTL_ENDPOINTS` replaces the parent.
    has_new_etcd_endpoints: bool,
}

impl Sources<'_> {
    fn is_flag(&self, id: &str) -> bool {
        self.matches.value_source(id) == Some(ValueSource::CommandLine)
    }

    /// The parent, unless this command selects its own cluster. Other endpoints need the parent's
    /// certificate directory, but nothing of its etcd port.
    fn inherited(&self) -> Option<&Parent> {
        let parent = self.parent.as_ref()?;
        let has_endpoints = self.is_flag("endpoints") || parent.is_changed(ENDPOINTS);
        let selects_cluster = self.is_flag("context")
            || self.is_flag("certs")
            || parent.is_changed(CONTEXT)
            || parent.is_changed(CERTS)
            || self.has_new_etcd_endpoints
            || (has_endpoints && parent.context.uses_etcd_port());
        if selects_cluster { None } else { Some(parent) }
    }

    /// Whether the value of a flag or of its variable applies.
    fn applies(&self, id: &str, variable: &str) -> bool {
        if self.matches.value_source(id) != Some(ValueSource::EnvVariable) {
            return self.is_flag(id);
        }
        if self.is_flag("context") || (variable == CONTEXT && self.is_flag("certs")) {
            return false;
        }
        match self.inherited() {
            Some(parent) => parent.is_changed(variable),
            None => !self.parent.as_ref().is_some_and(|parent| parent.has_set(variable)),
        }
    }
}

impl GivenFlags {
    /// The settings without those of a context or a parent.
    fn own_flags(&self, sources: &Sources<'_>) -> ClientFlags {
        let has_certs = sources.applies("certs", CERTS);
        let has_endpoints = sources.applies("endpoints", ENDPOINTS);
        let certs = if has_certs { &self.certs } else { certs::without_context() };
        ClientFlags {
            context: None,
            endpoints: if has_endpoints { self.endpoints.clone() } else { Vec::new() },
            certs: certs.to_owned(),
            has_named_certs: has_certs,
            has_default_certs: certs::is_login(certs),
            name: if sources.applies("client_name", CLIENT) { self.name.0.clone() } else { None },
            timeout: self.timeout,
            output: self.output,
            etcd: self.etcd.clone(),
            is_brief: false,
        }
    }

    /// A new `ETCDCTL_ENDPOINTS` replaces the parent only if the command then connects to these
    /// endpoints. Otherwise `./certs`, for example, would select a third cluster.
    fn sources<'m>(&self, matches: &'m ArgMatches) -> Sources<'m> {
        let parent = Parent::read();
        let is_new = parent.as_ref().is_some_and(|parent| parent.is_changed(ETCDCTL_ENDPOINTS));
        let mut sources = Sources { matches, parent, has_new_etcd_endpoints: is_new };
        if !is_new {
            return sources;
        }

        let own = self.own_flags(&sources);
        sources.has_new_etcd_endpoints = own.uses_etcd_port()
            && own.explicit_endpoints().next().is_none()
            && !sources.applies("context", CONTEXT);
        // The native port has its own warning.
        if sources.inherited().is_some_and(|parent| parent.context.uses_etcd_port()) {
            eprint_line("warning: ignoring ETCDCTL_ENDPOINTS: to use it, specify --endpoints URL");
        }
        sources
    }

    /// Selects the cluster. `matches` shows which values come from variables.
    pub(super) fn resolve(self, matches: &ArgMatches) -> Result<ClientFlags> {
        let sources = self.sources(matches);
        let mut flags = self.own_flags(&sources);
        let has_certs = flags.has_named_certs;
        let has_endpoints = flags.explicit_endpoints().next().is_some();

        let is_named = |name: &String| {
            sources.is_flag("context") || (!name.is_empty() && sources.applies("context", CONTEXT))
        };
        if let Some(name) = self.context.filter(is_named) {
            if has_certs || (has_endpoints && !sources.is_flag("endpoints")) {
                return Err(conflict(&sources, if has_certs { CERTS } else { ENDPOINTS }));
            }
            flags.apply(Contexts::require()?.load(&name)?)?;
            flags.context = if has_endpoints { None } else { Some(name) };
        } else if let Some(parent) = sources.inherited() {
            flags.apply(parent.child_context())?;
            flags.has_default_certs = parent.has_default_certs || has_endpoints;
            flags.context = if has_endpoints { None } else { parent.name.clone() };
        } else if !has_certs && let Some((name, context)) = certs::selected_context()? {
            if !has_endpoints {
                flags.apply(context)?;
                flags.context = Some(name);
            } else if !context.uses_etcd_port() {
                flags.apply(context)?;
                flags.has_default_certs = true;
            }
        } else if !has_certs && !has_endpoints {
            if flags.uses_etcd_port() && variable("ENDPOINTS").is_none() {
                check_default_url()?;
            }
            certs::warn_if_selection_is_ignored();
        }
        Ok(flags)
    }
}

/// Fails if the default URL of etcd would replace the context that the user has selected.
fn check_default_url() -> Result {
    let Some(contexts) = Contexts::find() else { return Ok(()) };
    let Some(name) = contexts.selected()? else { return Ok(()) };
    Err(Failure::usage(format!(
        "the context {name} is selected, but ETCDCTL_* variables or flags specify etcd credentials \
         without an endpoint: pass --context {name}, or --endpoints URL"
    )))
}

fn conflict(sources: &Sources<'_>, variable: &str) -> Failure {
    Failure::usage(if sources.is_flag("context") {
        "--context and --certs both select a cluster: omit one of them".to_owned()
    } else {
        format!("{CONTEXT} and {variable} both select a cluster: unset one, or pass --context")
    })
}

impl ClientFlags {
    /// Takes the settings that the user has not given from `context`.
    fn apply(&mut self, context: Context) -> Result {
        let has_endpoints = self.explicit_endpoints().next().is_some();
        match &context.certs {
            // The command would otherwise connect to the default URL of etcd.
            Some(certs) if self.etcd.are_set() && !has_endpoints => {
                return Err(Failure::usage(format!(
                    "the flags of the etcd port do not apply to the certificate directory {}: add \
                     --endpoints URL",
                    certs.display()
                )));
            }
            Some(certs) => self.certs.clone_from(certs),
            None => self.etcd = self.etcd.with_context(&context),
        }
        self.has_named_certs = context.certs.is_some();
        self.has_default_certs = false;
        self.name = self.name.take().or(context.client);
        if !has_endpoints {
            self.endpoints = context.endpoints;
        }
        Ok(())
    }
}
