//! `quicraft login`: obtains a client certificate in exchange for a join token, and decides whether
//! its cluster is the user's default.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{ArgMatches, Args};

use super::cert::Dir;
use crate::cli::console::certs::{LOCAL_CERTS, has_packaged_node, remaining_default};
use crate::cli::console::contexts::{Context, Contexts, OWN_CERTS, cluster_of, parse_name};
use crate::cli::console::{Failure, Result, eprint_line, parent, print_line, runtime};
use crate::client::directory::{client_file, client_name};
use crate::enrollment::{self, EnrollResponse, Request};
use crate::pki::{self, CA_CERT_FILE, JoinKind, JoinToken, NewKey};
use crate::startup::{TokenSource, check_token_kind, request_certificate};
use crate::text::shell_quote;

/// Arguments of `quicraft login`.
#[derive(Clone, Debug, Args)]
pub(crate) struct LoginArgs {
    /// Address of a node, as printed by `quicraft token client`
    #[arg(value_name = "HOST:PORT")]
    address: String,
    /// Join token, as printed by `quicraft token client`
    #[arg(long, required_unless_present = "token_file")]
    token: Option<String>,
    /// Read the join token from this file, so that it does not appear in the process list
    ///
    /// The file has the token alone, or the output of `quicraft token client`.
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Save the login under this name in ~/.config/quicraft, instead of in the --certs directory
    #[arg(long, env = "QUICRAFT_CONTEXT", value_name = "NAME")]
    context: Option<String>,
    #[command(flatten)]
    dir: Dir,
}

impl LoginArgs {
    /// The context in which to save the login. A flag overrides the variable of the other flag.
    fn context(&self, matches: &ArgMatches) -> Result<Option<String>> {
        let Some(source) = source_of(matches, "context", parent::CONTEXT) else { return Ok(None) };
        let dir_source = source_of(matches, "dir", parent::CERTS);
        let is_set = |name: &&String| !name.is_empty() || source == ValueSource::CommandLine;
        let Some(name) = self.context.as_ref().filter(is_set) else { return Ok(None) };
        if Some(source) == dir_source {
            return Err(Failure::usage(
                "a login is saved either in a context (--context, QUICRAFT_CONTEXT) or in a \
                 directory (--certs, QUICRAFT_CERTS): specify only one",
            ));
        }
        if Some(source) < dir_source {
            return Ok(None);
        }
        parse_name(name).map(Some).map_err(Failure::usage)
    }
}

/// The source of a value, unless it is a variable that `lock` or a similar command has set. Such a
/// variable refers to an existing login, which a new login must not replace.
fn source_of(matches: &ArgMatches, id: &str, variable: &str) -> Option<ValueSource> {
    let is_inherited = |source| source == ValueSource::EnvVariable && parent::has_set(variable);
    matches.value_source(id).filter(|source| !is_inherited(*source))
}

/// Enrolls with the token, and saves the certificate and the cluster's endpoints.
pub(crate) fn run(args: &LoginArgs, matches: &ArgMatches) -> Result {
    let source = TokenSource::of_flags(args.token.as_deref(), args.token_file.as_deref());
    let token = source.expect("one of the two flags is required").read()?;
    check_token_kind(&token, JoinKind::Client)?;
    let context = args.context(matches)?;
    let dir = match &context {
        Some(name) => directory_of_context(name)?,
        None if source_of(matches, "dir", parent::CERTS).is_none() => LOCAL_CERTS.into(),
        None => args.dir.dir.clone(),
    };
    let earlier = Contexts::find().map(|contexts| known_clusters(&contexts)).unwrap_or_default();
    let client = runtime()?.block_on(enroll(&args.address, &token, &dir))?;
    if let Some(name) = &context {
        save_context(name, &client)?;
    }

    let printed = print_line(dir.join(format!("{client}.crt")).display());
    let login = Login { dir, context, client };
    if let Err(failure) = login.update_default(&earlier) {
        eprint_line(format_args!("warning: cannot update the default cluster: {failure}"));
        login.print_usage();
    }
    let Login { dir, context, client } = login;
    if context.is_none() && client_name::select(&dir).ok().as_ref() != Some(&client) {
        eprint_line(format_args!(
            "To use this certificate, pass --name {client} or set QUICRAFT_CLIENT={client}."
        ));
    }
    printed.map_err(Failure::after_change)
}

fn directory_of_context(name: &str) -> Result<PathBuf> {
    let contexts = Contexts::require()?;
    if !contexts.contains(name) {
        return Ok(contexts.create_dir(name)?.join(OWN_CERTS));
    }
    contexts.load(name)?.certs.ok_or_else(|| {
        Failure::usage(format!("the context {name} uses the etcd port: choose another name"))
    })
}

