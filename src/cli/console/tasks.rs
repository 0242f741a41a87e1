//! Helpers for the async runtime and the tasks of a command.

use std::panic::resume_unwind;

use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use super::failure::{Failure, Result};

/// Builds a single-threaded Tokio runtime.
pub(crate) fn runtime() -> Result<Runtime> {
    let built = Builder::new_current_thread().enable_all().build();
    built.map_err(|error| Failure::failed(format!("cannot start the runtime: {error}")))
}

/// Returns the result of the next task to finish, or `None` if none is left. Propagates panics.
pub(crate) async fn next_result<T: 'static>(tasks: &mut JoinSet<T>) -> Option<T> {
    let ended = tasks.join_next().await?;
    Some(ended.unwrap_or_else(|error| resume_unwind(error.into_panic())))
}
