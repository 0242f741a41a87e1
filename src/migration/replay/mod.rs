//! Applies etcd's Raft entries to the content of its database, with the results that etcd has when
//! it recovers.
//!
//! etcd evaluates alarms, permissions and leases only when it applies an entry, so its log also has
//! rejected requests. The quota rejects nothing: a write that exceeds it takes effect, and a later
//! entry raises the NOSPACE alarm.
//!
//! etcd's files record only the minor version. Where its patch releases differ, no write to a key
//! without write permission is applied, and the other checks follow the earlier releases of 3.4 and
//! 3.5, so that no acknowledged write is dropped. For 3.6, they follow the patch version if it is
//! known. Otherwise they follow 3.6.0, and the first entry that depends on the choice is reported.

mod accounts;
mod keys;
mod permissions;

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};

use prost::Message;

use super::builder::Builder;
use super::database::EtcdDatabase;
use super::error::Error;
use super::load;
use super::metadata::EmbeddedMetadata;
use super::records::ALARMS;
use super::requests::{Header, Operation, RaftRequest, Request, operations};
use super::users::Accounts;
use crate::proto::command::Revision;
use crate::proto::etcd::etcdserverpb::{AlarmMember, AlarmRequest, LeaseGrantRequest, TxnRequest};
use crate::proto::lease::LeaseId;
use crate::proto::limits::{LEASE_TTL_S_MAX, VALUE_BYTES_CEILING};
use crate::proto::standby::EtcdEntry;
use crate::raft::Index;
use crate::store::{Import, Options, Scratch, Store};
use crate::text::{counted, sanitize_fragment};

/// The settings that affect the import of an etcd member.
#[derive(Clone, Debug)]
pub struct LoadOptions {
    /// The memory at which loading fails.
    pub bytes_max: u64,
    /// The node's value cache. The long values beyond it do not count as memory.
    pub cache_bytes: u64,
    pub scratch: Scratch,
    /// The value size above which a warning is given.
    pub value_bytes_max: usize,
    pub election_timeout_ms: u64,
}

impl LoadOptions {
    /// The options of the imported store.
    pub fn store(&self) -> Options {
        let &LoadOptions { bytes_max, cache_bytes, .. } = self;
        let address_bytes =
            bytes_max.saturating_add(bytes_max / 8 + 2 * VALUE_BYTES_CEILING as u64);
        Options { cache_bytes, ..Options::new(address_bytes, RandomState::new().hash_one(0)) }
    }

    fn builder(&self, import: Import) -> Builder {
        let &LoadOptions { bytes_max, value_bytes_max, .. } = self;
        Builder { bytes_max, value_bytes_max, ..Builder::unlimited(import, &self.scratch) }
    }
}

/// The data of an etcd member.
pub struct Imported {
    pub store: Store,
    /// The size of the store, including the values in files.
    pub bytes: u64,
    /// The revision of etcd's database, without the entries that are only in the WAL.
    pub database_revision: u64,
    /// The revision after the last entry that is known to be committed.
    pub committed_revision: u64,
    pub has_corrupt_alarm: bool,
    pub has_space_alarm: bool,
    pub warnings: Vec<String>,
    /// False if a compaction may have deleted a tombstone before it was read.
    pub is_exact: bool,
    pub(super) replay: Replay<()>,
}

impl Imported {
    /// Applies the entries of a longer log, which ends at `last_index`. The feature level of the
    /// result does not depend on the size of the compacted history, which differs between members.
    ///
    /// # Errors
    /// If an entry is invalid, or the data exceeds a limit.
    pub fn extend<'a>(
        self,
        entries: impl Iterator<Item = &'a EtcdEntry>,
        last_index: u64,
        options: &LoadOptions,
    ) -> Result<Imported, Error> {
        let mut import = Import::resume(self.store, options.store());
        import.raise_level();
        let (mut replay, ()) = self.replay.with_builder(options.builder(import));
        for entry in entries {
            replay.apply(entry.index, &entry.data)?;
        }
        replay.builder.import.settle_level(Revision(replay.compacted.max(1).cast_unsigned()));
        replay.renew_leases(true, options);
        Ok(replay.finish(Index(last_index)))
    }
}

