//! The connections that the lines of a shell share.

use tokio::sync::OnceCell;

use crate::cli::console::{ClientFlags, Output, Result};
use crate::cli::data::DataCommand;
use crate::client::Client;

pub(super) struct Session<'a> {
    pub(super) client: &'a Client,
    pub(super) flags: &'a ClientFlags,
    /// The client for `--local` reads, which only the given endpoints may serve.
    local: OnceCell<Client>,
}

impl<'a> Session<'a> {
    pub(super) fn new(client: &'a Client, flags: &'a ClientFlags) -> Session<'a> {
        Session { client, flags, local: OnceCell::new() }
    }

    pub(super) async fn run(&self, command: DataCommand, output: &Output) -> Result {
        let connect = async || {
            let mut flags = self.flags.clone();
            flags.takes_nearest = true;
            flags.connect(true).await
        };
        let is_local = command.is_local_read();
        let client =
            if is_local { self.local.get_or_try_init(connect).await? } else { self.client };
        command.run(client, self.flags, output).await
    }

    pub(super) async fn close(self) {
        if let Some(client) = self.local.into_inner() {
            client.close().await;
        }
    }
}
