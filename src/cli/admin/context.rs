//! `quicraft context`: lists, selects and edits named clusters. It contacts none of them.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::{Value as Json, json};

use crate::cli::console::choice::{Choice, Given, Source, choose, packaged_certs};
use crate::cli::console::contexts::{Context, Contexts, OWN_CERTS, parse_name};
use crate::cli::console::{
    Column, EtcdFlags, Failure, Format, Output, Result, confirm, eprint_line, runtime, table,
    terminal_text, terminal_width,
};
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
    /// List the contexts; * marks the one that commands use here
    #[command(alias = "ls")]
    List,
    /// Select the context for commands that name no cluster
    ///
    /// Flags, QUICRAFT_* variables and a parent job take precedence. A command fails if ./certs or
    /// ETCDCTL_ENDPOINTS names another cluster.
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
    Add(Box<Settings>),
    /// Change the given settings of a context
    ///
    /// Another --certs directory also clears the context's endpoints and client name.
    Set(Box<Settings>),
    /// Rename a context
    ///
    /// The certificate that `login --context` has stored in it moves to the new name's directory.
    Rename {
        /// Current name of the context
        name: String,
        /// New name of the context
        #[arg(value_parser = parse_name)]
        new_name: String,
    },
    /// Remove a context, and the private key that `login --context` has stored in it
    #[command(alias = "rm")]
    Remove {
        /// Name of the context
        name: String,
        /// Delete the private key without asking for confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Clone, Debug, Args)]
struct Settings {
    /// Name of the context
    #[arg(value_name = "CONTEXT", value_parser = parse_name)]
    context: String,
    /// Certificate directory
    #[arg(long, value_name = "DIR")]
    certs: Option<PathBuf>,
    /// Certificate to use in the certificate directory
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Node addresses, or without a certificate directory, etcd client URLs
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    endpoints: Vec<String>,
    #[command(flatten)]
    etcd: EtcdFlags,
}

pub(crate) fn run(args: ContextArgs) -> Result {
    let contexts = Contexts::require()?;
    let output = Output::stdout(args.output);
    let command = args.command.unwrap_or(ContextCommand::List);
    if !matches!(command, ContextCommand::List) {
        contexts.convert_link()?;
    }
    let is_selection = matches!(command, ContextCommand::Use { .. } | ContextCommand::Unset);

    let (text, name) = match command {
        ContextCommand::List => return list(&contexts, &output),
        ContextCommand::Use { name } => {
            contexts.load(&name)?;
            contexts.select(&name)?;
            (format!("selected context {name}"), Some(name))
        }
        ContextCommand::Unset => {
            contexts.deselect()?;
            ("no context is selected".to_owned(), None)
        }
        ContextCommand::Add(settings) => {
            check_unused(&contexts, &settings.context)?;
            settings.save(&contexts, Context::default())?;
            (format!("added context {}", settings.context), Some(settings.context))
        }
        ContextCommand::Set(settings) => {
            settings.save(&contexts, contexts.load(&settings.context)?)?;
            (format!("changed context {}", settings.context), Some(settings.context))
        }
        ContextCommand::Rename { name, new_name } => {
            contexts.check_exists(&name)?;
            check_unused(&contexts, &new_name)?;
            contexts.rename(&name, &new_name)?;
            (format!("renamed context {name} to {new_name}"), Some(new_name))
        }
        ContextCommand::Remove { name, yes } => {
            remove(&contexts, &name, yes)?;
            (format!("removed context {name}"), Some(name))
        }
    };

    let choice = choose(&Given::default());
    let printed = output.line(|| text, || json!({"name": name, "in_use": choice_json(&choice)}));
    if is_selection {
        explain(&choice, name.as_deref());
    }
    printed.map_err(Failure::after_change)
}

const COLUMNS: [Column; 4] = [("NAME", 0), ("DEFAULT", 0), ("CLUSTER", 1), ("ENDPOINTS", 2)];

fn list(contexts: &Contexts, output: &Output) -> Result {
    let first_login = contexts.first_login().ok().flatten().and_then(|(name, _)| name);
    let choice = choose(&Given::default());
    let in_use = choice.as_ref().ok().and_then(|choice| choice.name.as_ref());
    let mut rows = Vec::new();
    let mut objects = Vec::new();
    for name in contexts.names() {
        let context = contexts.load(&name).unwrap_or_else(|failure| {
            eprint_line(format_args!("warning: {}", terminal_text(failure.to_string().as_ref())));
            Context::default()
        });
        let is_default = in_use == Some(&name);
        let (cluster, endpoints) = (context.cluster(), context.endpoints());

        let mark = if is_default { "*" } else { "-" };
        let cells = [&name, mark, cluster.as_deref().unwrap_or("-"), &endpoints.join(",")];
        rows.push(cells.map(|cell| terminal_text(cell.as_bytes())).to_vec());
        objects.push(json!({
            "name": name, "default": is_default, "cluster": cluster, "endpoints": endpoints,
            "certs": context.certs.as_deref().map(Path::to_string_lossy),
        }));
    }

    let text = || table(&COLUMNS, COLUMNS.len(), &rows, terminal_width());
    output.line(text, || json!({"contexts": objects, "in_use": choice_json(&choice)}))?;
    explain(&choice, contexts.selected()?.or(first_login).as_deref());
    Ok(())
}

/// Says what a command does here, unless it uses the `default` context, or no cluster at all.
fn explain(choice: &Result<Choice>, default: Option<&str>) {
    let text = match (choice, default) {
        (Err(failure), _) => format!("warning: commands fail here, because {failure}"),
        (Ok(choice), _) if choice.source == Source::Nothing => return,
        (Ok(choice), Some(name)) if choice.name.as_deref() == Some(name) => return,
        (Ok(choice), Some(name)) => {
            format!("warning: commands here do not use the context {name}, because {choice}")
        }
        (Ok(choice), None) => format!("Here, {choice}."),
    };
    eprint_line(terminal_text(text.as_bytes()));
}

fn choice_json(choice: &Result<Choice>) -> Json {
    let Some(choice) = choice.as_ref().ok().filter(|it| it.source != Source::Nothing) else {
        return Json::Null;
    };
    let context = &choice.context;
    json!({
        "name": choice.name, "cluster": context.cluster(), "endpoints": context.endpoints(),
        "certs": context.certs.as_deref().map(Path::to_string_lossy),
    })
}

fn check_unused(contexts: &Contexts, name: &str) -> Result {
    if contexts.contains(name) {
        return Err(Failure::usage(format!(
            "the context {name} already exists: choose another name, or change its settings with \
             `quicraft context set {name}`"
        )));
    }
    Ok(())
}

/// Tells the user that the first login is no longer a default.
pub(super) fn several_clusters_note(contexts: &Contexts) -> String {
    let default = match packaged_certs() {
        Some(_) => "the default is the node on this machine",
        None => "no default",
    };
    format!("There are several clusters now ({}), and {default}", contexts.names().join(", "))
}

impl Settings {
    /// Saves the context with these settings instead of the `old` ones.
    fn save(&self, contexts: &Contexts, old: Context) -> Result {
        let context = self.apply_to(old)?;
        let first_login = contexts.first_login()?;
        contexts.save(&self.context, &context)?;

        if first_login.is_some_and(|(_, first)| first.cluster() != context.cluster()) {
            contexts.deselect()?;
            eprint_line(format_args!(
                "{}: pass --context NAME, or run `quicraft context use NAME`.",
                several_clusters_note(contexts)
            ));
        }
        Ok(())
    }

    fn apply_to(&self, mut context: Context) -> Result<Context> {
        if self.etcd.has_password() || self.endpoints.iter().any(|it| it.contains('@')) {
            return Err(Failure::usage(
                "a context stores no password: add only --user NAME, and give each command the \
                 password with --password or ETCDCTL_PASSWORD",
            ));
        }

        if let Some(certs) = self.certs.as_ref().filter(|dir| !context.has_directory(dir)) {
            let certs = std::path::absolute(certs).map_err(Failure::io("read", certs))?;
            context = Context::of_directory(certs);
        }
        let endpoints = self.endpoints.iter().map(|it| it.trim().to_owned());
        let endpoints = Vec::from_iter(endpoints.filter(|it| !it.is_empty()));
        if !endpoints.is_empty() {
            context.endpoints = endpoints;
        }

        let has_urls =
            !context.endpoints.is_empty() && context.endpoints.iter().all(|it| it.contains("://"));
        let context = match &context.certs {
            Some(_) if self.etcd.are_set() => {
                return Err(Failure::usage("the flags of the etcd port do not apply with --certs"));
            }
            Some(_) => Context { client: self.name.clone().or(context.client), ..context },
            None if !has_urls || self.name.is_some() => {
                return Err(Failure::usage(
                    "for the native port, add --certs DIR; for the etcd port, specify URLs, such \
                     as --endpoints https://10.0.0.1:2379",
                ));
            }
            None => self.etcd.with_context(&context).to_context(context.endpoints),
        };
        check_files(&context).map(|()| context)
    }
}

fn check_files(context: &Context) -> Result {
    if context.cert.is_some() != context.key.is_some() {
        return Err(Failure::usage("--cert and --key must be specified together"));
    }
    let in_certs = |file: &str| context.certs.as_ref().map(|certs| certs.join(file));
    let own = context.client.as_ref().and_then(|name| in_certs(&format!("{name}.crt")));
    let files = [&in_certs(CA_CERT_FILE), &own, &context.cacert, &context.cert, &context.key];
    for file in files.into_iter().flatten() {
        fs::metadata(file).map_err(Failure::io("read", file))?;
    }
    Ok(())
}

fn remove(contexts: &Contexts, name: &str, is_confirmed: bool) -> Result {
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

    let mut others = contexts.readable().into_iter().filter(|(other, _)| other != name);
    if let Some((other, _)) = others.find(|(_, context)| context.uses_files_in(&dir)) {
        return Err(Failure::usage(format!(
            "the context {other} uses the files of {name}: to keep only one name, remove {other}, \
             and then run `quicraft context rename {name} {other}`"
        )));
    }

    // Any file besides the settings may be a private key.
    let has_files = fs::read_dir(&dir).map_err(Failure::io("read", &dir))?.count() > 1;
    let action = format!("delete the private key in {}", dir.display());
    if has_files && !is_confirmed && !runtime()?.block_on(confirm::ask(&action))? {
        return Err(Failure::usage(format!("the context {name} was not removed")));
    }
    contexts.remove(name)
}
