#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! Calls the service of `examples/provider.rs` ten times on one connection.
//!
//! `cargo run --example consumer -- 127.0.0.1:7788 certs
//! client` authenticates with the certificate `client.crt`.

use std::error::Error;
use std::path::Path;
use std::process::ExitCode;

use quicraft::pki::Credentials;
use quicraft::quic::{Connection, client_endpoint, dial_any, explain};

const CALLS: u32 = 10;
const RESPONSE_BYTES_MAX: usize = 1024;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [address, certs, name] = &args[..] else {
        eprintln!(
            "usage: consumer ADDRESS CERTS NAME, such as: consumer 127.0.0.1:7788 certs client"
        );
        return ExitCode::from(2);
    };
    match run(address, certs, name).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("consumer: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(address: &str, certs: &str, name: &str) -> Result<(), Box<dyn Error>> {
    let address = address.parse().map_err(|_| format!("{address} is not a valid IP:PORT"))?;
    let credentials = Credentials::load(Path::new(certs), name)?;
    let endpoint = client_endpoint()?;
    // Accept any node of the cluster. Use `dial` to require a specific node.
    let connection = dial_any(&endpoint, address, &credentials).await?;

    for number in 1..=CALLS {
        let request = format!("{number} {number}");
        match call(&connection, &request).await {
            Ok(response) => println!("{request} = {response}"),
            // If the provider rejects our certificate, that surfaces only after the handshake.
            Err(error) => {
                let ended = connection.close_reason().map(|reason| explain(&reason).to_string());
                return Err(ended.unwrap_or_else(|| error.to_string()).into());
            }
        }
    }

    connection.close(0u32.into(), b"done");
    endpoint.wait_idle().await;
    Ok(())
}

/// Makes one call on its own stream: sends the request, then reads the response.
async fn call(connection: &Connection, request: &str) -> Result<String, Box<dyn Error>> {
    let (mut send, mut receive) = connection.open_bi().await?;
    send.write_all(request.as_bytes()).await?;
    send.finish()?;
    Ok(String::from_utf8(receive.read_to_end(RESPONSE_BYTES_MAX).await?)?)
}
