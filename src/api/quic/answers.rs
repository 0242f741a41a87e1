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
    while !stream.is_over() {
        let holds = stream.holds();
        tokio::select! {
            biased;
            () = stream.mailbox.notifier().notified() => {}
            _ = stream.room(STREAM_REPLY_BYTES / 2), if holds => stream.read_held(),
        }
        if stream.writer.is_closed() && stream.holds() {
            stream.read_held();
        }
        stream.mailbox.take(&mut mail);
        if !mail.is_empty() {
            answer(stream, &mut mail);
        }
    }
}

/// Sends the node's responses, and reads the values of gets that have been granted a read view.
fn answer(stream: &Stream, mail: &mut Vec<(u64, Response)>) {
    let is_short = |(_, answer): &&(u64, Response)| {
        matches!(answer, Response::Applied(_) | Response::Managed(_))
    };
    let told = mail.iter().filter(is_short).count();
    let requests = &stream.service.metrics.requests;
    if told > 0 {
        requests.count(Op::Write, RequestResult::Ok, told);
        // Ignore the error: the client has disconnected.
        let _ = stream.push(|buffer| {
            for (number, answer) in &*mail {
                match *answer {
                    Response::Applied(outcome) => reply(buffer, *number, &Reply::Outcome(outcome)),
                    Response::Managed(NodeId(id)) => reply(buffer, *number, &Reply::Managed { id }),
                    _ => {}
                }
            }
        });
        stream.answered(told);
    }
    for (number, answer) in mail.drain(..) {
        match answer {
            Response::Applied(_) | Response::Managed(_) => {}
            // These responses go only to tasks that await them directly, never to a mailbox.
            Response::Snapshot(_) | Response::Fetched(_) => {}
            Response::Lease(found) => stream.finish(number, Op::Write, Some(Reply::Lease(found))),
            Response::ReadView(ticket) => match stream.take_waiting(number) {
                Some(gets) => {
                    requests.count(Op::Get, RequestResult::Ok, gets.left());
                    stream.read(gets, &ticket);
                }
                None => stream.answered(1),
            },
            Response::Refused(refusal) => match stream.take_waiting(number) {
                Some(gets) => {
                    requests.count(Op::Get, end(&refusal), gets.left());
                    stream.refuse(gets, &refusal);
                }
                None => stream.finish(number, Op::Write, Some(Reply::Refused(refusal))),
            },
        }
    }
}
