#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! A custom service that adds numbers, built on the cluster's QUIC transport.
//!
//! `cargo run --example provider -- 127.0.0.1:7788 certs n1` serves with the certificate `n1.crt`.
//! `examples/consumer.rs` calls it. Each call uses one stream, with a text request and response.

use std::error::Error;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use quicraft::pki::Credentials;
use quicraft::quic::{PortKind, RecvStream, SendStream, accept, server_endpoint};

const CALL_BYTES_MAX: usize = 1024;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [address, certs, name] = &args[..] else {
        eprintln!("usage: provider ADDRESS CERTS NAME, such as: provider 127.0.0.1:7788 certs n1");
        return ExitCode::from(2);
    };
    match serve(address, certs, name).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("provider: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn serve(address: &str, certs: &str, name: &str) -> Result<(), Box<dyn Error>> {
    let address = address.parse().map_err(|_| format!("{address} is not a valid IP:PORT"))?;
    let credentials = Credentials::load(Path::new(certs), name)?;
    let endpoint = server_endpoint(PortKind::Client, address, &credentials, None, &Arc::default())?;
    println!("listening on {}", endpoint.local_addr()?);

    while let Some(incoming) = endpoint.accept().await {
        tokio::spawn(async move {
            // The handshake accepts only certificates of this cluster.
            let (connection, caller) = match accept(incoming).await {
                Ok(accepted) => accepted,
                Err(error) => return eprintln!("refused: {error}"),
            };
            println!("{caller} is connected");
            while let Ok((response, call)) = connection.accept_bi().await {
                tokio::spawn(async move {
                    if let Err(error) = reply(response, call).await {
                        eprintln!("a call failed: {error}");
                    }
                });
            }
            println!("{caller} disconnected");
        });
    }
    Ok(())
}

/// Reads one request to the end of its stream, and sends the response.
async fn reply(mut response: SendStream, mut call: RecvStream) -> Result<(), Box<dyn Error>> {
    let call = call.read_to_end(CALL_BYTES_MAX).await?;
    let text = match sum(&String::from_utf8_lossy(&call)) {
        Some(sum) => sum.to_string(),
        None => "error: send integers separated by spaces, such as: 1 2".to_owned(),
    };
    response.write_all(text.as_bytes()).await?;
    response.finish()?;
    Ok(())
}

/// Returns `None` if a word is not an integer, or if the sum overflows.
fn sum(numbers: &str) -> Option<i64> {
    numbers.split_whitespace().try_fold(0i64, |sum, number| sum.checked_add(number.parse().ok()?))
}
