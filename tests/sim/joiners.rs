//! Machines that enroll with a join token. They may race for the same token or name, or crash
//! midway and retry.
//!
//! The steps after enrollment, becoming a member and binding a data directory, are simulated in
//! `members` and `bindings`.

use std::collections::BTreeMap;

use harness::rng::Rng;
use quicraft::proto::command::{Op, Outcome};
use quicraft::proto::limits::JOIN_TOKEN_TTL_MS;
use quicraft::proto::users::{JoinTokenRecord, Joiner, MetadataOp};

use crate::coverage::Coverage;
use crate::history::{Invocation, OpResult};
use crate::oracle::Violation;
use crate::workloads::{Completion, Context, NextOp};

/// A workload that issues and redeems join tokens.
#[derive(Default)]
pub(crate) struct JoinWorkload {
    /// The machine's key, which survives its restarts.
    key: [u8; 32],
    /// The successful enrollments: each join token, and the identity that redeemed it.
    admitted: Vec<([u8; 32], Joiner)>,
}

impl JoinWorkload {
    pub(crate) fn choose(&mut self, context: &Context<'_>, rng: &mut Rng) -> NextOp {
        let now_ms = context.now_us / 1000;
        let mut digest = [0; 32];
        // All machines use the same token within one time window.
        digest[..8].copy_from_slice(&(context.now_us / TOKEN_US).to_le_bytes());
        if self.key == [0; 32] || rng.permille(100) {
            // Switch to a new key, as if a different machine were enrolling.
            self.key = [rng.below(255) as u8 + 1; 32];
        }
        let op = match rng.below(4) {
            0 => {
                let until_ms = now_ms + JOIN_TOKEN_TTL_MS;
                MetadataOp::CreateJoinToken {
                    digest,
                    join_token: Box::new(JoinTokenRecord { until_ms, ..Default::default() }),
                }
            }
            _ => {
                let name = format!("n{}", 1 + rng.below(NAMES));
                MetadataOp::Admit {
                    digest,
                    joiner: Box::new(Joiner { key: self.key, name }),
                    now_ms,
                }
            }
        };
        NextOp::write(&Op::Users(op))
    }

    pub(crate) fn on_reply(&mut self, completion: &Completion<'_>, coverage: &mut Coverage) {
        let (Invocation::Write { op, .. }, OpResult::Done { outcome, .. }) =
            (completion.what, completion.observed)
        else {
            return;
        };
        if let Op::Users(MetadataOp::Admit { digest, joiner, .. }) = op.op() {
            match outcome {
                Outcome::Done => {
                    coverage.count("joiner: admitted");
                    self.admitted.push((digest, *joiner));
                }
                _ => coverage.count("joiner: rejected"),
            }
        }
    }
}

/// Checks that each join token admitted only one machine, and that no name was assigned twice.
pub(crate) fn check<'m>(machines: impl Iterator<Item = &'m JoinWorkload>) -> Result<(), Violation> {
    let mut by_token = BTreeMap::new();
    let mut by_name = BTreeMap::new();
    for (token, joiner) in machines.flat_map(|machine| &machine.admitted) {
        if *by_token.entry(token).or_insert(joiner) != joiner {
            return Err(format!("token {token:?} was redeemed twice, once by {joiner:?}"));
        }
        if *by_name.entry(&joiner.name).or_insert(token) != token {
            return Err(format!("two joiners have the same name: {joiner:?}"));
        }
    }
    Ok(())
}

/// The time window during which all machines use the same join token.
const TOKEN_US: u64 = 300_000;
/// The number of names that joining machines choose from.
const NAMES: u64 = 20;
