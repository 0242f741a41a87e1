//! Machines that enroll with a join token. They may race for the same token or name, or crash
//! midway and retry.
//!
//! The steps after enrollment, becoming a member and binding a data directory, are simulated in
//! `members` and `bindings`.

use std::collections::BTreeMap;

use quicraft::proto::command::{Op, Outcome};
use quicraft::proto::limits::INVITATION_MS;
use quicraft::proto::users::{Invitation, Joiner, UsersOp};

use crate::coverage::Coverage;
use crate::history::{Told, What};
use crate::minds::{Heard, Scene, Wish};
use crate::rng::Rng;
use crate::truth::Broken;

/// A workload that issues and redeems join tokens.
#[derive(Default)]
pub(crate) struct Machine {
    /// The machine's key, which survives its restarts.
    key: [u8; 32],
    /// The successful enrollments: each join token, and the identity that redeemed it.
    let_in: Vec<([u8; 32], Joiner)>,
}

impl Machine {
    pub(crate) fn choose(&mut self, scene: &Scene<'_>, rng: &mut Rng) -> Wish {
        let now_ms = scene.now_us / 1000;
        let mut digest = [0; 32];
        // All machines use the same token within one time window.
        digest[..8].copy_from_slice(&(scene.now_us / TOKEN_US).to_le_bytes());
        if self.key == [0; 32] || rng.permille(100) {
            // Switch to a new key, as if a different machine were enrolling.
            self.key = [rng.below(255) as u8 + 1; 32];
        }
        let op = match rng.below(4) {
            0 => {
                let until_ms = now_ms + INVITATION_MS;
                UsersOp::Invite {
                    digest,
                    invitation: Box::new(Invitation { until_ms, ..Default::default() }),
                }
            }
            _ => {
                let name = format!("n{}", 1 + rng.below(NAMES));
                UsersOp::Admit { digest, joiner: Box::new(Joiner { key: self.key, name }), now_ms }
            }
        };
        Wish::write(&Op::Users(op))
    }

    pub(crate) fn hear(&mut self, heard: &Heard<'_>, coverage: &mut Coverage) {
        let (What::Write { op, .. }, Told::Done { outcome, .. }) = (heard.what, heard.told) else {
            return;
        };
        if let Op::Users(UsersOp::Admit { digest, joiner: newcomer, .. }) = op.op() {
            match outcome {
                Outcome::Done => {
                    coverage.count("joiner: admitted");
                    self.let_in.push((digest, *newcomer));
                }
                _ => coverage.count("joiner: rejected"),
            }
        }
    }
}

/// Checks that each join token admitted only one machine, and that no name was assigned twice.
pub(crate) fn check<'m>(machines: impl Iterator<Item = &'m Machine>) -> Result<(), Broken> {
    let (mut by_token, mut by_name) = (BTreeMap::new(), BTreeMap::new());
    for (token, newcomer) in machines.flat_map(|machine| &machine.let_in) {
        if *by_token.entry(token).or_insert(newcomer) != newcomer {
            return Err(format!("token {token:?} was redeemed twice, once by {newcomer:?}"));
        }
        if *by_name.entry(&newcomer.name).or_insert(token) != token {
            return Err(format!("two joiners have the same name: {newcomer:?}"));
        }
    }
    Ok(())
}

/// The time window during which all machines use the same join token.
const TOKEN_US: u64 = 300_000;
/// The number of names that joining machines choose from.
const NAMES: u64 = 20;
