//! Replaces the member in a data directory with a new one that the cluster has admitted.

use std::pin::Pin;

use crate::datadir::{self, Joined};
use crate::disk::OsDisk;
use crate::pki::Credentials;
use crate::proto::address::check_address;
use crate::proto::client::Manage;
use crate::raft::Contact;
use crate::server::settings::setup::{generate_data_id, open_options, own_member};
use crate::server::{Error, Settings};
use crate::{node, wal};

/// Sends a membership change to the given endpoints, retrying until it succeeds or fails
/// permanently.
pub type JoinFn<'a> = dyn Fn(Manage, Vec<String>) -> JoinFuture + 'a;
/// The pending result of a join request.
pub type JoinFuture = Pin<Box<dyn Future<Output = Result<JoinResponse, String>>>>;

/// The response to a successful join request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinResponse {
    pub id: u64,
    /// The current members.
    pub members: Vec<Contact>,
}

impl JoinResponse {
    /// The record that makes the data directory with this ID belong to the new member.
    pub(crate) fn record(self, data: u64) -> Joined {
        Joined { data, id: Some(self.id), replaces: true, members: self.members }
    }
}

/// The pending result of a request to replace this member.
pub(crate) type Replacement = Pin<Box<dyn Future<Output = Result<Joined, String>>>>;

/// Requests that a new member replace this one.
///
/// # Errors
/// If the settings lack the node's addresses, or on a disk error.
pub(crate) fn request_replacement(
    settings: &Settings,
    others: impl Iterator<Item = String>,
    join: &JoinFn<'_>,
) -> Result<Replacement, Error> {
    let joined = Joined::read(&OsDisk, &settings.data)?.unwrap_or_default();
    let endpoints = known_endpoints(settings, joined, others);
    // The data directory ID is new on each start. At worst, an unused member is replaced again.
    let data = generate_data_id().0;
    let pending = join(join_request(settings, data, true)?, endpoints);
    Ok(Box::pin(async move { Ok(pending.await?.record(data)) }))
}

/// The client addresses of all other known nodes, plus those in `more`.
pub(crate) fn known_endpoints(
    settings: &Settings,
    joined: Joined,
    more: impl Iterator<Item = String>,
) -> Vec<String> {
    let members = settings.members.iter().filter(|member| member.name != settings.name);
    let mut endpoints: Vec<String> = members.map(|member| member.client_address.clone()).collect();
    endpoints.extend(more);
    // The configuration of a node that joined may list only that node.
    let known = joined.members.into_iter().filter(|known| known.name != settings.name);
    endpoints.extend(known.map(|known| known.client_address));
    endpoints.retain(|endpoint| check_address(endpoint).is_ok());
    endpoints.sort();
    endpoints.dedup();
    endpoints
}

/// Completes a pending member replacement: moves the old data aside and creates the new member's
/// WAL. After a crash or an error, the next start repeats this step.
///
/// # Errors
/// On a disk error.
pub(crate) fn finish_replacing(
    settings: &Settings,
    credentials: &Credentials,
) -> Result<(), Error> {
    let Some(joined) = Joined::read(&OsDisk, &settings.data)?.filter(|joined| joined.replaces)
    else {
        return Ok(());
    };
    let options = open_options(settings, credentials)?;
    // The WAL of an interrupted attempt is reused, or it would displace the old data from `lost-N`.
    let owner = wal::identity(&OsDisk, &datadir::wal_dir(&settings.data));
    if !owner.is_ok_and(|owner| owner == options.identity)
        && let Some(to) = datadir::set_aside(&OsDisk, &settings.data).map_err(node::Error::from)?
    {
        let (name, to) = (&settings.name, to.display());
        tracing::warn!("the cluster cannot use the existing data of {name}: moved it to {to}");
    }
    match node::init_learner(&options) {
        Ok(()) | Err(node::Error::NotEmpty(_)) => {}
        Err(error) => return Err(error.into()),
    }
    Joined { replaces: false, ..joined }.write(&OsDisk, &settings.data)?;
    Ok(())
}

/// The request that makes this node a member with the data directory `data`. It is idempotent.
pub(crate) fn join_request(settings: &Settings, data: u64, rejoins: bool) -> Result<Manage, Error> {
    let own = own_member(settings)?;
    Ok(Manage::Add {
        name: own.name.clone(),
        peer_address: own.peer_address.clone(),
        client_address: own.client_address.clone(),
        data,
        stays: false,
        rejoins,
    })
}
