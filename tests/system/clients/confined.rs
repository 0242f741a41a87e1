//! A client that is confined to some prefixes, and keeps trying all of them.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::Clients;
use super::grpc::Connection;
use super::messages::{PERMISSION_DENIED, PutRequest, PutResponse, RangeRequest, RangeResponse};
use crate::Result;
use crate::plan::script::Prefix;

const ATTEMPT_INTERVAL: Duration = Duration::from_millis(500);

impl Clients {
    pub(crate) async fn try_access_and_pause(&self, connection: &Connection) -> Result {
        self.try_all_prefixes(connection).await?;
        sleep(ATTEMPT_INTERVAL).await;
        Ok(())
    }

    pub(crate) async fn try_all_prefixes(&self, connection: &Connection) -> Result {
        for &prefix in Prefix::ALL {
            self.has_access(connection, prefix).await?;
        }
        Ok(())
    }

    /// Returns whether a read and a write succeed. Fails if either has another error than a denial.
    pub(crate) async fn has_access(&self, connection: &Connection, prefix: Prefix) -> Result<bool> {
        let first_bound = self.access.borrow().len() - 1;
        let is_permitted = |result: Result| match result {
            Ok(()) => {
                if !self.may_have_had_access(prefix, first_bound) {
                    let violation = format!("the confined client has access to {prefix}");
                    self.report(connection.machine, Err(violation.into()));
                }
                Ok(true)
            }
            Err(error) if error.to_string() == PERMISSION_DENIED => Ok(false),
            Err(error) => Err(error),
        };
        let key = Bytes::from(format!("{prefix}key"));
        let read = RangeRequest { key: key.clone(), ..Default::default() };
        let reads =
            is_permitted(connection.call::<RangeResponse>("KV/Range", read).await.map(drop))?;
        let put = PutRequest { key, ..Default::default() };
        let writes = is_permitted(connection.call::<PutResponse>("KV/Put", put).await.map(drop))?;
        Ok(reads && writes)
    }

    /// Whether the bound of this index, or a later one, allows a prefix.
    pub(super) fn may_have_had_access(&self, prefix: Prefix, first_bound: usize) -> bool {
        self.access.borrow()[first_bound..].iter().any(|it| it.allows(prefix))
    }
}
