//! Hidden aliases that keep the former names of renamed methods, for compatibility.

use std::time::Duration;

use super::{Client, Error, Filter, LeaseId, Leases, NodeReport, SnapshotStream, UiToken, Watch};

impl Client {
    /// Former name of [`Client::inspect_all`].
    #[doc(hidden)]
    pub async fn look_at_all(&self) -> Vec<NodeReport> {
        self.inspect_all().await
    }

    /// Former name of [`Client::ui_token`].
    #[doc(hidden)]
    pub async fn browser_pass(&self) -> Result<UiToken, Error> {
        self.ui_token().await
    }
}

impl Leases<'_> {
    /// Former name of [`Leases::keep_alive`].
    #[doc(hidden)]
    pub async fn keep(&self, id: LeaseId) -> Result<Duration, Error> {
        self.keep_alive(id).await
    }
}

impl SnapshotStream {
    /// Former name of [`SnapshotStream::header`].
    #[doc(hidden)]
    pub async fn begin(&mut self) -> Result<(u64, u64), Error> {
        self.header().await
    }
}

impl Watch {
    /// Former name of [`Watch::with_current`].
    #[doc(hidden)]
    pub fn present(self) -> Watch {
        self.with_current()
    }
}

impl Filter {
    /// Former name of [`Filter::matches`].
    #[doc(hidden)]
    pub fn fits(&self, revision: u64, create_revision: u64) -> bool {
        self.matches(revision, create_revision)
    }
}
