#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! Shows the information in each error, and how a program can respond to it.
//!
//! Run `cargo run --example errors` against a running cluster.

use std::net::UdpSocket;
use std::sync::Arc;

use quicraft::client::{Client, Error};
use quicraft::{pki, quic};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:7001".into());
    let builder = Client::builder().certs("certs", "client");
    let client = builder.clone().endpoints([endpoint]).connect().await?;
    let errors = [
        client.put("", "1").await.err(),
        client.get_at("a", u64::MAX >> 1).await.err(),
        client.status(99).await.err(),
        client.write("errors").if_exists().put("1").await.err(),
        builder.clone().endpoints(["no port:x"]).connect().await.err(),
        builder.certs("nowhere", "client").connect().await.err(),
    ];
    for error in errors.into_iter().flatten() {
        println!("{error}: {}", advice(&error));
        assert!(error.outcome_known() && !error.may_have_happened() && !error.is_retryable());
    }
    client.close().await;
    own_service().map_err(|error| Error::Local(error.to_string()))
}

/// Triggers errors in a custom service: a port that is in use, and a missing certificate.
fn own_service() -> Result<(), Box<dyn std::error::Error>> {
    let credentials = pki::Credentials::load("certs".as_ref(), "client")?;
    let taken = UdpSocket::bind("127.0.0.1:0")?;
    let (kind, address) = (quic::PortKind::Client, taken.local_addr()?);
    let opened = quic::server_endpoint(kind, address, &credentials, None, &Arc::default());
    println!("{:?}", opened.map_err(|error| describe_quic_error(&error)).err());
    let missing = pki::Credentials::load("certs".as_ref(), "nobody");
    println!("{:?}", missing.map_err(|error| describe_pki_error(&error)).err());
    Ok(())
}

fn advice(error: &Error) -> String {
    match error {
        Error::Invalid { reason } | Error::ScanBroken { reason } => format!("because: {reason}"),
        Error::WatchBroken { reason } => format!("read the keys and watch again, because {reason}"),
        Error::ClusterReplaced { was_restored: true } => "read again: it was restored".into(),
        Error::ClusterReplaced { was_restored: false } => "connect to the new cluster".into(),
        Error::KeyInvalid { bytes } => format!("a key of {bytes} bytes is empty or too long"),
        Error::TooLarge { limit } => format!("at most {limit} bytes"),
        Error::KeyMissing | Error::LeaseUnknown => "write it again".into(),
        Error::ConditionFailed { found } => format!("read again: it is {found:?}"),
        Error::Compacted { oldest } => format!("read from revision {oldest} or later"),
        Error::BeforeHistory { oldest, ago } => format!("the oldest, {oldest}, is {ago:?} old"),
        Error::FutureRevision { newest } => format!("the newest is {newest}"),
        Error::LeaseExists | Error::TooManyLeases => "use another ID, or revoke some leases".into(),
        Error::LevelTooLow { level, needed } => format!("upgrade all nodes: {level} to {needed}"),
        Error::NoSpace => "free some space".into(),
        Error::Denied { role } => format!("the role {role} lacks permission"),
        Error::Timeout { may_have_happened, last } => format!("{may_have_happened}, {last:?}"),
        Error::Unknown => "check whether the write was applied".into(),
        Error::ResultsLost { revision } => format!("read what was written at {revision}"),
        Error::Lost | Error::Closed => "start over".into(),
        other => connect_advice(other),
    }
}

/// Describes the errors of connecting to a cluster.
fn connect_advice(error: &Error) -> String {
    match error {
        Error::Endpoint { endpoint, reason } => format!("{endpoint} is invalid: {reason}"),
        Error::Credentials(reason) | Error::Local(reason) => reason.clone(),
        Error::Unreachable { tried } => format!("{} addresses are unreachable", tried.len()),
        Error::Rejected { address, reason } => format!("rejected at {address}: {reason}"),
        Error::OtherVersions { address, theirs } => {
            format!("{address} supports versions up to {}", theirs.max)
        }
        Error::OtherCluster { address, found, known } => format!("{address}: {found}, not {known}"),
        Error::WrongNode { address, asked, found } => format!("{address}: {found}, not {asked}"),
        Error::NoSuchNode { node_id } => format!("there is no node {node_id}"),
        Error::Protocol { node_id, what } => format!("protocol error from {node_id}: {what}"),
        _ => "an unknown error".into(),
    }
}

