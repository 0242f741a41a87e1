//! A client's initial connection, and the check that all endpoints belong to one cluster.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::dial_error::DialError;
use crate::client::{Client, Error};

impl Client {
    /// Dials all endpoints concurrently, and returns once the client is connected to their cluster.
    pub(in crate::client) async fn connect_any(&self, deadline: Instant) -> Result<(), Error> {
        let mut dials = JoinSet::new();
        let mut silent = self.inner.routes.endpoints();
        for endpoint in silent.clone() {
            let routes = Arc::clone(&self.inner.routes);
            dials.spawn(async move { routes.link_to(endpoint, None).await });
        }
        let mut failures = Vec::<DialError>::new();
        let mut is_reached = false;
        let mut until = deadline;
        while let Ok(Some(result)) = timeout_at(until, dials.join_next()).await {
            match result {
                Ok(Ok(_)) if !is_reached => {
                    is_reached = true;
                    until = until.min(Instant::now() + OTHER_ENDPOINTS_TIMEOUT);
                    if timeout_at(until, self.knows_all_endpoints()).await == Ok(true) {
                        return Ok(());
                    }
                }
                Ok(Ok(_)) => {}
                Ok(Err(error)) => failures.push(error),
                Err(_) => {}
            }
            // Keep waiting while an endpoint is not a known member: it may be in another cluster.
            if self.inner.routes.has_all_endpoints() {
                return Ok(());
            }
        }
        if is_reached {
            let foreign = failures.into_iter().find(DialError::is_foreign_cluster);
            return foreign.map_or(Ok(()), |foreign| Err(foreign.into_error()));
        }
        if let Some(failure) = failures.iter().find(|failure| failure.is_permanent()) {
            return Err(failure.clone().into_error());
        }
        silent.retain(|endpoint| failures.iter().all(|failure| failure.address != *endpoint));
        failures.extend(silent.iter().map(|endpoint| DialError::silent(endpoint)));
        let tried = failures.into_iter().map(|failure| (failure.address, failure.reason)).collect();
        Err(Error::Unreachable { tried })
    }

    /// Whether every endpoint resolves to the address of a member.
    async fn knows_all_endpoints(&self) -> bool {
        if self.inner.routes.has_all_endpoints() {
            return true;
        }
        let mut known = Vec::new();
        for member in self.members() {
            known.extend(lookup_host(member.client_address).await.into_iter().flatten());
        }
        for endpoint in self.inner.routes.endpoints() {
            let found = lookup_host(endpoint).await.into_iter().flatten();
            if !found.into_iter().any(|address| known.contains(&address)) {
                return false;
            }
        }
        true
    }
}

/// How long to wait after the first connection for other endpoints to reveal another cluster.
const OTHER_ENDPOINTS_TIMEOUT: Duration = Duration::from_millis(300);
