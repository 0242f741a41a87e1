//! `quicraft context`: lists, selects, adds and removes named clusters. It contacts none of them.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::json;

use crate::cli::console::certs::remaining_default;
use crate::cli::console::contexts::{Context, Contexts, OWN_CERTS, cluster_of, parse_name};
use crate::cli::console::{
    Column, EtcdFlags, Failure, Format, Output, Result, eprint_line, table, terminal_text,
    terminal_width,
};
use crate::client::directory::client_file;
use crate::pki::{self, CA_CERT_FILE, CA_KEY_FILE};

/// Arguments of `quicraft context`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ContextArgs {
    /// Output format
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT", default_value = "text")]
    output: Format,
    #[command(subcommand)]
    command: Option<ContextCommand>,
}

#[derive(Clone, Debug, Subcommand)]
enum ContextCommand {
    /// List the contexts; * marks the default
    #[command(alias = "ls")]
    List,
    /// Select the context for commands that name no cluster
    ///
    /// A ./certs directory and ETCDCTL_ENDPOINTS still take precedence.
    #[command(alias = "select")]
    Use {
        /// Name of the context
        name: String,
    },
    /// Clear the default context
    Unset,
    /// Name an existing certificate directory, or the etcd port of a cluster
    ///
    /// The context refers to the files, and does not copy them. It stores no password.
    Add(Box<AddArgs>),
    /// Remove a context, and the certificate that `login --context` has stored in it
    #[command(alias = "rm")]
    Remove {
        /// Name of the context
        name: String,
    },
}

#[derive(Clone, Debug, Args)]
struct AddArgs {
    /// Name of the new context
    #[arg(value_name = "CONTEXT", value_parser = parse_name)]
    context: String,
    /// Certificate directory
    #[arg(long, value_name = "DIR", required_unless_present = "endpoints")]
    certs: Option<PathBuf>,
    /// Certificate to use in the --certs directory
    #[arg(long, value_name = "NAME", requires = "certs")]
    name: Option<String>,
    /// Node addresses, or without --certs, etcd client URLs
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    endpoints: Vec<String>,
    #[command(flatten)]
    etcd: EtcdFlags,
}

pub(crate) fn run(args: ContextArgs) -> Result {
    let contexts = Contexts::require()?;
    let (text, name) = match args.command.unwrap_or(ContextCommand::List) {
        ContextCommand::List => return list(&contexts, &Output::stdout(args.output)),
        ContextCommand::Use { name } => {
            contexts.load(&name)?;
            contexts.select(&name)?;
            (format!("selected context {name}"), Some(name))
        }
        ContextCommand::Unset => {
            contexts.deselect()?;
            contexts.remove_link()?;
            ("no context is selected".to_owned(), None)
        }
        ContextCommand::Add(add) => {
            add.run(&contexts)?;
            (format!("added context {}", add.context), Some(add.context))
        }
        ContextCommand::Remove { name } => {
            remove(&contexts, &name)?;
            (format!("removed context {name}"), Some(name))
        }
    };
    let printed = Output::stdout(args.output).line(|| text, || json!({"name": name}));
    printed.map_err(Failure::after_change)
}

const COLUMNS: [Column; 4] = [("NAME", 0), ("DEFAULT", 0), ("CLUSTER", 1), ("ENDPOINTS", 2)];

fn list(contexts: &Contexts, output: &Output) -> Result {
    let selected = contexts.selected()?;
    let link = contexts.link();
    let mut rows = Vec::new();
    let mut objects = Vec::new();
    let mut has_default = selected.is_some();
    for name in contexts.names() {
        let context = contexts.load(&name).unwrap_or_else(|failure| {
            eprint_line(format_args!("warning: {}", terminal_text(failure.to_string().as_ref())));
            Context::default()
        });
        let is_default = match &selected {
            Some(selected) => *selected == name,
            None => !has_default && context.has_directory(&link),
        };
        has_default |= is_default;

        let cluster = context.cluster();
        let endpoints = match &context.certs {
            Some(dir) if context.endpoints.is_empty() => client_file::read(dir).unwrap_or_default(),
            _ => context.endpoints.clone(),
        };
        let mark = if is_default { "*" } else { "-" };
        let cells = [&name, mark, cluster.as_deref().unwrap_or("-"), &endpoints.join(",")];
        rows.push(cells.map(|cell| terminal_text(cell.as_bytes())).to_vec());
        objects.push(json!({
            "name": name, "default": is_default, "cluster": cluster, "endpoints": endpoints,
            "certs": context.certs.as_deref().map(Path::to_string_lossy),
        }));
    }

    let text = || table(&COLUMNS, COLUMNS.len(), &rows, terminal_width());
    output.line(text, || json!({"contexts": objects}))?;
    if !has_default && let Some(cluster) = cluster_of(&link) {
        let dir = link.canonicalize().unwrap_or(link);
        eprint_line(format_args!("The default is the login to {cluster} in {}.", dir.display()));
    }
    Ok(())
}