/// Describes the errors of [`quic`], for a custom service.
fn describe_quic_error(error: &quic::Error) -> String {
    use quic::Error as E;
    match error {
        E::AddressInUse { addr } | E::NothingListening { addr } | E::TimedOut { addr } => {
            addr.to_string()
        }
        E::Bind { addr, source } | E::NoRoute { addr, source } => format!("{addr}: {source}"),
        E::Unresolved { address, source } => format!("{address}: {source}"),
        E::OtherFamily { addr, local } => format!("{addr} from {local}"),
        E::Dial { addr, reason } => format!("{addr}: {reason}"),
        E::Identity { addr, problem } => format!("{addr}: {}", describe_problem(problem)),
        E::Rejected { addr, rejection } => format!("{addr}: {}", describe_rejection(rejection)),
        E::Disconnected { addr, disconnect } => {
            format!("{addr}: {}", describe_disconnect(disconnect))
        }
        E::Lost(disconnect) => describe_disconnect(disconnect),
        E::Nowhere(tried) => tried.iter().map(describe_quic_error).collect(),
        E::OtherVersions(theirs) => format!("{} to {}", theirs.min, theirs.max),
        E::Malformed(malformed) => malformed.to_string(),
        E::StreamEnded { code } => code.to_string(),
        E::Tls(reason) => reason.clone(),
        E::Truncated => "the stream was truncated".into(),
        _ => "an unknown error".into(),
    }
}

fn describe_rejection(rejection: &quic::Rejection) -> String {
    use quic::Rejection as R;
    match rejection {
        R::ForeignAuthority | R::OutOfTime | R::Revoked => "use another certificate".into(),
        R::Invalid(reason) => reason.clone(),
        R::NotANode { found } | R::OtherCluster { found } => found.clone(),
        R::WrongNode { expected, found } => format!("{found}, not {expected}"),
        R::Problem(problem) => describe_problem(problem),
        _ => "an unknown error".into(),
    }
}

fn describe_disconnect(end: &quic::Disconnect) -> String {
    use quic::Disconnect as D;
    match end {
        D::Busy | D::Restarted | D::TimedOut | D::ClosedHere => "connect again".into(),
        D::CertificateMissing | D::CertificateExpired | D::CertificateForeign => "renew it".into(),
        D::CertificateNotAllowed | D::WrongPort => "use the other port".into(),
        D::CertificateRevoked => "request a new certificate".into(),
        D::CertificateBad { alert } => alert.to_string(),
        D::RefusedHere { reason, alert } => format!("{reason}, {alert}"),
        D::Closed { code, reason } => format!("{reason}, {code}"),
        D::OtherVersions(theirs) => theirs.to_string(),
        D::Protocol(reason) => reason.clone(),
        _ => "an unknown error".into(),
    }
}

fn describe_problem(problem: &pki::Problem) -> String {
    use pki::Problem as P;
    match problem {
        P::Name(text) | P::Role(text) | P::Uri(text) => text.clone(),
        P::Uris(count) => count.to_string(),
        P::Encoding => "it is corrupt".into(),
        P::Usage(usage) => (*usage).to_owned(),
        P::Kind { expected, found } => format!("{found}, not {expected}"),
        _ => "an unknown error".into(),
    }
}

/// Describes the errors of [`pki`], for a program that issues certificates.
fn describe_pki_error(error: &pki::Error) -> String {
    use pki::Error as E;
    match error {
        _ if error.is_transient() => "try again".into(),
        E::Input(problem) => describe_problem(problem),
        E::Host(text) | E::Make(text) => text.clone(),
        E::Days(days) => days.to_string(),
        E::Exists { path, hint } => format!("{}{hint}", path.display()),
        E::Missing { path, hint } => format!("{}{hint}", path.display()),
        E::Io { op, path, source } => format!("{op} {}: {source}", path.display()),
        E::Exposed { path, mode } => format!("{}: {mode:o}", path.display()),
        E::Pem { path, what } => format!("{}: no {what}", path.display()),
        E::Token { path } => path.display().to_string(),
        E::Certificate { path, problem } => format!("{}: {problem}", path.display()),
        E::KeyMismatch { certificate, key } => format!("{certificate:?} and {key:?}"),
        E::Foreign { path, authority, left_out } => format!("{path:?}{authority:?}{left_out}"),
        E::Revoked { path } => format!("{path:?} was revoked"),
        E::Expired { path, not_after } => format!("{path:?} expired on {not_after}"),
        E::NotYetValid { path, not_before } => format!("{path:?} is valid from {not_before}"),
        _ => "an unknown error".into(),
    }
}
