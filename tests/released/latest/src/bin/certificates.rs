#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! Creates a CA, issues a node and a client certificate, and connects the two over mutual TLS.
//!
//! `cargo run --example certificates` needs no cluster.

use std::error::Error;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use quicraft::pki::{
    AUTHORITY_DAYS, Authority, Certificate, Credentials, Identity, IdentityKind, Issue,
    LEAF_DAYS_DEFAULT, Role, Subject, Token, check_name, generate_token, node_dns_name,
    token_digest,
};
use quicraft::quic::{
    Connection, Incoming, PortKind, Versions, accept, certificate_of, client_endpoint, dial,
    dial_any, explain, identity_of, reload, server_endpoint,
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let dir = std::env::temp_dir().join(format!("quicraft-certificates-{}", std::process::id()));
    let done = run(&dir).await;
    std::fs::remove_dir_all(&dir)?;
    done
}

async fn run(dir: &Path) -> Result<(), Box<dyn Error>> {
    check_name("orders")?;
    let made = Authority::create(dir, "orders")?;
    let authority = Authority::load(dir)?;
    assert_eq!(authority.cluster(), made.cluster());
    let issue = Issue { days: LEAF_DAYS_DEFAULT.min(AUTHORITY_DAYS), overwrite: false };
    authority.issue_node("n1", &["127.0.0.1".to_owned()], issue)?;
    authority.issue_client("app", Role::ReadWrite, issue)?;
    authority.renew("app", 30, true)?;

    let node = Credentials::load(dir, "n1")?;
    let read = |name: &str| std::fs::read(dir.join(name));
    let app = Credentials::from_pem(read("ca.crt")?, read("app.crt")?, read("app.key")?)?;
    let [authority_file, certificate_file] = ["ca.crt", "app.crt"].map(|name| dir.join(name));
    let same = Credentials::from_der(
        vec![CertificateDer::from_pem_file(authority_file)?],
        vec![CertificateDer::from_pem_file(certificate_file)?],
        PrivateKeyDer::from_pem_file(dir.join("app.key"))?,
    )?;
    assert!(app.same_as(&same) && app.same_as(&Credentials::load(dir, "app")?));
    assert!(app.not_after() > SystemTime::now());
    assert_eq!((app.authorities().len(), app.ignored_authorities().len()), (1, 0));
    assert_ne!(app.derive_secret(b"one use"), app.derive_secret(b"another"));
    show(app.certificate())?;
    assert_eq!(*app.identity(), Identity::client(authority.cluster(), "app", Role::ReadWrite));
    assert!(node.identity().is_node() && Identity::node("a", "n1").name() == "n1");

    if let Some(text) = generate_token() {
        std::fs::write(dir.join("token"), &text)?;
        // `Token::load` rejects a file that others can read.
        std::fs::set_permissions(dir.join("token"), Permissions::from_mode(0o600))?;
        assert!(Token::load(&dir.join("token"))?.matches(&text) && token_digest(text) != [0; 32]);
    }
    connect(&node, &app).await
}

fn show(certificate: &Certificate) -> Result<(), Box<dyn Error>> {
    let Certificate { serial, hosts, not_before, not_after, .. } = certificate;
    println!("{serial} for {hosts:?}, {:?}", not_after.duration_since(*not_before)?);
    println!("client {}, server {}", certificate.is_for_clients, certificate.is_for_servers);
    match &certificate.subject {
        Subject::Authority { cluster } => println!("the CA of {cluster}"),
        Subject::Leaf(Identity { cluster, who: IdentityKind::Node { name } }) => {
            println!("node {name} of {cluster}, DNS name {}", node_dns_name(cluster, name));
        }
        Subject::Leaf(Identity { cluster, who: IdentityKind::Client { name, role } }) => {
            let may = match role {
                Role::ReadOnly => "reads",
                Role::ReadWrite => "reads and writes",
                Role::Admin => "administers the cluster",
                _ => "has an unknown role",
            };
            println!("{name} of {cluster} {may}, for {:?} days", certificate.expires_in_days());
        }
    }
    assert!(certificate.identity().is_ok() && Certificate::parse(b"no certificate").is_err());
    Ok(())
}

async fn greet(incoming: Incoming) -> Result<(Connection, Identity), quicraft::quic::Error> {
    accept(incoming).await
}

async fn connect(node: &Credentials, app: &Credentials) -> Result<(), Box<dyn Error>> {
    let kind = PortKind::Client;
    let server = server_endpoint(kind, "127.0.0.1:0".parse()?, node, None, &Arc::default())?;
    reload(&server, kind, node)?;
    let (address, client) = (server.local_addr()?, client_endpoint()?);
    let accepts = tokio::spawn(async move {
        let mut callers = Vec::new();
        while let Some(incoming) = server.accept().await {
            callers.push(greet(incoming).await);
            if callers.len() == 2 {
                break;
            }
        }
        callers
    });
    let named = dial(&client, address, "n1", app, kind).await?;
    let any = dial_any(&client, address, app).await?;
    assert_eq!(certificate_of(&any)?.identity()?, &identity_of(&named)?);
    for caller in accepts.await? {
        let (connection, caller) = caller?;
        println!("{caller} connected to the {kind}, {} bytes of ALPN", kind.alpn().len());
        connection.close(0_u32.into(), b"done");
    }
    println!("disconnected: {}", explain(&named.closed().await));
    let (old, new) = (Versions { min: 1, max: 1 }, Versions { min: 1, max: 2 });
    assert!(old.common(new) == Some(1) && Versions::at_start_of(&old.to_bytes())? == old);
    println!("{}", old.disagreement("this side", "the peer"));
    // The peer port uses a different ALPN name than the client port.
    assert_ne!(PortKind::Peer.alpn(), kind.alpn());
    Ok(())
}