/// etcd's state machine. `B` holds the keys and leases.
pub(super) struct Replay<B = Builder> {
    builder: B,
    accounts: Accounts,
    embedded: EmbeddedMetadata,
    /// The kind and the member of each alarm.
    alarms: BTreeSet<(i32, u64)>,
    /// The compaction revision; -1 before the first compaction.
    compacted: i64,
    /// See [`Imported::is_exact`].
    is_exact: bool,
    minor_version: u64,
    pub(super) patch_version: Option<u64>,
    /// The first entry that was applied, although the unknown patch release may have rejected it.
    pub(super) ambiguous: Option<Index>,
    ttl_s_min: u64,
}

impl<B> Replay<B> {
    fn with_builder<C>(self, builder: C) -> (Replay<C>, B) {
        let Replay { accounts, embedded, alarms, compacted, is_exact, ambiguous, .. } = self;
        let Replay { minor_version, patch_version, ttl_s_min, .. } = self;
        let replay = Replay {
            builder,
            accounts,
            embedded,
            alarms,
            compacted,
            is_exact,
            minor_version,
            patch_version,
            ambiguous,
            ttl_s_min,
        };
        (replay, self.builder)
    }
}

impl Replay {
    /// Reads the database, except for the revisions in `copy`.
    pub(super) fn new(
        file: &EtcdDatabase,
        copy: Option<Store>,
        minor_version: u64,
        options: &LoadOptions,
    ) -> Result<Replay, Error> {
        let database = file.bolt()?;
        let copied = copy.as_ref().map(Store::revision);
        let mut builder = options.builder(match copy {
            Some(copy) => Import::resume(copy, options.store()),
            None => Import::new(options.store())?,
        });
        let embedded = EmbeddedMetadata::read(&database, &mut builder.import)?;
        builder.import.replace_leases(|import| load::leases(&database, import))?;
        let harmless_compaction = load::keys(&database, copied, &mut builder)?;
        let oldest = load::compacted(&database)?;
        let revision = builder.import.revision().max(oldest.unwrap_or_default());
        builder.import.skip_to(revision).expect("both revisions are valid");
        let mut alarms = BTreeSet::new();
        database.rows(ALARMS.as_bytes(), |row| {
            let alarm =
                AlarmMember::decode(row.key).map_err(|_| Error::corrupt(row, "invalid alarm"))?;
            alarms.insert((alarm.alarm, alarm.member_id));
            Ok::<_, Error>(())
        })?;
        Ok(Replay {
            builder,
            accounts: Accounts::read(&database)?,
            embedded,
            alarms,
            compacted: oldest.map_or(-1, |oldest| oldest.0.cast_signed()),
            is_exact: oldest <= harmless_compaction,
            minor_version,
            patch_version: None,
            ambiguous: None,
            ttl_s_min: (options.election_timeout_ms * 3 / 2).div_ceil(1000),
        })
    }

    pub(super) fn apply(&mut self, index: u64, data: &[u8]) -> Result<(), Error> {
        let RaftRequest { request, header, auth } =
            RaftRequest::decode(data).map_err(|_| Error::InvalidEntry { index: Index(index) })?;
        if let Some(request) = auth.filter(|_| self.is_admin(&header)) {
            self.accounts.apply(request, self.minor_version, index);
        }
        let operation = match request {
            Some(Request::Alarm(AlarmRequest { action, member_id, alarm })) => {
                if action == ACTIVATE {
                    self.alarms.insert((alarm, member_id));
                } else if action == DEACTIVATE {
                    self.alarms.remove(&(alarm, member_id));
                }
                return Ok(());
            }
            None => return Ok(()),
            Some(_) if self.has_alarm(CORRUPT) => return Ok(()),
            Some(Request::Compact(revision)) => {
                if revision <= self.revision() {
                    self.compacted = self.compacted.max(revision);
                }
                return Ok(());
            }
            Some(Request::GrantLease(grant)) => return self.grant(&grant),
            Some(Request::RevokeLease(id)) => return self.revoke(&header, LeaseId(id)),
            Some(Request::Put(put)) => Operation::RequestPut(put),
            Some(Request::Delete(delete)) => Operation::RequestDeleteRange(delete),
            Some(Request::Transaction(txn)) => Operation::RequestTxn(self.as_recovered(txn)),
        };
        let accepts = |patch| {
            let version = (self.minor_version, patch);
            !(self.has_alarm(NOSPACE) && needs_space(&operation, 0, version))
                && self.permits(&header, &operation, false, version)
        };
        if !accepts(self.patch_version.unwrap_or(0)) {
            return Ok(());
        }
        if self.patch_version.is_none() && !accepts(u64::MAX) {
            self.ambiguous.get_or_insert(Index(index));
        }
        self.execute(&operation)
    }

