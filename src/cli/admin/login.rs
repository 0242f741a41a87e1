//! `quicraft login`: obtains a client certificate in exchange for a join token, and decides whether
//! its cluster is the user's default.

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::StringValueParser;

use super::cert::Dir;
use super::context::several_clusters_note;
use crate::cli::console::choice::{Given, LOCAL_CERTS, Named, named, packaged_certs};
use crate::cli::console::contexts::{Context, Contexts, OWN_CERTS, cluster_of, parse_name};
use crate::cli::console::{
    Explicit, ExplicitParser, Failure, Result, eprint_line, parent, print_line, runtime,
};
use crate::client::directory::{client_file, client_name};
use crate::enrollment::{EnrollResponse, Request};
use crate::pki::{self, CA_CERT_FILE, JoinKind, JoinToken, NewKey};
use crate::startup::{self, TokenSource, check_token_kind, cluster_of_token, request_certificate};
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
    #[arg(long, env = parent::CONTEXT, value_name = "NAME")]
    #[arg(value_parser = ExplicitParser(StringValueParser::new()))]
    context: Option<Explicit<String>>,
    #[command(flatten)]
    dir: Dir,
}

/// Enrolls with the token, and saves the certificate and the cluster's endpoints.
pub(crate) fn run(args: &LoginArgs) -> Result {
    let source = TokenSource::of_flags(args.token.as_deref(), args.token_file.as_deref());
    let token = source.expect("one of the two flags is required").read()?;
    check_token_kind(&token, JoinKind::Client)?;

    let context = args.context.clone().and_then(|name| name.0);
    let given = Given { context, certs: args.dir.dir.0.clone(), ..Given::default() };
    let (context, dir) = match named(&given)? {
        Some((_, Named::Context(name))) => {
            let dir = directory_of_context(&parse_name(&name).map_err(Failure::usage)?)?;
            (Some(name), dir)
        }
        Some((_, Named::Certs(_))) | None => (None, args.dir.for_new_files()?),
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
        return Ok(contexts.dir(name).join(OWN_CERTS));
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
    // No file is created before the node has proved that the token belongs to its cluster.
    let cluster = cluster_of_token(address, token, eprint_line).await?;
    if pki::is_foreign(dir, &cluster) {
        return Err(Failure::usage(format!(
            "{} belongs to another cluster. The token is still unused: run the command again with \
             --context NEW_NAME, or with another directory in --certs",
            dir.join(CA_CERT_FILE).display()
        )));
    }

    let key = NewKey::load_or_generate(dir)?;
    let request = Request::new(token, key.public.clone());
    let response = request_certificate(address, token, &request, &key, eprint_line).await;
    if matches!(response, Err(startup::Error::Refused(_))) {
        key.discard();
    }
    let EnrollResponse { files, endpoints } = response?;
    files.write(dir, &key)?;
    client_file::write_with(dir, address, &endpoints)?;
    key.remove();
    Ok(files.name)
}

/// The clusters of the contexts. A context for an etcd port may have `None`.
fn known_clusters(contexts: &Contexts) -> Vec<Option<String>> {
    // A directory that cannot be changed is reported after the login.
    let _ = contexts.convert_link();
    let all = contexts.readable().into_iter().map(|(_, context)| context);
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
            let name = contexts.adopt(&self.dir, &cluster)?;
            eprint_line(format_args!(
                "{}. To use this one, pass --context {name}, or run `quicraft context use {name}`.",
                several_clusters_note(&contexts)
            ));
        } else if earlier.iter().all(is_same) && self.may_become_default(&contexts, earlier)? {
            let name = contexts.adopt(&self.dir, &cluster)?;
            contexts.set_first_login(&name)?;
            eprint_line(format_args!(
                "Commands in other directories use this login too, as the context {name}."
            ));
        } else {
            self.print_usage();
        }
        Ok(())
    }

    /// An existing default is replaced only if its files are missing or belong to the same client.
    /// A directory other than `./certs` is probably meant for an application, not for this user.
    fn may_become_default(&self, contexts: &Contexts, earlier: &[Option<String>]) -> Result<bool> {
        if packaged_certs().is_some() || contexts.selected()?.is_some() {
            return Ok(false);
        }
        if self.context.is_some() {
            return Ok(earlier.is_empty());
        }
        let is_replaceable = |(_, first): (_, Context)| {
            let selected = first.certs.as_deref().and_then(|dir| client_name::select(dir).ok());
            first.cluster().is_none()
                || first.has_directory(&self.dir)
                || selected.as_ref() == Some(&self.client)
        };
        let is_free = earlier.is_empty() || contexts.first_login()?.is_some_and(is_replaceable);
        Ok(self.dir == Path::new(LOCAL_CERTS) && is_free)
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
