//! `quicraft login`: obtains a client certificate in exchange for a join token.

use std::time::{Duration, Instant};

use clap::Args;

use super::cert::Dir;
use crate::cli::console::{
    Failure, Result, client_file, client_name, eprint_line, print_line, runtime,
};
use crate::enrollment::{EnrollResponse, Request, enroll};
use crate::pki::{JoinKind, JoinToken, NewKey};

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
    let EnrollResponse { files, endpoints } =
        runtime()?.block_on(request_certificate(&args.address, &token, &request, &key))?;
    files.write(dir, &key)?;
    client_file::write(dir, &endpoints)?;
    key.remove();
    let name = &files.name;
    let path = dir.join(format!("{name}.crt"));
    print_line(path.display().to_string()).map_err(Failure::after_change)?;
    if client_name::select(dir).ok().as_ref() != Some(name) {
        eprint_line(format_args!(
            "To use this certificate, pass --name {name} or set QUICRAFT_CLIENT={name}."
        ));
    }
    Ok(())
}

/// Parses a join token. If it is of the wrong kind (node or client), the error suggests the right
/// command.
pub(crate) fn parse_token(text: &str, joins: JoinKind) -> Result<JoinToken> {
    let token: JoinToken = text.parse().map_err(Failure::usage)?;
    match (token.kind, joins) {
        (JoinKind::Node, JoinKind::Client) => Err(Failure::usage(
            "this is a node token: use it with `quicraft node --join HOST:PORT --token TOKEN`",
        )),
        (JoinKind::Client, JoinKind::Node) => Err(Failure::usage(
            "this is a client token: use it with `quicraft login HOST:PORT --token TOKEN`",
        )),
        _ => Ok(token),
    }
}

/// Sends an enrollment request to a node, retrying transient failures until a timeout.
pub(crate) async fn request_certificate(
    address: &str,
    token: &JoinToken,
    request: &Request,
    key: &NewKey,
) -> Result<EnrollResponse> {
    with_retries(async || enroll(address, token, request, key).await).await
}

/// Repeats an enrollment exchange until a timeout, as long as it fails with a transient error.
pub(crate) async fn with_retries<T>(
    exchange: impl AsyncFn() -> Result<T, (String, bool)>,
) -> Result<T> {
    let deadline = Instant::now() + ENROLL_TIMEOUT;
    let mut is_reported = false;
    loop {
        let (why, is_transient) = match exchange().await {
            Ok(response) => return Ok(response),
            Err(failed) => failed,
        };
        if !is_transient {
            return Err(Failure::refused(why));
        }
        if Instant::now() >= deadline {
            return Err(Failure::unavailable(why));
        }
        if !std::mem::replace(&mut is_reported, true) {
            eprint_line(format_args!(
                "{why} Retrying for up to {} seconds.",
                ENROLL_TIMEOUT.as_secs()
            ));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

const ENROLL_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
