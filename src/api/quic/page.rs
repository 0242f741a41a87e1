//! Serves a request for the status page on a dedicated stream, for `quicraft ui`.

use std::sync::Arc;

use http::Request;
use http_body_util::BodyExt;

use super::streams::Stream;
use crate::api::http::{Requester, Site, respond};
use crate::metrics::Op;
use crate::proto::client::{Refusal, Reply};
use crate::proto::inspect::{PageHead, PageRequest};
use crate::server::invalid;

/// Sends the response at the client's pace, and then closes the stream.
pub(super) async fn run(number: u64, request: PageRequest, site: Arc<Site>, stream: Arc<Stream>) {
    let sent = tokio::select! {
        sent = send(number, request, &site, &stream) => sent,
        // Waiting for fewer than 0 queued bytes ends only when the stream is closed.
        () = stream.writer.wait_for_capacity(0) => Ok(()),
    };
    stream.finish(number, Op::Status, sent.err().map(Reply::Refused));
    stream.end();
}

async fn send(number: u64, page: PageRequest, site: &Site, stream: &Stream) -> Result<(), Refusal> {
    let mut request = Request::get(page.target);
    if let Some(id) = page.last_event_id {
        request = request.header("last-event-id", id);
    }
    let request = request.body(()).map_err(invalid)?;
    let requester = Requester::Native(Arc::clone(&stream.caller));
    let (parts, mut body) = respond(site, &requester, &request).await.into_parts();
    let headers = parts.headers.iter();
    let headers =
        headers.filter_map(|(name, it)| Some((name.to_string(), it.to_str().ok()?.into())));
    let head = PageHead { status: parts.status.as_u16(), headers: headers.collect() };
    let mut is_open = stream.reply(number, &Reply::PageHead(head)).is_ok();
    while is_open && let Some(Ok(frame)) = body.frame().await {
        for chunk in frame.into_data().unwrap_or_default().chunks(CHUNK_BYTES) {
            is_open = is_open
                && stream.wait_for_capacity(CHUNK_BYTES).await.is_ok()
                && stream.reply(number, &Reply::PageChunk(serde_bytes::Bytes::new(chunk))).is_ok();
        }
    }
    Ok(())
}

const CHUNK_BYTES: usize = 64 << 10;