fn save_context(name: &str, client: &str) -> Result {
    let contexts = Contexts::require()?;
    let context = if contexts.contains(name) {
        contexts.load(name)?
    } else {
        Context::of_directory(OWN_CERTS)
    };
    contexts.save(name, &Context { client: Some(client.to_owned()), ..context })
}

/// Writes a new certificate to `dir`, and returns the client's name.
async fn enroll(address: &str, token: &JoinToken, dir: &Path) -> Result<String> {
    // If the node is unreachable, the request below reports that.
    if dir.join(CA_CERT_FILE).exists()
        && let Ok(cluster) = enrollment::cluster_name(address, token).await
        && pki::is_foreign(dir, &cluster)
    {
        return Err(Failure::usage(format!(
            "{} belongs to another cluster. The token is still unused: run the command again with \
             --context NEW_NAME, or with another directory in --certs",
            dir.join(CA_CERT_FILE).display()
        )));
    }

    let key = NewKey::load_or_generate(dir)?;
    let request = Request::new(token, key.public.clone());
    let EnrollResponse { files, endpoints } =
        request_certificate(address, token, &request, &key, eprint_line).await?;
    files.write(dir, &key)?;
    client_file::write_with(dir, address, &endpoints)?;
    key.remove();
    Ok(files.name)
}

/// The clusters of the first login and of the contexts. A context for an etcd port has `None`.
fn known_clusters(contexts: &Contexts) -> Vec<Option<String>> {
    let all = contexts.readable().into_iter().map(|(_, context)| context);
    let all = all.chain([Context::of_directory(contexts.link())]);
    let usable = all.filter(|context| context.uses_etcd_port() || context.cluster().is_some());
    usable.map(|context| context.cluster()).collect()
}

/// A login that has been saved.
struct Login {
    dir: PathBuf,
    context: Option<String>,
    client: String,
}

impl Login {
    /// Makes the first cluster the default, and removes the default when another cluster is added
    /// to the `earlier` ones.
    fn update_default(&self, earlier: &[Option<String>]) -> Result {
        let (Some(contexts), Some(cluster)) = (Contexts::find(), cluster_of(&self.dir)) else {
            self.print_usage();
            return Ok(());
        };
        let is_same = |known: &Option<String>| known.as_ref() == Some(&cluster);
        if !earlier.is_empty() && !earlier.iter().any(is_same) {
            contexts.deselect()?;
            contexts.remove_link()?;
            let name = contexts.adopt(&self.dir, &cluster)?;
            let link = contexts.link();
            if link.exists() {
                return Err(Failure::usage(format!("{} is not a link", link.display())));
            }
            eprint_line(format_args!(
                "There are several clusters now ({}), and {}. To use this one, pass \
                 --context {name}, or run `quicraft context use {name}`.",
                contexts.names().join(", "),
                remaining_default()
            ));
        } else if earlier.iter().all(is_same) && self.may_become_default(&contexts, earlier)? {
            let link = contexts.link();
            self.create_link(&link).map_err(Failure::io("create", &link))?;
            eprint_line(format_args!(
                "Commands in other directories use this login too, through {}.",
                link.display()
            ));
        } else {
            self.print_usage();
        }
        Ok(())
    }

    /// An existing default is replaced only if its files are missing or belong to the same client.
    /// A directory other than `./certs` is probably meant for an application, not for this user.
    fn may_become_default(&self, contexts: &Contexts, earlier: &[Option<String>]) -> Result<bool> {
        if has_packaged_node() || contexts.selected()?.is_some() {
            return Ok(false);
        }
        if self.context.is_some() {
            return Ok(earlier.is_empty());
        }
        let link = contexts.link();
        let is_replaceable = Context::of_directory(&self.dir).has_directory(&link)
            || client_name::select(&link).is_ok_and(|selected| selected == self.client);
        let is_free = earlier.is_empty() || (link.is_symlink() && is_replaceable);
        Ok(self.dir == Path::new(LOCAL_CERTS) && is_free)
    }

    fn create_link(&self, link: &Path) -> std::io::Result<()> {
        let target = self.dir.canonicalize()?;
        if link.is_symlink() {
            fs::remove_file(link)?;
        }
        link.parent().map_or(Ok(()), fs::create_dir_all)?;
        symlink(target, link)
    }

    fn print_usage(&self) {
        let absolute = self.dir.canonicalize().unwrap_or_else(|_| self.dir.clone());
        eprint_line(match &self.context {
            Some(name) => format!(
                "To use this login, pass --context {name}, or run `quicraft context use {name}`."
            ),
            None => format!(
                "To use this login in other directories, set QUICRAFT_CERTS={}",
                shell_quote(&absolute.to_string_lossy())
            ),
        });
    }
}
