//! Holders: real client libraries that renew their leases in the background.
//!
//! A holder fails if its library gives up a lease, or if any of its requests fails. A busy holder
//! also does bulk work, which continues until its small requests have completed. The keys that
//! holders write are not part of the history.

mod go;
mod native;

use std::fmt;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::time::timeout;

use super::grpc::Connection;
use super::messages::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use crate::deployment::Deployment;
use crate::plan::machine_set::{MachineId, MachineSet};
use crate::plan::script::{Library, Work};
use crate::{Result, wait};

/// A key of the first load, which busy holders read or watch.
pub(crate) const LOADED_KEY: &str = "bulk/0/00";
pub(crate) const VALUE_LENGTH: usize = 48 << 10;

/// What a holder does.
#[derive(Clone)]
pub(crate) struct Assignment {
    pub(crate) library: Library,
    /// The member that receives the keep-alives at first, unless the library seeks the leader.
    pub(crate) member: MachineId,
    /// The holder's further endpoints.
    pub(crate) others: MachineSet,
    /// The holder has one lease for each of these.
    pub(crate) ttls: Vec<Duration>,
    pub(crate) work: Option<Work>,
}

impl fmt::Display for Assignment {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "the {} holder at {} with TTLs of {:?}", self.library, self.member, self.ttls)
    }
}

pub(crate) struct Holder {
    pub(crate) assignment: Assignment,
    leases: Vec<i64>,
    /// Stops the holder when it is first polled.
    stop: LocalBoxFuture<'static, Result<Margin>>,
}

/// The shortest time that a holder had left on a lease, in seconds.
pub(crate) type Margin = f64;

impl Holder {
    /// Returns once the holder has its leases.
    pub(crate) async fn start(deployment: &Deployment, assignment: Assignment) -> Result<Holder> {
        let start = async {
            match assignment.library {
                Library::Go => go::start(deployment, assignment).await,
                Library::Native | Library::Pinned => native::start(deployment, assignment).await,
            }
        };
        timeout(wait::timeout(), start).await?
    }

    /// Whether the cluster still has all leases of the holder.
    pub(crate) async fn has_leases(&self, connection: &Connection) -> Result<bool> {
        for &id in &self.leases {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let lease: LeaseTimeToLiveResponse =
                connection.call("Lease/LeaseTimeToLive", request).await?;
            if lease.ttl < 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Waits for the holder's pending requests. Fails if the holder has failed at any time.
    pub(crate) async fn stop(&mut self) -> Result<Margin> {
        timeout(wait::timeout(), &mut self.stop).await?
    }
}
