//! A client whose certificate is revoked again and again. It keeps writing through every node that
//! has not applied the revocation, and also with the certificate that replaces the revoked one.
//!
//! Certificate `n` is issued at time `n`. Each certificate has its own principal, so that the log
//! shows which one wrote an entry.

use std::sync::Arc;

use quicraft::node::{ClientIdentity, Origin, RequestBody};
use quicraft::proto;
use quicraft::proto::command::{Command, Op, Principal};
use quicraft::proto::users::{CertificateOwner, Login, MetadataOp, Revocation};

use crate::coverage::Coverage;
use crate::hostile::HOSTILE;
use crate::model::Model;
use crate::oracle::Violation;
use crate::world::World;

/// The revocations in the committed log.
#[derive(Default)]
pub(crate) struct RevocationLog {
    /// The first certificate that is not revoked.
    valid_from: u64,
    /// The index of the entry that revoked the earlier ones.
    index: u64,
}

impl RevocationLog {
    /// Checks that a committed command was not written with a revoked certificate. `model` has
    /// already applied the command.
    pub(crate) fn committed(
        &mut self,
        index: u64,
        owner: Principal,
        command: &Command<'_>,
        model: &Model,
        coverage: &mut Coverage,
    ) -> Result<(), Violation> {
        if let Some(certificate) = owner.0.checked_sub(FIRST_CERTIFICATE) {
            if certificate < self.valid_from {
                return Err(format!(
                    "entry {index} was written with certificate {certificate}, which was revoked \
                     at or before entry {}",
                    self.index
                ));
            }
            if certificate > 0 {
                coverage.count("revocation: write with a new certificate");
            }
        }
        if let Command::WriteOnce { id, op: Op::Users(op), .. } = command
            && let MetadataOp::RevokeCertificates { revocation, .. } = op
            && model.written(*id, 0).is_some()
            && revocation.before_ms > self.valid_from
        {
            coverage.count("revocation: committed");
            *self = RevocationLog { valid_from: revocation.before_ms, index };
        }
        Ok(())
    }
}

impl World {
    /// Randomly revokes the client's certificate or sends one of its writes.
    pub(crate) fn maybe_exercise_revocation(&mut self) {
        if self.is_healed || !self.options.revokes_certificates || !self.rng.permille(200) {
            return;
        }
        let newest = self.oracle.revocations.valid_from;
        if let Some(leader) = self.leader().filter(|_| self.rng.permille(200)) {
            let revocation = Revocation { before_ms: newest + 1, until_ms: u64::MAX };
            let op = Op::Users(MetadataOp::RevokeCertificates { owner: owner(), revocation });
            return self.write_through(leader, ClientIdentity::unrestricted(ADMINISTRATOR), op);
        }
        let at = self.rng.below(self.hosts.len() as u64) as usize;
        let Some(process) = &self.hosts[at].process else { return };
        // Use the oldest certificate with which the node would still accept a connection.
        let revocation = process.node.metadata().enrollment.revocations.get(&owner());
        let certificate = revocation.map_or(0, |revocation| revocation.before_ms);
        if certificate < newest {
            self.coverage.count("revocation: revoked client at a lagging node");
        }
        let client = ClientIdentity {
            principal: Principal(FIRST_CERTIFICATE + certificate),
            uri: "".into(),
            role: None,
            owner: owner(),
            issued_ms: Some(certificate),
            login: Login::Exempt,
            origin: Origin::Direct,
        };
        self.write_through(at, Arc::new(client), Op::Put { key: b"stolen", value: b"x" });
    }

    /// Sends a write to a node, and ignores the response.
    pub(crate) fn write_through(&mut self, at: usize, client: Arc<ClientIdentity>, op: Op<'_>) {
        let id = self.rng.next_u64() | 1 << 63;
        let mut command = Vec::new();
        let since_index = self.oracle.committed();
        proto::encode(&Command::WriteOnce { id, since_index, op }, &mut command);
        let Some(process) = &mut self.hosts[at].process else { return };
        self.next_request += 1;
        let body = RequestBody::WriteAnywhere { client, command: command.into() };
        process.submit(HOSTILE, self.next_request, body);
        let wait = self.rng.spread(self.options.net.delay_us);
        self.wake(at, wait);
    }
}

fn owner() -> CertificateOwner {
    CertificateOwner { is_node: false, name: "revoked".to_owned() }
}

/// The principal of certificate 0. All other clients have lower ones.
pub(crate) const FIRST_CERTIFICATE: u64 = 1 << 32;
pub(crate) const ADMINISTRATOR: Principal = Principal(FIRST_CERTIFICATE - 1);
