//! A cancel-safe pending read, shared by the scan and watch streams.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use crate::client::Error;

/// A read in progress. It owns its source, so no data is lost if the caller stops polling.
pub(in crate::client) struct PendingRead<S, T>(Pin<Box<dyn Future<Output = Read<S, T>> + Send>>);

/// The output of a read: the source, handed back, and the result.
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
