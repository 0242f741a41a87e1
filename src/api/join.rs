//! The enrollment frontend: serves machines that present a join token, with TLS on the TCP
//! listener of the native port. [`crate::enrollment`] handles tokens and certificates.
//!
//! A node that cannot issue certificates closes these connections. Each connection has a timeout.
//! At the connection limit, the connection that has been idle longest is evicted.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use quinn::Endpoint;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::tls::Acceptors;
use crate::enrollment::{
    ALPN, EnrollResponse, NODE_ALPN, NodeRequest, NodeResponse, Request, Response, Step,
    channel_binding, receive, send,
};
use crate::pki::verify_signature;
use crate::proto::audit::{AuditPort, AuditResult};
use crate::quic::fallback;
use crate::server::{Attempt, Remote, Service, TcpLimiter, enroll, enroll_node};
use crate::task::{self, Workers};
use crate::tls::{ClientAuth, RejectionLog};

/// Starts accepting enrollment requests on a dedicated thread.
pub(super) fn open(native: &Endpoint, service: Arc<Service>) -> io::Result<Workers> {
    let port = fallback::listen_tcp(native).ok_or(io::ErrorKind::NotConnected)?;
    let mut streams = port.tls_connections();
    let acceptors = Arc::new(Acceptors::new(&[NODE_ALPN, ALPN], ClientAuth::Off));
    let limiter = TcpLimiter::for_http();
    let refusals = Arc::new(RejectionLog::default());
    let workers = Workers::start("join", 1)?;
    let issuing = Arc::downgrade(&service);
    task::spawn(async move {
        port.wait_until_listening().await;
        issuing.upgrade().inspect(|service| service.enrollment.issuer.open());
    });
    workers.handle().spawn(async move {
        while let Some(stream) = streams.recv().await {
            if !service.enrollment.issuer.has_signer() {
                continue;
            }
            let Ok(stream) = TcpStream::from_std(stream) else { continue };
            let permit = limiter.acquire().await;
            permit.limit_buffers(&stream);
            let acceptors = Arc::clone(&acceptors);
            let service = Arc::clone(&service);
            let refusals = Arc::clone(&refusals);
            task::spawn(async move {
                tokio::select! {
                    served = serve(stream, &acceptors, &service, &refusals) => {
                        if let Err(error) = served {
                            tracing::debug!("an enrollment connection was closed: {error}");
                        }
                    }
                    _ = timeout(CONNECTION_TIMEOUT, permit.evicted()) => {}
                }
            });
        }
    });
    Ok(workers)
}

/// Reads one enrollment request and sends its response.
async fn serve(
    stream: TcpStream,
    acceptors: &Acceptors,
    service: &Service,
    refusals: &RejectionLog,
) -> io::Result<()> {
    let remote = Remote { port: AuditPort::Enrollment, address: stream.peer_addr().ok() };
    let mut stream = acceptors.accept(stream, service.credentials()).await?;
    let secret = channel_binding(stream.get_ref().1)?;
    let has_key =
        |request: &Request| verify_signature(&request.public_key, &secret, &request.proof);
    let accepted = |mut attempt: Attempt, EnrollResponse { files, .. }: &EnrollResponse| {
        tracing::info!("accepted a join token: issued a certificate to {}", files.name);
        attempt.identify(Some(&files.name), None, false);
        attempt.finish(AuditResult::Ok, "");
    };
    let rejected = |mut attempt: Attempt, reason: &str| {
        refusals.warn(reason, format!("rejected a join token: {reason}"));
        // The advice after the colon is meant for the joining machine.
        attempt.finish(AuditResult::Denied, reason.split(": ").next().unwrap_or(reason));
    };
    if stream.get_ref().1.alpn_protocol() == Some(NODE_ALPN) {
        let node: NodeRequest = receive(&mut stream).await?;
        let mut attempt = service.enrollment_attempt(remote, &node.request);
        let response = if has_key(&node.request) {
            enroll_node(service, &node).await
        } else {
            NodeResponse::Refused(NO_PROOF.to_owned())
        };
        match &response {
            NodeResponse::Enrolled(enrolled) => accepted(attempt, enrolled),
            // A node that restarts with its original command presents a used token.
            NodeResponse::Refused(_) if node.step == Step::Query => attempt.discard(),
            NodeResponse::Refused(reason) | NodeResponse::Removed(reason) => {
                rejected(attempt, reason)
            }
            NodeResponse::Plan(_) => attempt.discard(),
        }
        send(&mut stream, &response).await?;
    } else {
        let request: Request = receive(&mut stream).await?;
        let attempt = service.enrollment_attempt(remote, &request);
        let response: Response =
            if has_key(&request) { enroll(service, &request).await } else { Err(NO_PROOF.into()) };
        match &response {
            Ok(enrolled) => accepted(attempt, enrolled),
            Err(reason) => rejected(attempt, reason),
        }
        send(&mut stream, &response).await?;
    }
    stream.shutdown().await
}

const NO_PROOF: &str = "the joining machine did not prove that it holds its private key";
/// The time limit for an enrollment connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
