//! Checks the author and time of every revision against the model.
//!
//! The expected stamp is never read from a log entry. The author follows from the client whose
//! attempt took effect in the model, and the time from the wall clock of the node that proposed it.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use quicraft::disk::MemDisk;
use quicraft::node::{self, ClientIdentity, Node, OpenOptions};
use quicraft::proto::author::Author;
use quicraft::proto::command::{Principal, Revision};
use quicraft::proto::lease::LeaseId;
use quicraft::proto::users::{CertificateOwner, Login};
use quicraft::raft::{Index, RoleKind, Term};
use quicraft::store::snapshot::Dir;
use quicraft::store::{Reader, Rebase, Store};

use crate::compression::backup;
use crate::coverage::Coverage;
use crate::oracle::{Oracle, Violation};
use crate::revocation::FIRST_CERTIFICATE;
use crate::world::World;

/// What created a revision in the model.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Cause {
    Client(Principal),
    Expiry(LeaseId),
}

/// The identity of a simulated client. Two clients share each name, and one of them has a user.
pub(crate) fn identity(principal: Principal) -> Arc<ClientIdentity> {
    let (name, user) = names(principal);
    let login = user.map(|name| Login::User { name, token: None, auth_revision: 0 });
    Arc::new(ClientIdentity {
        owner: CertificateOwner { is_node: false, name },
        login: login.unwrap_or_default(),
        ..(*ClientIdentity::unrestricted(principal)).clone()
    })
}

fn names(Principal(number): Principal) -> (String, Option<String>) {
    if number >= FIRST_CERTIFICATE {
        return ("revoked".to_owned(), None);
    }
    (format!("c{}", number / 2), (number % 2 == 1).then(|| format!("u{}", number % 3)))
}

/// The leader's wall clock at each proposal, by log index and term.
#[derive(Default)]
pub(crate) struct ProposalTimes(BTreeMap<(u64, Term), u64>);

impl ProposalTimes {
    /// Records the entries that a leader has appended after `last_index`, in a turn at `wall_ms`.
    pub(crate) fn record(&mut self, node: &Node, last_index: Index, wall_ms: u64) {
        if node.role() == RoleKind::Leader {
            let appended = last_index.0 + 1..=node.core().last_index().0;
            self.0.extend(appended.map(|index| ((index, node.term()), wall_ms)));
        }
    }
}

impl Oracle {
    /// Checks the stamps of the revisions in `revisions` that the reader retains.
    pub(crate) fn check_stamps(
        &self,
        reader: &Reader,
        revisions: RangeInclusive<u64>,
        coverage: &mut Coverage,
    ) -> Result<(), Violation> {
        let first = *revisions.start().max(&reader.oldest().0).max(&2);
        let revisions = first..=reader.revision().0.min(*revisions.end());
        let stamps = reader.stamps(revisions.clone().map(Revision));
        let mut stamps: BTreeMap<_, _> = stamps.into_iter().collect();
        for revision in revisions {
            let (index, cause) = self.model.causes[revision as usize - 2];
            let author = match cause {
                Cause::Client(principal) => {
                    let (name, user) = names(principal);
                    Author::Client { name, user }
                }
                Cause::Expiry(id) => Author::LeaseExpiry(id),
            };
            let (found_ms, found) =
                stamps.remove(&revision).map(|it| (it.time_ms, it.author)).unzip();
            if found.as_ref() != Some(&author) {
                return Err(format!("revision {revision} is by {found:?}, not by {author:?}"));
            }
            coverage.count(match author {
                Author::LeaseExpiry(_) => "author: lease expiry checked",
                _ => "author: client checked",
            });
            // A node that loses leadership in the turn of its proposal is not recorded.
            let time_ms = self.proposal_times.0.get(&(index, self.term_at(index)));
            if let Some((found_ms, &time_ms)) = found_ms.zip(time_ms) {
                if found_ms.unwrap_or(0) != time_ms {
                    return Err(format!("revision {revision} is from {found_ms:?}, not {time_ms}"));
                }
                coverage.count("author: time checked");
            }
        }
        Ok(())
    }
}

impl World {
    /// Checks all stamps on a node, and in a cluster that is restored from its newest snapshot.
    pub(crate) fn check_all_stamps(&mut self, at: usize) -> Result<(), Violation> {
        let host = &self.hosts[at];
        let Some(process) = &host.process else { return Ok(()) };
        let checked = self.oracle.check_stamps(&process.node.reader(), ALL, &mut self.coverage);
        checked.map_err(|problem| format!("n{}: {problem}", at + 1))?;
        let OpenOptions { disk, dir, store, .. } = self.options_on(at, &host.image());
        let from = node::snapshots_dir(&disk, &dir);
        let Some((index, _)) = from.list().unwrap_or_default().into_iter().max() else {
            return Ok(());
        };
        let to = Dir::new(Arc::new(MemDisk::new()), "/restored".into());
        to.create().unwrap();
        // The revision does not advance, so the history is retained.
        let rebase = Rebase::to(Revision::default());
        let restored = match backup(&from, index)
            .and_then(|(from, path)| to.restore_from(&from, &path, Some(&rebase), |meta| meta))
        {
            Ok(restored) => restored,
            // The disk may have rotted since the node has read it.
            Err(error) if error.is_lost() => return Ok(()),
            Err(error) => return Err(format!("n{}: cannot restore: {error}", at + 1)),
        };
        let (store, _) = Store::load(&to, &restored.path, store).map_err(|it| it.to_string())?;
        self.check_restored_values(at, &store)?;
        self.coverage.count("author: restored snapshot checked");
        if store.shards() > 1 {
            self.coverage.count("snapshot: several shards");
        }
        let checked = self.oracle.check_stamps(&store.reader(), ALL, &mut self.coverage);
        checked.map_err(|problem| format!("restored from n{}: {problem}", at + 1))
    }
}

const ALL: RangeInclusive<u64> = 0..=u64::MAX;
