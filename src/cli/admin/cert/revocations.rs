//! Reads the cluster's revocations for the commands that issue certificates with the CA key.
//!
//! A revocation has the time of another machine's clock, which may have been ahead of this one. A
//! new key must therefore be dated after the revocation, or it would be revoked from the start.

use std::path::Path;
use std::time::Duration;

use crate::cli::console::runtime;
use crate::client::directory::client_file;
use crate::client::{Builder, Client};
use crate::pki::IssueParams;
use crate::proto::certificates::{Authorities, AuthorityStep, CertificateRequest};
use crate::proto::users::{CertificateOwner, Revocation, Revocations, revocation_of};

/// The revocations and the members of a cluster.
#[derive(Default)]
pub(super) struct ClusterRevocations {
    revocations: Revocations,
    members: Vec<String>,
}

impl ClusterRevocations {
    /// Asks all members, because nodes that reject each other have no leader. Returns `None` if no
    /// member responds.
    pub(super) fn fetch(builder: Builder, limit: Duration) -> Option<ClusterRevocations> {
        let (members, responses) = runtime().ok()?.block_on(async {
            let client = Client::open(builder.timeout(limit)).await.ok()?;
            let members = client.members();
            let request = CertificateRequest::Authority(AuthorityStep::Status);
            let responses = client.query_members::<Authorities>(&members, &request, limit).await;
            client.close().await;
            Some((members, responses))
        })?;

        let states: Vec<Authorities> = responses.into_iter().flatten().collect();
        if states.is_empty() {
            return None;
        }
        let mut revocations = Revocations::new();
        for revoked in states.into_iter().flat_map(|state| state.revoked) {
            let none = Revocation { before_ms: 0, until_ms: u64::MAX };
            let known = revocations.entry(revoked.owner).or_insert(none);
            known.before_ms = known.before_ms.max(revoked.before_ms);
        }
        let members = members.into_iter().map(|member| member.name).collect();
        Some(ClusterRevocations { revocations, members })
    }

    /// Like [`ClusterRevocations::fetch`], for a command that also works where the CA is kept
    /// offline. It asks only the given `endpoints`, or else those in the directory's `client.toml`.
    pub(super) fn fetch_if_reachable(
        builder: Builder,
        dir: &Path,
        endpoints: &[String],
    ) -> ClusterRevocations {
        let builder = match endpoints {
            [] if !client_file::exists(dir) => return ClusterRevocations::default(),
            [] => builder,
            endpoints => builder.endpoints(endpoints.iter().map(|it| it.trim())),
        };
        ClusterRevocations::fetch(builder, TIMEOUT).unwrap_or_default()
    }

    pub(super) fn of(&self, owner: &CertificateOwner) -> Option<Revocation> {
        revocation_of(&self.revocations, owner)
    }

    pub(super) fn is_member(&self, owner: &CertificateOwner) -> bool {
        owner.is_node && self.members.contains(&owner.name)
    }

    /// Postdates the certificate for a new key, if the owner's revocation would cover it.
    pub(super) fn date_after(&self, owner: &CertificateOwner, terms: IssueParams) -> IssueParams {
        self.of(owner).map_or(terms, |revocation| terms.not_revoked_at(revocation.before_ms + 1))
    }
}

/// How long an unreachable cluster delays a command that does not depend on it.
const TIMEOUT: Duration = Duration::from_secs(2);
