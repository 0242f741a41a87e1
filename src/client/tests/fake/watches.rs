//! Watches on fake nodes, served from a list of changes that the test provides.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::state::Shared;
use super::{FrameKind, reply};
use crate::proto::client::{Change, Meta, Refusal, Reply, Row, Watch};
use crate::proto::decode;
use crate::proto::frame::Frame;

/// The change history that all fake nodes share, and a record of the watches they served.
#[derive(Debug, Default)]
pub(in crate::client::tests) struct History {
    /// The revision and key of each change, in order.
    pub(in crate::client::tests) changes: Vec<(u64, String)>,
    pub(in crate::client::tests) oldest: u64,
    /// For each upcoming watch, the number of messages after which its stream is cut off.
    pub(in crate::client::tests) cuts: VecDeque<usize>,
    /// The node and start revision of each watch request.
    pub(in crate::client::tests) requests: Vec<(u64, Option<u64>)>,
    /// The number of watches that their clients have canceled.
    pub(in crate::client::tests) canceled: usize,
}

impl History {
    fn newest(&self) -> u64 {
        self.changes.last().map_or(1, |change| change.0)
    }

    /// Returns the changes for a watch's next message, given that `sent` changes were already sent,
    /// and whether the message's last revision continues in the following message.
    fn message(&self, sent: usize) -> Option<(&[(u64, String)], bool)> {
        let rest = &self.changes[sent..];
        let message = &rest[..rest.len().min(MESSAGE_CHANGES)];
        let last = message.last()?.0;
        let has_more = rest.get(message.len()).is_some_and(|next| next.0 == last);
        Some((message, has_more))
    }
}

/// Serves a watch until its client or the test ends it.
pub(super) async fn serve(
    shared: &Arc<Mutex<Shared>>,
    node: u64,
    frame: &Frame,
    send: &mut quinn::SendStream,
) {
    let request: Watch<'_> = decode(&frame.body, "watch").unwrap();
    assert_eq!(frame.kind, FrameKind::Watch);
    let with = |message: &Reply<'_>| {
        let mut bytes = Vec::new();
        reply(&mut bytes, frame.request_id, message);
        bytes
    };
    let (first, mut sent, mut cut) = {
        let mut shared = shared.lock().unwrap();
        let leads = shared.leader > 0;
        let history = &mut shared.history;
        history.requests.push((node, request.from));
        let from = request.from.unwrap_or(history.newest() + 1);
        let first = match (leads, from < history.oldest) {
            (false, _) => Reply::Refused(Refusal::NotLeader { leader: None }),
            (_, true) => Reply::Refused(Refusal::Compacted { oldest: history.oldest }),
            _ => Reply::WatchStart { from },
        };
        let sent = history.changes.partition_point(|change| change.0 < from);
        let cut = history.cuts.pop_front().unwrap_or(usize::MAX);
        (first, sent, cut)
    };
    let _ = send.write_all(&with(&first)).await;
    while matches!(first, Reply::WatchStart { .. }) && cut > 0 {
        let bytes = {
            let shared = shared.lock().unwrap();
            let message = shared.history.message(sent).filter(|_| !shared.mute.contains(&node));
            message.map(|(changes, has_more)| {
                sent += changes.len();
                let until = changes.last().unwrap().0;
                let changes = changes.iter().map(change).collect();
                with(&Reply::Changes { until, fragment: has_more, changes })
            })
        };
        match bytes {
            Some(bytes) => {
                cut -= 1;
                let _ = send.write_all(&bytes).await;
            }
            None => tokio::select! {
                _ = send.stopped() => {
                    shared.lock().unwrap().history.canceled += 1;
                    return;
                }
                () = tokio::time::sleep(Duration::from_millis(5)) => {}
            },
        }
    }
    let _ = send.finish();
}

fn change((revision, key): &(u64, String)) -> Change<'_> {
    let meta = Meta { revision: *revision, ..Meta::default() };
    let key = key.as_bytes();
    Change {
        key,
        revision: *revision,
        now: Some(Row { key, value: b"v".into(), meta }),
        before: None,
    }
}

/// The maximum number of changes per message.
const MESSAGE_CHANGES: usize = 2;
