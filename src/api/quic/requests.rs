//! The request task of a stream. It reads frames, enforces limits, and submits all requests from
//! one read to the node as a batch.

use std::sync::Arc;

use super::gets::Gets;
use super::streams::{Stream, code_label, op_label};
use super::{history, lease_keys, load, page, scan, snapshot, txn, watch};
use crate::api::http::Site;
use crate::auth::{Access, Verb};
use crate::metrics::{Op, RequestResult};
use crate::node::{Request, RequestBody};
use crate::pki::Identity;
use crate::proto;
use crate::proto::client::{Consistency, Get, Manage, Refusal, Reply};
use crate::proto::frame::{Frame, FrameKind};
use crate::proto::handshake::{Hello, VERSIONS, Versions};
use crate::proto::inspect::AdminRequest;
use crate::proto::lease::LeaseRequest;
use crate::proto::limits::{FRAME_OVERHEAD_BYTES_MAX, KEY_BYTES_MAX, key_is_valid};
use crate::quic::{self, FrameReader};
use crate::raft::{ChangeRefused, NodeId};
use crate::server::{
    Action, AdminResponse, Awaited, Encoder, RequestBatch, Service, handle_admin, invalid,
    manage_members,
};
use crate::task;

/// Reads and handles requests until the stream ends.
///
/// # Errors
/// On a stream error or an invalid frame. The caller closes the connection for invalid frames.
pub(super) async fn serve(
    stream: &Arc<Stream>,
    site: Arc<Site>,
    mut reader: FrameReader,
) -> Result<(), quic::Error> {
    stream.set_progress(reader.progress());
    let mut dispatcher = Dispatcher { site: Some(site), ..Dispatcher::new(Arc::clone(stream)) };
    let mut frames = Vec::new();
    let result = loop {
        if let Err(code) = stream.until_readable().await {
            reader.stop(code);
            break Ok(());
        }
        let read = tokio::select! {
            biased;
            read = reader.read_batch(&mut frames) => read,
            () = stream.reader_wakeup.notified() => continue,
        };
        let slow = &stream.service.monitoring.slow_clients;
        let client = &stream.caller.identity;
        slow.waited(client, Awaited::Request, reader.take_waited());
        dispatcher.dispatch(&mut frames);
        let read = match dispatcher.other_versions {
            Some(theirs) => Err(quic::Error::OtherVersions(theirs)),
            None => read,
        };
        match read {
            Ok(true) => {}
            Ok(false) => break Ok(()),
            Err(error) => {
                stream.writer.close();
                break Err(error);
            }
        }
    };
    stream.end();
    result
}

/// Dispatches the requests of one stream.
pub(super) struct Dispatcher {
    stream: Arc<Stream>,
    site: Option<Arc<Site>>,
    requests: RequestBatch,
    /// The protocol versions that the client supports, if this node supports none of them.
    other_versions: Option<Versions>,
}

impl Dispatcher {
    pub(super) fn new(stream: Arc<Stream>) -> Dispatcher {
        Dispatcher { stream, site: None, requests: RequestBatch::default(), other_versions: None }
    }