impl AddArgs {
    fn run(&self, contexts: &Contexts) -> Result {
        let name = &self.context;
        if contexts.contains(name) {
            return Err(Failure::usage(format!(
                "the context {name} already exists: first run `quicraft context remove {name}`"
            )));
        }
        let mut context = self.context()?;
        // The link to the first login is removed when a context is selected.
        if context.has_directory(&contexts.link()) {
            context.certs = contexts.link().canonicalize().ok();
        }
        contexts.save(name, &context)?;

        let first_login = cluster_of(&contexts.link());
        if first_login.is_some() && first_login != context.cluster() && contexts.link().is_symlink()
        {
            contexts.remove_link()?;
            eprint_line(format_args!(
                "There are several clusters now, and {}: pass --context NAME, or run `quicraft \
                 context use NAME`.",
                remaining_default()
            ));
        }
        Ok(())
    }

    fn context(&self) -> Result<Context> {
        let endpoints = self.endpoints.iter().map(|it| it.trim().to_owned());
        let endpoints = Vec::from_iter(endpoints.filter(|it| !it.is_empty()));
        if self.etcd.has_password() || endpoints.iter().any(|it| it.contains('@')) {
            return Err(Failure::usage(
                "a context stores no password: add only --user NAME, and give each command the \
                 password with --password or ETCDCTL_PASSWORD",
            ));
        }

        let context = match &self.certs {
            Some(_) if self.etcd.are_set() => {
                return Err(Failure::usage("the flags of the etcd port do not apply with --certs"));
            }
            Some(certs) => {
                let certs = std::path::absolute(certs).map_err(Failure::io("read", certs))?;
                Context { client: self.name.clone(), endpoints, ..Context::of_directory(certs) }
            }
            None if endpoints.is_empty() || endpoints.iter().any(|it| !it.contains("://")) => {
                return Err(Failure::usage(
                    "for the native port, add --certs DIR; for the etcd port, specify URLs, such \
                     as --endpoints https://10.0.0.1:2379",
                ));
            }
            None => self.etcd.to_context(endpoints),
        };
        if context.cert.is_some() != context.key.is_some() {
            return Err(Failure::usage("--cert and --key must be specified together"));
        }

        let in_certs = |file: &str| context.certs.as_ref().map(|certs| certs.join(file));
        let own = context.client.as_ref().and_then(|name| in_certs(&format!("{name}.crt")));
        let files = [&in_certs(CA_CERT_FILE), &own, &context.cacert, &context.cert, &context.key];
        for file in files.into_iter().flatten() {
            fs::metadata(file).map_err(Failure::io("read", file))?;
        }
        Ok(context)
    }
}

fn remove(contexts: &Contexts, name: &str) -> Result {
    contexts.check_exists(name)?;
    let dir = contexts.dir(name);
    let own_certs = dir.join(OWN_CERTS);
    // A CA rotation stores the new CA next to the administrator's certificate.
    if own_certs.join(CA_KEY_FILE).exists() || pki::has_next(&own_certs) {
        return Err(Failure::usage(format!(
            "{} contains the private key of a CA: move the directory to a safe place first",
            own_certs.display()
        )));
    }

    if contexts.selected()?.as_deref() == Some(name) {
        contexts.deselect()?;
    }
    if contexts.load(name).is_ok_and(|context| context.has_directory(&contexts.link())) {
        contexts.remove_link()?;
    }
    fs::remove_dir_all(&dir).map_err(Failure::io("remove", &dir))
}
