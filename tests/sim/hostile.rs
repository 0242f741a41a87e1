//! Simulated malicious clients with their own certificates. They guess other clients' session IDs,
//! use up their sequence numbers, advance their deduplication floors, close their sessions, and
//! open sessions in bulk. The model knows each session's owner, so none of this may succeed.

use quicraft::node::RequestBody;
use quicraft::proto::command::{Command, Op, SessionId};

use crate::clients::encoded;
use crate::world::World;

impl World {
    /// Randomly sends hostile requests against the session of `victim` while it sends a request.
    pub(crate) fn maybe_send_hostile(&mut self, victim: usize) {
        if self.is_healed || !self.rng.permille(self.options.hostile) {
            return;
        }
        let anywhere = self.rng.below(self.hosts.len() as u64) as usize;
        let target = self.leader().filter(|_| self.rng.permille(700)).unwrap_or(anywhere);
        let bodies = self.hostile_requests(victim);
        let Some(process) = &mut self.hosts[target].process else { return };
        for body in bodies {
            self.next_request += 1;
            process.submit(HOSTILE, self.next_request, body);
        }
        let wait = self.rng.spread(self.options.net.delay_us);
        self.wake(target, wait);
    }

    fn hostile_requests(&mut self, victim: usize) -> Vec<RequestBody> {
        // Use a principal that no regular client has.
        let number = self.clients.len() + self.rng.below(2) as usize;
        let (known, next_seq) = self.clients[victim].session();
        let guessed = 1 + self.rng.below(self.oracle.committed() + 10);
        let session = SessionId(known.filter(|_| self.rng.permille(700)).unwrap_or(guessed));
        let count = self.rng.between(1, 8);
        match self.rng.below(10) {
            0 => vec![encoded(number, &Command::CloseSession(session))],
            1 => {
                self.coverage.count("hostile: opens sessions");
                (0..count * 8).map(|_| encoded(number, &Command::OpenSession)).collect()
            }
            _ => {
                // Use a separate key, because a guessed session may be the hostile client's own.
                let op = Op::Append { key: b"stolen", value: b"x" };
                let first = next_seq.saturating_sub(self.rng.below(3));
                let seqs = first..first + count;
                let floor = *self.rng.pick(&[0, first, first + count, u64::MAX]);
                let write =
                    |seq| Command::Write { session, seq, acked_below: floor, op: op.clone() };
                seqs.map(|seq| encoded(number, &write(seq))).collect()
            }
        }
    }
}

/// The stream ID for responses to hostile clients.
pub(crate) const HOSTILE: u64 = u64::MAX - 16;