    /// Handles the requests in these frames.
    pub(super) fn dispatch(&mut self, frames: &mut Vec<Frame>) {
        let stream = Arc::clone(&self.stream);
        let service = &stream.service;
        let account = &stream.caller.account;
        let capacity = stream.request_capacity();
        stream.add_pending(frames.len());
        load::count_requests(frames, &stream.caller.load, &service.monitoring.prefixes);
        let [mut linearizable, mut local] = [(); 2].map(|()| Gets::default());
        let mut audited_denials = stream.audited_denials.lock();
        for (index, frame) in frames.drain(..).enumerate() {
            let request_id = frame.request_id;
            let op = op_label(frame.kind);
            let is_immediate = matches!(frame.kind, FrameKind::Hello | FrameKind::Status);
            let result = match frame.kind {
                _ if index >= capacity => {
                    service.limits.accounts.count_busy();
                    Err(Refusal::BUSY)
                }
                FrameKind::Get => get(&frame, &stream, &mut linearizable, &mut local),
                _ => self.request(frame),
            };
            match result {
                Ok(()) if is_immediate => service.metrics.requests.count(op, RequestResult::Ok, 1),
                // Other requests are counted in the metrics when their reply is sent.
                Ok(()) => {}
                Err(refusal) => stream.finish(request_id, op, Some(Reply::Refused(refusal))),
            }
        }
        if let Some(batch_id) = linearizable.id() {
            linearizable.charge(account);
            stream.wait(linearizable);
            let responder = stream.mailbox.responder(batch_id);
            // The batch needs no access check: each key was authorized when its get was added.
            self.requests.add(&stream.caller, &[], Request { responder, body: RequestBody::Read });
        }
        *audited_denials += std::mem::take(&mut self.requests.denied);
        drop(audited_denials);
        service.submit(&mut self.requests);
        if local.remaining() > 0 {
            local.charge(account);
            let read = service.read_now(&stream.caller, &[]);
            let ended = read.as_ref().map_or_else(code_label, |_| RequestResult::Ok);
            service.metrics.requests.count(Op::Get, ended, local.remaining());
            match read {
                Ok(view) => stream.read(local, &view),
                Err(refusal) => stream.reject(local, &refusal),
            }
        }
    }

    /// Handles any request other than a get.
    fn request(&mut self, frame: Frame) -> Result<(), Refusal> {
        let number = frame.request_id;
        let stream = &self.stream;
        let service = &stream.service;
        let caller = &stream.caller;
        check_fence(service, &caller.identity)?;
        check_size(service, &frame)?;
        match frame.kind {
            FrameKind::Write | FrameKind::WriteAnywhere => {
                let is_anywhere = frame.kind == FrameKind::WriteAnywhere;
                let responder = stream.mailbox.responder(number);
                self.requests.add_write(
                    caller,
                    responder,
                    frame.body,
                    Encoder::Client(&service.compressor),
                    is_anywhere,
                );
            }
            FrameKind::Transact | FrameKind::TransactAnywhere | FrameKind::Query => {
                task::spawn(txn::run(frame, Arc::clone(stream)));
            }
            FrameKind::Lease => match decode(&frame, "lease request")? {
                LeaseRequest::Keys { id, after } if after.is_empty() && stream.reserve() => {
                    task::spawn(lease_keys::run(number, id, Arc::clone(stream)));
                }
                request => {
                    self.requests.add_lease(caller, stream.mailbox.responder(number), request)
                }
            },
            FrameKind::Hello => {
                let theirs = Versions::at_start_of(&frame.body);
                let theirs = theirs.map_err(invalid)?;
                let Some(version) = VERSIONS.common(theirs) else {
                    stream.complete(1);
                    self.other_versions = Some(theirs);
                    return Ok(());
                };
                decode::<Hello>(&frame, "hello")?;
                caller.authorize(&[Access::all(Verb::Status)])?;
                stream.share();
                stream.reply_directly(number, &Reply::Hello(service.hello(version)));
            }
            FrameKind::Status => {
                caller.authorize(&[Access::all(Verb::Status)])?;
                stream
                    .reply_uncounted(number, &Reply::Status(Box::new(service.status_for(caller))));
            }
            FrameKind::Inspect => {
                let request = decode(&frame, "inspect request")?;
                task::spawn(run_admin(number, request, Arc::clone(stream)));
            }
            FrameKind::Scan | FrameKind::History | FrameKind::Watch | FrameKind::GetSnapshot => {
                start_streaming(frame, stream)?;
            }
            FrameKind::Manage => {
                let manage: Manage = decode(&frame, "cluster management request")?;
                task::spawn(run_manage(number, manage, Arc::clone(stream)));
            }
            FrameKind::Page => {
                let request = decode(&frame, "page request")?;
                let site = self.site.clone().filter(|_| stream.reserve());
                let site = site.ok_or_else(|| invalid("pages require a dedicated stream"))?;
                task::spawn(page::run(number, request, site, Arc::clone(stream)));
            }
            _ => return Err(invalid("not a request")),
        }
        Ok(())
    }
}

