//! `quicraft ui`: prints a link to a node's status page that includes a UI token.
//!
//! The token is in the URL fragment, which browsers never send to a server. `--open` also keeps it
//! out of process arguments, where other local users could read it.

use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::json;

use crate::cli::console::{Failure, Output, Result, eprint_line};
use crate::client::Client;

/// Prints the link and, if `opens` is set, opens it in a browser.
pub(crate) async fn run(opens: bool, client: &Client, output: &Output) -> Result {
    let pass = client.ui_token().await?;
    let link = format!("{}/#token={}", pass.url, pass.token);
    let minutes = pass.ttl.as_secs() / 60;
    output.line(
        || link.clone(),
        || json!({"link": link, "url": pass.url, "token": pass.token, "minutes": minutes}),
    )?;
    if pass.is_remote {
        let port = pass.url.rsplit_once(':').map_or("", |(_, port)| port);
        eprint_line(format_args!(
            "The page is reachable only from the node's own machine. From another machine, first \
             run: ssh -N -L {port}:127.0.0.1:{port} HOST"
        ));
    }
    if opens { open(&link).await } else { Ok(()) }
}

/// Opens the link in a browser through a temporary redirect page that only its owner can read.
async fn open(link: &str) -> Result {
    let refused = |error| Failure::refused(format!("cannot open a browser: {error}"));
    let mut file = tempfile::Builder::new().suffix(".html").tempfile().map_err(refused)?;
    let refresh = format!("<meta http-equiv=\"refresh\" content=\"0;url={link}\">\n");
    file.write_all(refresh.as_bytes()).map_err(refused)?;
    let mut command = Command::new("xdg-open");
    let silent = command.arg(file.path()).stdout(Stdio::null()).stderr(Stdio::null());
    let started = silent.status().map_err(refused)?;
    if !started.success() {
        return Err(Failure::refused("xdg-open found no browser: open the link manually"));
    }
    // Give the browser time to read the temporary file before it is deleted.
    tokio::time::sleep(BROWSER_DELAY).await;
    Ok(())
}

const BROWSER_DELAY: Duration = Duration::from_secs(5);