    /// Before etcd 3.7, a member without a waiting client drops the outermost reads unchecked.
    fn as_recovered(&self, mut txn: TxnRequest) -> TxnRequest {
        if self.minor_version < 7 {
            for steps in [&mut txn.success, &mut txn.failure] {
                steps.retain(|step| !matches!(step.request, Some(Operation::RequestRange(_))));
            }
        }
        txn
    }

    fn grant(&mut self, grant: &LeaseGrantRequest) -> Result<(), Error> {
        let (id, ttl_s) =
            (LeaseId(grant.id.cast_unsigned()), u64::try_from(grant.ttl).unwrap_or(0));
        let is_new = id.is_some() && self.builder.import.lease_keys(id).is_none();
        if !is_new || ttl_s > LEASE_TTL_S_MAX || self.has_alarm(NOSPACE) {
            return Ok(());
        }
        let granted = self.builder.import.lease(id, ttl_s.max(self.ttl_s_min), None);
        granted.map_err(|cause| Error::lease(None, id, cause))
    }

    fn revoke(&mut self, header: &Header, id: LeaseId) -> Result<(), Error> {
        if !self.permits_lease(header, id) {
            return Ok(());
        }
        let attached = self.builder.import.remove_lease(id);
        self.commit(attached.iter().map(keys::tombstone).collect())
    }

    pub(super) fn revision(&self) -> i64 {
        self.builder.import.revision().0.cast_signed()
    }

    fn has_alarm(&self, kind: i32) -> bool {
        self.alarms.iter().any(|alarm| alarm.0 == kind)
    }

    /// Gives each lease its full TTL. Checkpoints are ignored, because a keep-alive that followed
    /// one may not be in the log.
    pub(super) fn renew_leases(&mut self, has_peers: bool, options: &LoadOptions) {
        // A leader without a quorum answers keep-alives for up to two election timeouts.
        let grace_ms = 2 * options.election_timeout_ms * u64::from(has_peers);
        self.builder.import.renew_leases(grace_ms);
    }

    /// Returns the state, with an applied index of at least `index`.
    pub(super) fn finish(self, index: Index) -> Imported {
        let [has_corrupt_alarm, has_space_alarm] = [CORRUPT, NOSPACE].map(|it| self.has_alarm(it));
        let (replay, Builder { mut import, large_values, .. }) = self.with_builder(());
        let mut warnings = Vec::from_iter(replay.embedded.warning().map(str::to_owned));
        import.set_metadata(replay.embedded.clone().with_accounts(replay.accounts.clone()));
        let store = import.finish_after(Revision(replay.compacted.max(0).cast_unsigned()), index);
        warnings.extend(large_values.first().map(|key| {
            format!(
                "--max-request-bytes is too low to rewrite {}, such as {}",
                counted(large_values.len() as u64, "key"),
                sanitize_fragment(&String::from_utf8_lossy(key))
            )
        }));
        let bytes = store.counted_bytes() + store.uncached_bytes();
        let [database_revision, committed_revision] = [store.revision().0; 2];
        Imported {
            store,
            bytes,
            database_revision,
            committed_revision,
            has_corrupt_alarm,
            has_space_alarm,
            warnings,
            is_exact: replay.is_exact,
            replay,
        }
    }
}

fn needs_space(operation: &Operation, depth: usize, version: Version) -> bool {
    match operation {
        Operation::RequestPut(_) => true,
        Operation::RequestTxn(txn) if depth == 0 || version >= COUNTS_NESTED_PUTS => {
            operations(txn).any(|it| needs_space(it, depth + 1, version))
        }
        _ => false,
    }
}

/// The minor and the patch version of etcd 3.
type Version = (u64, u64);

/// The first release that authorizes the lease and `prev_kv` of a put in a transaction.
const CHECKS_TRANSACTION_PUTS: Version = (6, 11);
/// The first release that rejects a put in a nested transaction during a NOSPACE alarm.
const COUNTS_NESTED_PUTS: Version = (6, 14);
/// The kinds of alarms.
const NOSPACE: i32 = 1;
const CORRUPT: i32 = 2;
/// The actions of an alarm request.
const ACTIVATE: i32 = 1;
const DEACTIVATE: i32 = 2;