/// Changes the membership or transfers leadership, and sends the reply.
async fn run_manage(number: u64, manage: Manage, stream: Arc<Stream>) {
    let mut attempt = stream.caller.attempt(Action::of_manage(&manage, &stream.service.members()));
    let managed = manage_members(&stream.service, &stream.caller, manage).await;
    attempt.finish_unless_retried(managed.as_ref().err());
    let managed = managed.map_err(Refusal::without_cause);
    let reply = managed.map_or_else(Reply::Refused, |NodeId(id)| Reply::Managed { id });
    stream.finish(number, Op::Write, Some(reply));
}

async fn run_admin(number: u64, request: AdminRequest, stream: Arc<Stream>) {
    let result = handle_admin(&stream.service, &stream.caller, request).await;
    stream.finish(number, Op::Status, Some(AdminResponse::reply(&result)));
}

/// Validates a get and adds it to the linearizable or the local batch.
fn get(
    frame: &Frame,
    stream: &Stream,
    linearizable: &mut Gets,
    local: &mut Gets,
) -> Result<(), Refusal> {
    let get: Get<'_> = decode(frame, "get")?;
    if get.key.is_empty() {
        return Err(invalid("the key is empty"));
    }
    if !key_is_valid(get.key) {
        return Err(Refusal::TooLarge { limit: KEY_BYTES_MAX as u64 });
    }
    stream.caller.authorize(&[Access::key(Verb::Read, get.key)])?;
    if stream.caller.account.deferred.is_full() {
        stream.service.limits.accounts.count_busy();
        return Err(Refusal::BUSY);
    }
    let gets = if get.consistency == Consistency::Local { local } else { linearizable };
    gets.add(frame.request_id, &get);
    Ok(())
}

/// Starts a scan, a watch or a snapshot transfer, each of which needs a dedicated stream.
fn start_streaming(frame: Frame, stream: &Arc<Stream>) -> Result<(), Refusal> {
    if !stream.reserve() {
        return Err(invalid("scans, watches and snapshots require a dedicated stream"));
    }
    if matches!(frame.kind, FrameKind::Scan | FrameKind::Watch) {
        stream.set_resumable();
    }
    // A watch is charged and exempted once it has started.
    if frame.kind == FrameKind::Scan {
        stream.exempt_from_stream_limit(frame.body.len());
    }

    let number = frame.request_id;
    let stream = Arc::clone(stream);
    match frame.kind {
        // Copy the body, so that the scan does not keep a network buffer alive.
        FrameKind::Scan => task::spawn(scan::run(number, frame.body.to_vec(), stream)),
        FrameKind::History => task::spawn(history::run(number, frame.body.to_vec(), stream)),
        FrameKind::Watch => task::spawn(watch::run(frame, stream)),
        _ => {
            let kind = decode(&frame, "snapshot request").unwrap_or_default();
            task::spawn(snapshot::run(number, kind, stream))
        }
    };
    Ok(())
}

/// Limits a request to the size of one value, unless it is a read, whose keys may be longer.
fn check_size(service: &Service, frame: &Frame) -> Result<(), Refusal> {
    let limit = service.limits.value_bytes_max;
    let is_read = matches!(
        frame.kind,
        FrameKind::Scan | FrameKind::History | FrameKind::Watch | FrameKind::Query
    );
    if !is_read && frame.body.len() > limit + FRAME_OVERHEAD_BYTES_MAX {
        return Err(Refusal::TooLarge { limit: limit as u64 });
    }
    Ok(())
}

/// Rejects requests from a removed node, so that it learns why before it is disconnected.
fn check_fence(service: &Service, identity: &Identity) -> Result<(), Refusal> {
    if !service.membership.is_fenced(&identity.who) {
        return Ok(());
    }
    let name = identity.name().to_owned();
    Err(invalid(ChangeRefused::Fenced { name }))
}

fn decode<'a, T: serde::Deserialize<'a>>(
    frame: &'a Frame,
    what: &'static str,
) -> Result<T, Refusal> {
    proto::decode(&frame.body, what).map_err(invalid)
}
