//! The step in which the store itself fills the disks.

use harness::values::incompressible;

use super::Run;
use crate::clients::messages::*;
use crate::{Result, ensure};

const VALUE_LENGTH: usize = 64 << 10;
/// Consecutive keys belong to different groups, so every value file has keys of each group.
const GROUPS: usize = 5;

impl Run {
    /// Writes until the disks are full, deletes 20% of the keys, and writes half of that again.
    pub(super) async fn fill(&self) -> Result {
        let mut batches = 0;
        while self.write_filler(batches).await? {
            batches += 1;
        }
        let group = format!("filler/{}/", self.state.fills);
        self.at(self.endpoint(), "deletes keys on a full disk", async |connection| {
            let (key, range_end) = (group.clone().into(), format!("{group}\x7f").into());
            let request = DeleteRangeRequest { key, range_end, ..Default::default() };
            connection.call::<DeleteRangeResponse>("KV/DeleteRange", request).await
        })
        .await?;
        self.compact().await?;
        for batch in batches..=batches + batches / GROUPS / 2 {
            crate::eventually("writes resume after the deletion", async || {
                ensure!(self.write_filler(batch).await?, "the disks are still full");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Writes three keys of each group. Returns false if there is no space.
    async fn write_filler(&self, batch: usize) -> Result<bool> {
        let put = |number: usize| {
            let key = format!("filler/{}/{}/{batch}/{number}", number % GROUPS, self.state.fills);
            let value = incompressible(VALUE_LENGTH).into();
            let put = PutRequest { key: key.into(), value, ..Default::default() };
            RequestOp { request: Some(request_op::Request::RequestPut(put)) }
        };
        let txn = TxnRequest { success: (0..3 * GROUPS).map(put).collect(), ..Default::default() };
        self.at(self.endpoint(), "accepts or rejects new data", async |connection| match connection
            .call::<TxnResponse>("KV/Txn", txn.clone())
            .await
        {
            Err(error) if error.to_string().contains("space") => Ok(false),
            result => result.map(|_| true),
        })
        .await
    }
}
