//! Clients that keep their connections open, but stop reading their responses.

use futures_util::future::join_all;
use tokio::time::timeout;

use super::Clients;
use super::grpc::{Connection, REQUEST_TIMEOUT, Responses};
use super::messages::*;
use super::workload::QUIET_KEY;
use crate::Result;
use crate::plan::machine_set::MachineId;

/// The flow-control window. The rest of a response stays at the member.
const WINDOW_BYTES: u32 = 1024;
/// One event for each watcher takes 10% of a small memory budget.
pub(crate) const STALLED_WATCHERS: usize = 500;
const EVENT_LENGTH: usize = 50_000;
const WATCHED_KEY: &str = "config/key";

impl Clients {
    /// Lists all keys, and reads only the start of the response.
    pub(crate) async fn start_list(&self, machine: MachineId) -> Result<Responses> {
        let connection = self.admin.connect_with_window(machine, WINDOW_BYTES).await?;
        let mut response =
            connection.with_long_timeout().start_call("KV/Range", list_request("")).await?;
        timeout(REQUEST_TIMEOUT, response.receive()).await??;
        Ok(response)
    }

    /// Creates a watch on its own connection.
    pub(crate) async fn start_watcher(&self, machine: MachineId) -> Result<Responses> {
        let connection = self.admin.connect_with_window(machine, WINDOW_BYTES).await?;
        let request = watch_request(WATCHED_KEY, Default::default());
        let mut responses = connection.stream("Watch/Watch", [request]).await?;
        timeout(REQUEST_TIMEOUT, responses.next::<WatchResponse>()).await??;
        Ok(responses)
    }

    /// Sends the watchers an event, of which they read only the start. Another client must still be
    /// able to read a small key.
    pub(crate) async fn read_with_stalled(
        &self,
        connection: &Connection,
        watchers: &mut [Responses],
    ) -> Result {
        self.put(connection, WATCHED_KEY, EVENT_LENGTH).await?;
        // The member may hold back some of the events.
        let _ =
            timeout(REQUEST_TIMEOUT, join_all(watchers.iter_mut().map(Responses::receive))).await;
        match self.read(&connection.with_long_timeout(), QUIET_KEY).await {
            Err(error) if error.to_string() == "etcdserver: too many requests" => {
                let violation = format!("a read fails because other clients do not read: {error}");
                self.report(connection.machine, Err(violation.into()));
                Ok(())
            }
            result => result.map(drop),
        }
    }
}
