//! The steps in which clients stop reading.

use futures_util::future::try_join_all;

use super::Run;
use crate::clients::stalled::STALLED_WATCHERS;
use crate::plan::machine_set::MachineId;
use crate::plan::script::Condition;
use crate::plan::state::State;
use crate::{Result, eventually};

const CONCURRENT_HANDSHAKES: usize = 20;

impl Run {
    /// Replaces the unread lists with lists of the current keys.
    pub(super) async fn stall_readers(&mut self, next: &State) -> Result {
        self.unread_lists.clear();
        for id in (next.under(Condition::StalledReader) & next.serving()).iter() {
            let start = async || self.clients.start_list(id).await;
            self.unread_lists.push(eventually(&format!("{id} starts a list"), start).await?);
        }
        Ok(())
    }

    pub(super) async fn stall_watchers(&self, id: MachineId) -> Result {
        let clients = &self.clients;
        eventually(&format!("{id} serves a read despite stalled watchers"), async || {
            let mut watchers = Vec::new();
            while watchers.len() < STALLED_WATCHERS {
                let start =
                    |_| eventually("a watch starts", async || clients.start_watcher(id).await);
                watchers.extend(try_join_all((0..CONCURRENT_HANDSHAKES).map(start)).await?);
            }
            clients.read_with_stalled(&clients.admin.connect(id).await?, &mut watchers).await
        })
        .await
    }
}
