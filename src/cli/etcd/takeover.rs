//! Detects a data directory of etcd.

use super::options::Options;
use crate::cli::console::Result;
use crate::cli::host::etcd_data;
use crate::server::Settings;

/// The import of etcd's data.
pub(super) enum Takeover {}

/// Refuses a directory that holds etcd's data.
pub(super) fn inspect(options: &mut Options) -> Result<Option<Takeover>> {
    etcd_data::check(&options.data_dir).map(|()| None)
}

impl Takeover {
    pub(super) fn run(self, _: &Settings) -> Result {
        match self {}
    }
}
