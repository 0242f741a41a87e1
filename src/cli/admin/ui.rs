//! `quicraft ui`: serves the status page, or prints a link to a node's page with a UI token.
//!
//! A link never uses plain HTTP across a network, which would expose the token and the values.
//!
//! The token is in the URL fragment, which browsers never send to a server. `--open` also keeps it
//! out of process arguments, where other local users could read it.

mod proxy;

use std::io::Write;
use std::net::IpAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::timeout;

use self::proxy::Proxy;
use crate::cli::console::{Failure, Output, Result, Signals, eprint_line};
use crate::client::{Client, Error};
use crate::config::count;
use crate::proto::address::{host_of, url_address};
use crate::proto::inspect::NO_HTTP_PORT;
use crate::task;

/// Arguments of `quicraft ui`.
#[derive(Clone, Debug, Args)]
pub(crate) struct UiArgs {
    /// Also open the page in a browser
    #[arg(long)]
    open: bool,
    /// Serve the page on this port of 127.0.0.1 until Ctrl-C, even if the output is not a terminal
    /// [default: a free port]
    #[arg(long, value_name = "PORT", num_args = 0..=1, default_missing_value = "0",
          value_parser = count(0, u16::MAX))]
    serve: Option<u16>,
}

/// Serves the page. A script expects the command to exit, so it gets a link to a node's HTTP port
/// if there is one.
pub(crate) async fn run(args: UiArgs, client: &Client, output: &Output) -> Result {
    if args.serve.is_some() || output.terminal || client.uses_etcd_port() {
        return serve(&args, client, output).await;
    }
    let pass = match client.ui_token().await {
        Err(Error::Invalid { reason }) if reason == NO_HTTP_PORT => {
            return serve(&args, client, output).await;
        }
        pass => pass?,
    };
    if !is_confidential(&pass.url) {
        return Err(Failure::refused(format!(
            "{} does not use TLS, so a link would send your token over the network unencrypted: \
             run `quicraft ui --serve`, or enable http_tls",
            pass.url
        )));
    }
    if pass.is_remote || !is_reachable(&pass.url).await {
        eprint_line("This machine cannot reach the node's HTTP port: run `quicraft ui --serve`.");
    }
    show(&args, &pass.url, &pass.token, Some(pass.ttl), output).await
}

/// Whether requests to `url` are encrypted, or stay on this machine.
fn is_confidential(url: &str) -> bool {
    let host = host_of(url_address(url).unwrap_or(url));
    let is_loopback = host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    url.starts_with("https://") || is_loopback || host == "localhost"
}

async fn is_reachable(url: &str) -> bool {
    let connected = TcpStream::connect(url_address(url).unwrap_or(url));
    matches!(timeout(CONNECT_TIMEOUT, connected).await, Ok(Ok(_)))
}

async fn serve(args: &UiArgs, client: &Client, output: &Output) -> Result {
    let mut signals = Signals::new()?;
    let proxy = Proxy::bind(args.serve.unwrap_or(0), client).await?;
    let shown = async {
        eprint_line("Serving the status page until Ctrl-C.");
        show(args, &proxy.url, &proxy.token, None, output).await?;
        signals.next().await;
        Ok(())
    };
    tokio::select! {
        result = shown => result,
        failure = proxy.run() => Err(failure),
    }
}

async fn show(
    args: &UiArgs,
    url: &str,
    token: &str,
    ttl: Option<Duration>,
    output: &Output,
) -> Result {
    let link = format!("{url}/#token={token}");
    let minutes = ttl.map(|ttl| ttl.as_secs() / 60);
    let json = || json!({"link": link, "url": url, "token": token, "minutes": minutes});
    output.line(|| link.clone(), json)?;
    if args.open { open(&link).await } else { Ok(()) }
}

/// Opens the link in a browser through a temporary redirect page that only its owner can read.
async fn open(link: &str) -> Result {
    let refused = |error| Failure::refused(format!("cannot open a browser: {error}"));
    let mut file = tempfile::Builder::new().suffix(".html").tempfile().map_err(refused)?;
    let refresh = format!("<meta http-equiv=\"refresh\" content=\"0;url={link}\">\n");
    file.write_all(refresh.as_bytes()).map_err(refused)?;
    let mut command = Command::new("xdg-open");
    command.arg(file.path()).stdout(Stdio::null()).stderr(Stdio::null());
    // xdg-open may wait for the browser, which may in turn wait for this process.
    let started = task::spawn_blocking(move || command.status()).await;
    let started = started.unwrap_or_else(|error| Err(error.into())).map_err(refused)?;
    if !started.success() {
        return Err(Failure::refused("xdg-open found no browser: open the link manually"));
    }
    // Give the browser time to read the temporary file before it is deleted.
    tokio::time::sleep(BROWSER_DELAY).await;
    Ok(())
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const BROWSER_DELAY: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tls_and_loopback_are_confidential() {
        for url in
            ["https://10.0.0.1:1", "http://127.0.0.2:1", "http://[::1]:1", "http://localhost:1"]
        {
            assert!(is_confidential(url), "{url}");
        }
        for url in ["http://10.0.0.1:1", "http://[fd00::1]:1", "http://localhost.example:1"] {
            assert!(!is_confidential(url), "{url}");
        }
    }
}
