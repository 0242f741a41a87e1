//! Encodes and decodes the sections that hold the replicated state other than the keys.

use std::sync::Arc;

use serde::de::DeserializeOwned;

use super::header::Header;
use super::sections::{Sections, Tag, encode};
use crate::proto::command::Level;
use crate::proto::{self, level};
use crate::store::keys::keyspace::Keyspace;
use crate::store::state::authors::{self, FrozenStamps, LastStamp};
use crate::store::state::enrollment::Enrollment;
use crate::store::state::history::History;
use crate::store::state::leases::Leases;
use crate::store::state::once::DedupTable;
use crate::store::state::session::Sessions;
use crate::store::{AuditLog, ClusterMetadata, Dictionaries, DictionarySet, Options, Store};

/// A copy of the replicated state other than the keys, which any thread can encode.
pub(crate) struct FrozenState {
    pub(crate) level: Level,
    sessions: Sessions,
    once: DedupTable,
    leases: Leases,
    metadata: Arc<ClusterMetadata>,
    history: History,
    stamps: FrozenStamps,
    dictionaries: Dictionaries,
}

impl FrozenState {
    pub(crate) fn of(store: &Store) -> FrozenState {
        FrozenState {
            level: store.level,
            sessions: store.sessions.clone(),
            once: store.once.clone(),
            leases: store.leases.clone(),
            metadata: Arc::clone(&store.metadata),
            history: store.history.clone(),
            stamps: store.freeze_stamps(),
            dictionaries: store.space.dictionaries().clone(),
        }
    }

    /// Drops the dictionaries that neither the stored values nor any later write can use.
    pub(crate) fn retain_dictionaries(&mut self, used: DictionarySet) {
        if self.level >= level::DICTIONARY_REMOVAL {
            self.dictionaries = self.dictionaries.without_unused(used);
        }
    }

    /// Encodes all sections. Consumes the state, so that a history compaction can free the stamps
    /// while the snapshot is written.
    pub(crate) fn encode(self) -> Sections {
        let mut all = self.encode_tables();
        all.add_encoded(Tag::LAST_RESTORE, self.metadata.last_restore.as_ref().map(encode));
        all.add_encoded(Tag::STAMPS, self.stamps.encode());
        all.add_encoded(Tag::DICTIONARIES, self.dictionaries.encode());
        all
    }

    /// Encodes the sections that [`Store::digest`] covers. The feature level comes first, so that
    /// an older release can report it even if a later section is unknown.
    pub(crate) fn encode_tables(&self) -> Sections {
        let FrozenState { level, leases, metadata, .. } = self;
        let enrollment = &metadata.enrollment;
        let mut all = Sections::default();
        all.add_if(*level > Level::FIRST, Tag::LEVEL, level);
        all.add_encoded(Tag::SESSIONS, Some(self.sessions.encode()));
        all.add_encoded(Tag::ONCE, Some(self.once.encode()));
        all.add_encoded(Tag::LEASES, (leases.len() > 0).then(|| leases.encode()));
        all.add_encoded(Tag::IMPLICIT_LEASES, leases.encode_implicit());
        all.add_encoded(Tag::LEASE_OWNERS, leases.encode_owners());
        all.add_encoded(Tag::EXPIRIES, leases.encode_expiries());
        all.add_if(**metadata != ClusterMetadata::default(), Tag::USERS, metadata);
        all.add_encoded(Tag::MIGRATION, metadata.migration.as_ref().map(encode));
        all.add_if(metadata.confinements.bytes() > 0, Tag::CONFINEMENTS, &metadata.confinements);
        all.add_if(*enrollment != Enrollment::default(), Tag::ENROLLMENT, enrollment);
        all.add_if(!metadata.certificates.is_empty(), Tag::CERTIFICATES, &metadata.certificates);
        all.add_if(!enrollment.creators.is_empty(), Tag::TOKEN_CREATORS, &enrollment.creators);
        all.add_if(!enrollment.grants.is_empty(), Tag::TOKEN_GRANTS, &enrollment.grants);
        all.add_if(!metadata.read_only.is_empty(), Tag::READ_ONLY, &metadata.read_only);
        all.add_encoded(Tag::AUTHORITIES, metadata.encode_authorities());
        all.add_if(metadata.had_auth, Tag::HAD_AUTH, &true);
        let signer_keys = &metadata.signer_keys;
        all.add_if(*signer_keys != Arc::default(), Tag::SIGNER_KEYS, signer_keys);
        all.add_encoded(Tag::BACKUP_SCHEDULE, metadata.backup.as_ref().map(encode));
        all.add_encoded(Tag::ETCD_IDS, metadata.etcd_ids.as_ref().map(encode));
        all.add_if(*metadata.audit != AuditLog::default(), Tag::AUDIT, &metadata.audit);
        all.add(Tag::HISTORY, &self.history);
        all
    }
}

