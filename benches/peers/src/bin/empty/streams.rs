//! Streaming RPCs of the stub server: lease keep-alives, and watches that report every put.

use anyhow::Result;
use bytes::Bytes;
use h2::{RecvStream, SendStream};
use tokio::sync::broadcast::error::{RecvError, TryRecvError};

use crate::{Events, field, frame, header, lease};

/// Responds to each keep-alive immediately.
pub async fn keep_alive(mut requests: RecvStream, mut sender: SendStream<Bytes>) -> Result<()> {
    let response = frame(&lease());
    // The client waits for each response, so each chunk is exactly one request.
    while let Some(chunk) = requests.data().await {
        requests.flow_control().release_capacity(chunk?.len())?;
        sender.send_data(response.clone(), false)?;
    }
    Ok(())
}

/// Streams the events of all later puts. Events that are pending together share one message.
pub async fn watch(
    requests: RecvStream,
    mut sender: SendStream<Bytes>,
    events: &Events,
) -> Result<()> {
    let mut events = events.subscribe();
    let created = [header(), vec![3 << 3, 1]].concat();
    sender.send_data(frame(&created), false)?;
    loop {
        let mut message = header();
        match events.recv().await {
            Ok(event) => message.extend_from_slice(&event),
            Err(RecvError::Lagged(_)) => continue,
            Err(RecvError::Closed) => break,
        }
        loop {
            match events.try_recv() {
                Ok(event) => message.extend_from_slice(&event),
                Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        let message = frame(&message);
        sender.reserve_capacity(message.len());
        // Respect flow control: wait until the client has window for the whole message.
        while sender.capacity() < message.len() {
            if std::future::poll_fn(|context| sender.poll_capacity(context)).await.is_none() {
                return Ok(());
            }
        }
        sender.send_data(message, false)?;
    }
    drop(requests);
    Ok(())
}

/// Builds the watch event for a put request that arrived in one chunk and has a short key.
pub fn event(request: &[u8]) -> Bytes {
    let key = request.get(6).map_or(0, |length| usize::from(*length));
    let value = request.get(7 + key..).unwrap_or_default();
    // Skip the value's tag and its two-byte length.
    let value = value.get(3..).unwrap_or_default();
    let row = [field(1, b"watched"), vec![2 << 3, 1, 3 << 3, 1], field(5, value)].concat();
    field(11, &field(2, &row)).into()
}
