//! `quicraft login`: obtains a client certificate in exchange for a join token.

use std::path::Path;

use clap::Args;

use super::cert::Dir;
use crate::cli::console::certs::{LOCAL_CERTS, save_login};
use crate::cli::console::{Failure, Result, eprint_line, print_line, runtime};
use crate::client::directory::{client_file, client_name};
use crate::enrollment::{EnrollResponse, Request};
use crate::pki::{JoinKind, NewKey};
use crate::startup::{parse_token, request_certificate};
use crate::text::shell_quote;

/// Arguments of `quicraft login`.
#[derive(Clone, Debug, Args)]
pub(crate) struct LoginArgs {
    /// Address of a node, as printed by `quicraft token client`
    #[arg(value_name = "HOST:PORT")]
    address: String,
    /// Join token, as printed by `quicraft token client`
    #[arg(long)]
    token: String,
    #[command(flatten)]
    dir: Dir,
}

/// Enrolls with the token, and saves the certificate and the cluster's endpoints.
pub(crate) fn run(args: &LoginArgs) -> Result {
    let token = parse_token(&args.token, JoinKind::Client)?;
    let dir = &args.dir.dir;
    let key = NewKey::load_or_generate(dir)?;
    let request = Request::new(&token, key.public.clone());
    let EnrollResponse { files, endpoints } = runtime()?.block_on(request_certificate(
        &args.address,
        &token,
        &request,
        &key,
        eprint_line,
    ))?;
    files.write(dir, &key)?;
    client_file::write_with(dir, &args.address, &endpoints)?;
    key.remove();
    let name = &files.name;
    let path = dir.join(format!("{name}.crt"));
    let printed = print_line(path.display());
    share(dir, name);
    if client_name::select(dir).ok().as_ref() != Some(name) {
        eprint_line(format_args!(
            "To use this certificate, pass --name {name} or set QUICRAFT_CLIENT={name}."
        ));
    }
    printed.map_err(Failure::after_change)
}

/// Lets commands in other directories use the certificate, or else says how they can. A directory
/// other than the default is probably meant for an application, and not for this user.
fn share(dir: &Path, name: &str) {
    let absolute = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    if dir == Path::new(LOCAL_CERTS) {
        match save_login(&absolute, name) {
            Ok(Some(login)) => {
                return eprint_line(format_args!(
                    "Commands in other directories use this login too, through {}.",
                    login.display()
                ));
            }
            Ok(None) => {}
            Err(error) => eprint_line(format_args!(
                "warning: cannot save the login in the user's configuration directory: {error}"
            )),
        }
    }
    eprint_line(format_args!(
        "To use this login in other directories, set QUICRAFT_CERTS={}",
        shell_quote(&absolute.to_string_lossy())
    ));
}