impl Sections {
    /// Builds a store with the given keys. Returns `None` if a section is missing or invalid.
    pub(crate) fn build_store(
        &self,
        header: &Header,
        mut space: Keyspace,
        options: Options,
    ) -> Option<Store> {
        let index = header.meta.index.0;
        let sessions = Sessions::decode(self.get(Tag::SESSIONS)?, index)?;
        let once = DedupTable::decode(self.get(Tag::ONCE)?, index)?;

        let mut leases = match self.get(Tag::LEASES) {
            Some(leases) => Leases::decode(leases, self.get(Tag::IMPLICIT_LEASES))?,
            None => Leases::default(),
        };
        if let Some(owners) = self.get(Tag::LEASE_OWNERS) {
            leases.decode_owners(owners)?;
        }
        if let Some(expiries) = self.get(Tag::EXPIRIES) {
            leases.decode_expiries(expiries)?;
        }

        let metadata = self.decode_metadata()?;
        let level = match self.get(Tag::LEVEL) {
            Some(section) => super::decode_level(section)?,
            None => Level::FIRST,
        };
        let history = self.get(Tag::HISTORY)?;
        let history = History::decode(history, header.revision, header.oldest)?;

        let last_stamp = match self.get(Tag::STAMPS) {
            Some(section) => authors::restore(section, header.revision, &mut space.stamps)?,
            None => LastStamp::default(),
        };
        if let Some(section) = self.get(Tag::DICTIONARIES) {
            space.update_dictionaries(&Dictionaries::decode(section)?);
        }
        space.use_extents(level >= level::EXTENTS);
        space.publish(header.revision);

        Some(Store {
            space,
            sessions,
            once,
            leases,
            metadata: Arc::new(metadata),
            history,
            last_stamp,
            level,
            applied: header.meta.index,
            revision: header.revision,
            state_hash: header.state_hash,
            options,
            compactions: 0,
            retired: Vec::new(),
            retired_bytes: 0,
            retired_file_bytes: 0,
            operations: Default::default(),
            unfinished: None,
        })
    }

    fn decode_metadata(&self) -> Option<ClusterMetadata> {
        let mut metadata: ClusterMetadata = self.optional(Tag::USERS)?.unwrap_or_default();
        metadata.migration = self.optional(Tag::MIGRATION)?;
        metadata.confinements = self.optional(Tag::CONFINEMENTS)?.unwrap_or_default();
        metadata.enrollment = self.optional(Tag::ENROLLMENT)?.unwrap_or_default();
        metadata.certificates = self.optional(Tag::CERTIFICATES)?.unwrap_or_default();
        metadata.enrollment.creators = self.optional(Tag::TOKEN_CREATORS)?.unwrap_or_default();
        metadata.enrollment.grants = self.optional(Tag::TOKEN_GRANTS)?.unwrap_or_default();
        metadata.read_only = self.optional(Tag::READ_ONLY)?.unwrap_or_default();
        if let Some(authorities) = self.get(Tag::AUTHORITIES) {
            metadata.decode_authorities(authorities)?;
        }
        metadata.had_auth = self.optional(Tag::HAD_AUTH)?.unwrap_or_default();
        metadata.signer_keys = self.optional(Tag::SIGNER_KEYS)?.unwrap_or_default();
        metadata.backup = self.optional(Tag::BACKUP_SCHEDULE)?;
        metadata.etcd_ids = self.optional(Tag::ETCD_IDS)?;
        metadata.audit = self.optional(Tag::AUDIT)?.unwrap_or_default();
        metadata.last_restore = self.optional(Tag::LAST_RESTORE)?;
        Some(metadata)
    }

    /// Decodes a section that may be omitted. The outer `None` means that it is invalid.
    fn optional<T: DeserializeOwned>(&self, tag: Tag) -> Option<Option<T>> {
        self.get(tag).map(|bytes| proto::decode(bytes, "section")).transpose().ok()
    }
}
