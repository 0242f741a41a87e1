//! A cancel-safe pending read, shared by the scan and watch streams.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use crate::client::Error;

/// A pending read from a scan or watch. It owns the source `S`, so canceling a call loses no data.
pub(in crate::client) struct PendingRead<S, T>(Pin<Box<dyn Future<Output = Read<S, T>> + Send>>);

/// The output of a finished read: its scan or watch source, for reuse, and its result.
type Read<S, T> = (S, Result<T, Error>);

impl<S, T> PendingRead<S, T> {
    pub(in crate::client) fn new(
        read: impl Future<Output = Read<S, T>> + Send + 'static,
    ) -> PendingRead<S, T> {
        PendingRead(Box::pin(read))
    }

    pub(in crate::client) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Read<S, T>> {
        self.0.as_mut().poll(context)
    }
}

impl<S, T> fmt::Debug for PendingRead<S, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reading")
    }
}
