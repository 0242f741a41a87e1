//! The reply task of a stream. It collects the node's responses from one event-loop iteration and
//! queues them in a single write.

use super::gets::reply;
use super::metric_labels::end;
use super::streams::{STREAM_REPLY_BYTES, Stream};
use crate::metrics::{Op, RequestResult};
use crate::node::Response;
use crate::proto::client::Reply;
use crate::raft::NodeId;

/// Sends replies until the stream has finished.
pub(super) async fn run(stream: &Stream) {
    let mut mail = Vec::new();
    while !stream.is_finished() {
        let has_deferred = stream.has_deferred();
        tokio::select! {
            biased;
            () = stream.mailbox.notifier().notified() => {}
            _ = stream.wait_for_capacity(STREAM_REPLY_BYTES / 2), if has_deferred => stream.read_deferred(),
        }
        if stream.writer.is_closed() && stream.has_deferred() {
            stream.read_deferred();
        }
        stream.mailbox.take(&mut mail);
        if !mail.is_empty() {
            respond(stream, &mut mail);
        }
    }
}

/// Sends the node's responses, and reads the values of gets that have been granted a read view.
fn respond(stream: &Stream, mail: &mut Vec<(u64, Response)>) {
    let is_short = |(_, response): &&(u64, Response)| {
        matches!(response, Response::Applied(_) | Response::Managed(_))
    };
    let count = mail.iter().filter(is_short).count();
    let requests = &stream.service.metrics.requests;
    if count > 0 {
        requests.count(Op::Write, RequestResult::Ok, count);
        // Ignore the error: the client has disconnected.
        let _ = stream.push(|buffer| {
            for (number, response) in &*mail {
                match *response {
                    Response::Applied(outcome) => reply(buffer, *number, &Reply::Outcome(outcome)),
                    Response::Managed(NodeId(id)) => reply(buffer, *number, &Reply::Managed { id }),
                    _ => {}
                }
            }
        });
        stream.complete(count);
    }
    for (number, response) in mail.drain(..) {
        match response {
            Response::Applied(_) | Response::Managed(_) => {}
            // These responses go only to tasks that await them directly, never to a mailbox.
            Response::Snapshot(_) | Response::Fetched(_) => {}
            Response::Lease(found) => stream.finish(number, Op::Write, Some(Reply::Lease(found))),
            Response::ReadView(view) => match stream.take_waiting(number) {
                Some(gets) => {
                    requests.count(Op::Get, RequestResult::Ok, gets.remaining());
                    stream.read(gets, &view);
                }
                None => stream.complete(1),
            },
            Response::Refused(refusal) => match stream.take_waiting(number) {
                Some(gets) => {
                    requests.count(Op::Get, end(&refusal), gets.remaining());
                    stream.reject(gets, &refusal);
                }
                None => stream.finish(number, Op::Write, Some(Reply::Refused(refusal))),
            },
        }
    }
}
