//! Replicated cluster metadata: users, roles, auth tokens and other small tables.
//!
//! [`ClusterMetadata::apply`] changes a copy-on-write [`ClusterMetadata`], which readers share
//! without a lock. Passwords and token expiry are checked by the frontends.
//!
//! # Invariants
//!
//! - Every permission change increments [`ClusterMetadata::revision`], so a frontend can detect
//!   that an earlier authorization is stale.
//! - While authentication is enabled, the root user exists and has the root role.

mod account_size;
mod confinement;
mod withdrawals;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::account_size::AccountSize;
use self::confinement::Confinements;
pub use self::withdrawals::Withdrawal;
use super::audit::AuditLog;
use super::authorities::AuthorityHistory;
use super::certificates::CertificateTable;
use super::enrollment::Enrollment;
use super::migration::Migration;
use super::read_only::ReadOnlyClients;
use super::signer_keys::SignerKeys;
use crate::proto::backup::{Schedule, TARGET_BYTES_MAX};
use crate::proto::certificate_use::CertificateRecord;
use crate::proto::command::{Level, Outcome, Revision};
use crate::proto::etcd_ids::EtcdIds;
use crate::proto::level;
use crate::proto::limits::{
    ALARMS_MAX, PERMISSIONS_MAX, ROLES_MAX, TOKENS_MAX, URL_BYTES_MAX, URLS_MAX, USERS_MAX,
};
use crate::proto::users::{Alarm, AlarmKind, MetadataOp, Permission, ROOT, Secret, UsersRefusal};
use crate::raft::Index;

/// The users, roles and auth tokens, and other small cluster-wide tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMetadata {
    /// Whether authentication is enabled.
    pub has_auth: bool,
    /// The auth revision. It starts at 1 and is incremented by each permission change.
    pub revision: u64,
    pub users: BTreeMap<String, User>,
    /// The permissions of each role, sorted by key range.
    pub roles: BTreeMap<String, Vec<Permission>>,
    /// The alarms that clients have raised.
    pub alarms: BTreeSet<Alarm>,
    /// Each member's etcd client URL, keyed by the member ID given in [`MetadataOp::SetUrl`].
    pub urls: BTreeMap<u64, String>,
    /// The auth tokens, bucketed by the first byte of their digest. A login copies only one bucket
    /// and shares the rest with readers of the previous state.
    tokens: BTreeMap<u8, Arc<Tokens>>,
    next_token: u64,
    #[serde(skip)]
    account_size: AccountSize,
    /// The migration from etcd, if there has been one. Snapshots store it in a separate section.
    #[serde(skip)]
    pub migration: Option<Migration>,
    /// The known client certificates, which snapshots store in a separate section.
    #[serde(skip)]
    pub certificates: Arc<CertificateTable>,
    /// The read-only clients, which snapshots store in a separate section.
    #[serde(skip)]
    pub read_only: Arc<ReadOnlyClients>,
    /// The join tokens and revocations, which snapshots store in a separate section.
    #[serde(skip)]
    pub enrollment: Enrollment,
    /// The backup schedule, which snapshots store in a separate section.
    #[serde(skip)]
    pub backup: Option<Schedule>,
    /// The confined clients, which snapshots store in a separate section.
    #[serde(skip)]
    pub confinements: Arc<Confinements>,
    /// The audit log, which snapshots store in a separate section. Copies of `ClusterMetadata`
    /// share it.
    #[serde(skip)]
    pub audit: Arc<AuditLog>,
    /// The trusted and the dropped CAs, which snapshots store in a separate section.
    #[serde(skip)]
    pub authorities: Arc<AuthorityHistory>,
    /// The IDs for etcd clients, which snapshots store in a separate section.
    #[serde(skip)]
    pub etcd_ids: Option<Arc<EtcdIds>>,
    /// Where the history was last discontinued, which snapshots store in a separate section.
    #[serde(skip)]
    pub last_restore: Option<LastRestore>,
    /// Whether authentication has been initialized or disabled since feature level 14. Snapshots
    /// store it in a separate section.
    #[serde(skip)]
    pub(crate) had_auth: bool,
    /// The nodes that have the intermediate CA's key, which snapshots store in a separate section.
    #[serde(skip)]
    pub signer_keys: Arc<SignerKeys>,
}

/// The latest restore, forced recovery, salvage or takeover. A state that clients or backups have
/// seen before it may have been discarded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastRestore {
    /// The revision at which the cluster continued.
    pub revision: Revision,
    /// The log indexes that each salvage of this cluster has skipped, oldest first.
    pub salvages: Vec<Range<Index>>,
}

/// Maps an auth token's digest to its user and its creation sequence number.
type Tokens = BTreeMap<[u8; 32], (String, u64)>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The password hash; `None` for a user who authenticates with a certificate.
    pub password: Option<Secret>,
    pub roles: BTreeSet<String>,
}

impl User {
    /// Changes the password. As in etcd, a certificate-only user cannot be given one.
    fn change_password(&mut self, password: &Secret) {
        if let Some(old) = &mut self.password {
            old.clone_from(password);
        }
    }
}

impl Default for ClusterMetadata {
    fn default() -> ClusterMetadata {
        ClusterMetadata {
            has_auth: false,
            revision: 1,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            alarms: BTreeSet::new(),
            urls: BTreeMap::new(),
            tokens: BTreeMap::new(),
            next_token: 0,
            account_size: AccountSize::default(),
            migration: None,
            certificates: Arc::default(),
            read_only: Arc::default(),
            enrollment: Enrollment::default(),
            backup: None,
            confinements: Arc::default(),
            audit: Arc::default(),
            authorities: Arc::default(),
            etcd_ids: None,
            last_restore: None,
            had_auth: false,
            signer_keys: Arc::default(),
        }
    }
}

impl ClusterMetadata {
    /// Encodes what is known about CAs for its snapshot section; `None` if nothing is.
    pub(crate) fn encode_authorities(&self) -> Option<Vec<u8>> {
        let of_records = self.certificates.authorities();
        let is_known = of_records.iter().any(Option::is_some)
            || *self.authorities != AuthorityHistory::default();
        let mut bytes = Vec::new();
        crate::proto::encode(&(&self.authorities, of_records), &mut bytes);
        is_known.then_some(bytes)
    }

    /// Loads the output of [`ClusterMetadata::encode_authorities`], after the certificates.
    pub(crate) fn decode_authorities(&mut self, bytes: &[u8]) -> Option<()> {
        let of_records;
        (self.authorities, of_records) = crate::proto::decode(bytes, "authorities").ok()?;
        Arc::make_mut(&mut self.certificates).set_authorities(of_records)
    }

    /// Applies an operation by the rules of a feature level.
    pub(crate) fn apply_at(&mut self, level: Level, op: &MetadataOp) -> Outcome {
        if level >= level::ROOT_PASSWORD {
            self.record_history(op);
        }
        let is_record =
            matches!(op, MetadataOp::RecordCertificates { .. } | MetadataOp::RecordChains { .. });
        if is_record && level >= level::DEFAULT_ROLES {
            // The operation may drop records from before this feature level.
            Arc::make_mut(&mut self.read_only).update(&self.certificates, level);
            let outcome = self.apply(op);
            Arc::make_mut(&mut self.read_only).update(&self.certificates, level);
            return outcome;
        }
        if let MetadataOp::ChangePassword { name, password } = op
            && level >= level::CLIENT_PASSWORDS
            && self.awaits_password(name)
            && let Some(user) = self.users.get_mut(name)
        {
            user.password = Some(password.clone());
        }
        if let MetadataOp::RevokeCertificates { revocation, .. } = op
            && level < level::PERMANENT_REVOCATIONS
        {
            self.enrollment.drop_expired_revocations(revocation.before_ms);
        }
        let outcome =
            if level >= level::CONFINEMENT { self.apply_and_record(op) } else { self.apply(op) };
        if let (MetadataOp::RevokeCertificates { owner, .. }, Outcome::Done) = (op, outcome)
            && !owner.is_node
            && level >= level::TOKEN_GRANTS
        {
            self.end_grants(&owner.name);
        }
        outcome
    }

    /// Records what an operation would otherwise leave no trace of.
    fn record_history(&mut self, op: &MetadataOp) {
        match op {
            MetadataOp::Disable => self.had_auth |= self.has_auth,
            MetadataOp::Admit { digest, joiner, .. } => {
                let token = self.enrollment.join_tokens.get(digest);
                if token.is_some_and(|it| it.role.is_none() && it.joiner.is_none()) {
                    Arc::make_mut(&mut self.signer_keys).forget(&joiner.name);
                }
            }
            _ => {}
        }
    }

    /// Whether authentication is enabled, or has been. Once true, it stays true.
    pub fn is_auth_initialized(&self) -> bool {
        self.has_auth || self.had_auth
    }

    /// Whether a client has raised this kind of alarm for any member.
    pub fn has_alarm(&self, kind: AlarmKind) -> bool {
        self.alarms.iter().any(|alarm| alarm.kind == kind)
    }

    /// Applies an operation, and increments the auth revision if permissions changed.
    pub(crate) fn apply(&mut self, op: &MetadataOp) -> Outcome {
        match self.change(op) {
            Ok(has_changed) => {
                self.revision += u64::from(has_changed);
                Outcome::Done
            }
            Err(refusal) => Outcome::UsersRefused(refusal),
        }
    }

    /// Whether a migration is in progress, which makes the cluster read-only.
    #[inline]
    pub fn is_migrating(&self) -> bool {
        self.migration.as_ref().is_some_and(Migration::is_in_progress)
    }

    /// Replaces the users and roles with those of another cluster, and revokes all auth tokens.
    pub(super) fn replace_accounts(&mut self, other: ClusterMetadata) {
        (self.has_auth, self.users, self.roles) = (other.has_auth, other.users, other.roles);
        self.revision = other.revision.max(self.revision + 1);
        self.tokens.clear();
    }

    /// The user that the auth token with this digest was issued to.
    pub fn user_of(&self, digest: &[u8; 32]) -> Option<&str> {
        self.tokens.get(&digest[0])?.get(digest).map(|(user, _)| &**user)
    }

    /// Revokes the auth tokens of all users.
    pub(crate) fn revoke_all_tokens(&mut self) {
        self.tokens.clear();
    }

    /// The backup schedule, if it is enabled.
    pub fn backup_schedule(&self) -> Option<&Schedule> {
        self.backup.as_ref().filter(|schedule| schedule.is_enabled)
    }

    pub fn is_root(&self, user: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.contains(ROOT))
    }

    /// The permissions of all of the user's roles.
    pub fn permissions_of(&self, user: &str) -> impl Iterator<Item = &Permission> {
        let roles = self.users.get(user).into_iter().flat_map(|user| &user.roles);
        roles.filter_map(|role| self.roles.get(role)).flatten()
    }

    /// Applies an operation and returns whether any permission changed.
    fn change(&mut self, op: &MetadataOp) -> Result<bool, UsersRefusal> {
        match op {
            MetadataOp::Enable => return self.enable().map(|()| false),
            MetadataOp::InitializeRoot { password } => return self.initialize_root(password),
            MetadataOp::Disable => {
                self.tokens.clear();
                return Ok(std::mem::take(&mut self.has_auth));
            }

            MetadataOp::AddUser { name, password } => {
                let capacity = check_capacity(self.users.len(), USERS_MAX);
                let user = User { password: password.clone(), roles: BTreeSet::new() };
                add(&mut self.users, name, user, capacity, UsersRefusal::UserExists)?;
            }
            MetadataOp::DeleteUser { name } => {
                self.check_lockout(name == ROOT)?;
                self.users.remove(name).ok_or(UsersRefusal::UserUnknown)?;
                self.revoke_tokens(name);
            }
            MetadataOp::ChangePassword { name, password } => {
                self.user(name)?.change_password(password);
                self.revoke_tokens(name);
            }
            MetadataOp::GrantRole { user, role } => return self.grant_role(user, role),
            MetadataOp::RevokeRole { user, role } => {
                self.check_lockout(user == ROOT && role == ROOT)?;
                if !self.user(user)?.roles.remove(role) {
                    return Err(UsersRefusal::RoleNotGranted);
                }
            }

            MetadataOp::AddRole { name } => {
                let capacity = check_capacity(self.roles.len(), ROLES_MAX);
                add(&mut self.roles, name, Vec::new(), capacity, UsersRefusal::RoleExists)?;
            }
            MetadataOp::DeleteRole { name } => {
                self.check_lockout(name == ROOT)?;
                self.roles.remove(name).ok_or(UsersRefusal::RoleUnknown)?;
                for user in self.users.values_mut() {
                    user.roles.remove(name);
                }
            }
            MetadataOp::GrantPermission { role, permission } => self.grant(role, permission)?,
            MetadataOp::RevokePermission { role, keys } => {
                let permissions = self.role(role)?;
                let index = permissions.binary_search_by(|it| it.keys.cmp(keys));
                permissions.remove(index.map_err(|_| UsersRefusal::PermissionNotGranted)?);
            }

            MetadataOp::SetAlarm { alarm, is_on } => self.set_alarm(*alarm, *is_on)?,
            MetadataOp::RecordCertificates { records, now_ms } => {
                Arc::make_mut(&mut self.certificates).record(records, *now_ms)?;
            }
            MetadataOp::RecordChains { records, now_ms } => self.record_chains(records, *now_ms)?,
            MetadataOp::SetAuthorities(ids) => Arc::make_mut(&mut self.authorities).set(ids)?,
            MetadataOp::RecordSignerKey { node, event } => {
                Arc::make_mut(&mut self.signer_keys).record(node, event)?;
            }
            MetadataOp::Admit { digest, .. } => return self.admit(digest, op),
            MetadataOp::SetEtcdIds(ids) => _ = self.etcd_ids.get_or_insert(ids.clone().into()),
            MetadataOp::SetUrl { member, url } => self.set_url(*member, url.as_ref())?,
            MetadataOp::SetBackupSchedule(schedule) => self.set_backup(schedule)?,
            MetadataOp::Audit(records) => Arc::make_mut(&mut self.audit).append(records)?,
            MetadataOp::ChangeClient(change) => self.change_client(change)?,
            MetadataOp::AddToken { user, digest } => self.add_token(user, *digest)?,

            MetadataOp::RevokeCertificates { .. }
            | MetadataOp::CreateJoinToken { .. }
            | MetadataOp::CreateJoinTokenBy { .. }
            | MetadataOp::RevokeJoinToken { .. }
            | MetadataOp::CreateConfinedToken { .. } => self.enrollment.change(op)?,
        }

        Ok(op.changes_permissions())
    }

    /// Redeems a join token and grants its ranges, atomically. Returns whether it had ranges.
    fn admit(&mut self, digest: &[u8; 32], op: &MetadataOp) -> Result<bool, UsersRefusal> {
        let mut redeemed = self.enrollment.clone();
        redeemed.change(op)?;
        let grant = self.enrollment.grants.get(digest).cloned();
        if let Some(grant) = &grant {
            self.change_client(grant)?;
        }
        self.enrollment = redeemed;
        Ok(grant.is_some())
    }

    fn record_chains(
        &mut self,
        records: &[(CertificateRecord, Option<String>)],
        now_ms: u64,
    ) -> Result<(), UsersRefusal> {
        let complete = |(record, authority)| CertificateRecord { authority, ..record };
        let records: Vec<_> = records.iter().cloned().map(complete).collect();
        Arc::make_mut(&mut self.certificates).record(&records, now_ms)
    }

    fn grant_role(&mut self, user: &str, role: &str) -> Result<bool, UsersRefusal> {
        let is_known = role == ROOT || self.roles.contains_key(role);
        let user = self.user(user)?;
        if !is_known {
            return Err(UsersRefusal::RoleUnknown);
        }
        Ok(user.roles.insert(role.to_owned()))
    }

    fn enable(&mut self) -> Result<(), UsersRefusal> {
        let root = self.users.get(ROOT).ok_or(UsersRefusal::RootUserMissing)?;
        if !root.roles.contains(ROOT) {
            return Err(UsersRefusal::RootRoleMissing);
        }
        self.has_auth = true;
        Ok(())
    }

    /// Returns whether anything changed.
    fn initialize_root(&mut self, password: &Secret) -> Result<bool, UsersRefusal> {
        if self.is_auth_initialized() {
            return Ok(false);
        }
        if !self.users.contains_key(ROOT) {
            check_capacity(self.users.len(), USERS_MAX)?;
        }

        let root = self.users.entry(ROOT.to_owned()).or_default();
        root.password.get_or_insert_with(|| password.clone());
        root.roles.insert(ROOT.to_owned());
        // The role is built in, but etcd's tools expect to find it in the list.
        if self.roles.len() < ROLES_MAX {
            self.roles.entry(ROOT.to_owned()).or_default();
        }
        self.has_auth = true;
        self.had_auth = true;
        Ok(true)
    }

    fn grant(&mut self, role: &str, permission: &Permission) -> Result<(), UsersRefusal> {
        if permission.keys.range().is_empty() {
            return Err(UsersRefusal::Invalid);
        }
        let permissions = self.role(role)?;
        match permissions.binary_search_by(|it| it.keys.cmp(&permission.keys)) {
            Ok(index) => permissions[index] = permission.clone(),
            Err(index) => {
                check_capacity(permissions.len(), PERMISSIONS_MAX)?;
                permissions.insert(index, permission.clone());
            }
        }
        Ok(())
    }

    fn set_alarm(&mut self, alarm: Alarm, is_on: bool) -> Result<(), UsersRefusal> {
        if is_on {
            check_capacity(self.alarms.len(), ALARMS_MAX)?;
            self.alarms.insert(alarm);
        } else {
            self.alarms.remove(&alarm);
        }
        Ok(())
    }

    fn set_url(&mut self, member: u64, url: Option<&String>) -> Result<(), UsersRefusal> {
        let Some(url) = url else {
            self.urls.remove(&member);
            return Ok(());
        };
        if url.len() > URL_BYTES_MAX {
            return Err(UsersRefusal::Invalid);
        }
        if !self.urls.contains_key(&member) {
            check_capacity(self.urls.len(), URLS_MAX)?;
        }
        self.urls.insert(member, url.clone());
        Ok(())
    }

    fn set_backup(&mut self, schedule: &Schedule) -> Result<(), UsersRefusal> {
        if schedule.destination.target.len() > TARGET_BYTES_MAX {
            return Err(UsersRefusal::Invalid);
        }
        self.backup = Some(schedule.clone());
        Ok(())
    }

    /// Rejects removing the root user or root role while authentication is enabled.
    fn check_lockout(&self, is_root: bool) -> Result<(), UsersRefusal> {
        if self.has_auth && is_root { Err(UsersRefusal::Invalid) } else { Ok(()) }
    }

    /// Adds an auth token. A full bucket evicts its oldest token, whose user must log in again.
    fn add_token(&mut self, user: &str, digest: [u8; 32]) -> Result<(), UsersRefusal> {
        if !self.has_auth {
            return Err(UsersRefusal::Disabled);
        }
        self.user(user)?;
        let bucket = Arc::make_mut(self.tokens.entry(digest[0]).or_default());
        if bucket.len() >= TOKENS_MAX / 256 {
            let oldest = bucket.iter().min_by_key(|(_, (_, seq))| *seq);
            let oldest = oldest.map(|(digest, _)| *digest);
            oldest.map(|digest| bucket.remove(&digest));
        }
        bucket.insert(digest, (user.to_owned(), self.next_token));
        self.next_token += 1;
        Ok(())
    }

    fn revoke_tokens(&mut self, user: &str) {
        for bucket in self.tokens.values_mut() {
            if bucket.values().any(|(owner, _)| owner == user) {
                Arc::make_mut(bucket).retain(|_, (owner, _)| owner != user);
            }
        }
    }

    fn user(&mut self, name: &str) -> Result<&mut User, UsersRefusal> {
        self.users.get_mut(name).ok_or(UsersRefusal::UserUnknown)
    }

    fn role(&mut self, name: &str) -> Result<&mut Vec<Permission>, UsersRefusal> {
        self.roles.get_mut(name).ok_or(UsersRefusal::RoleUnknown)
    }
}

fn check_capacity(len: usize, max: usize) -> Result<(), UsersRefusal> {
    if len < max { Ok(()) } else { Err(UsersRefusal::Full) }
}

/// Adds a named user or role. Fails with `exists` if the name is taken, or with `capacity`'s error.
fn add<T>(
    all: &mut BTreeMap<String, T>,
    name: &str,
    it: T,
    capacity: Result<(), UsersRefusal>,
    exists: UsersRefusal,
) -> Result<(), UsersRefusal> {
    if all.contains_key(name) {
        return Err(exists);
    }
    capacity?;
    all.insert(name.to_owned(), it);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::range::KeyRange;

    fn add_user(name: &str) -> MetadataOp {
        MetadataOp::AddUser { name: name.to_owned(), password: None }
    }

    fn grant(user: &str, role: &str) -> MetadataOp {
        MetadataOp::GrantRole { user: user.to_owned(), role: role.to_owned() }
    }

    fn refused(refusal: UsersRefusal) -> Outcome {
        Outcome::UsersRefused(refusal)
    }

    #[test]
    fn root_cannot_be_removed_while_auth_is_enabled() {
        let mut metadata = ClusterMetadata::default();
        assert_eq!(metadata.apply(&MetadataOp::Enable), refused(UsersRefusal::RootUserMissing));
        assert_eq!(metadata.apply(&add_user(ROOT)), Outcome::Done);
        assert_eq!(metadata.apply(&MetadataOp::Enable), refused(UsersRefusal::RootRoleMissing));
        assert_eq!(metadata.apply(&grant(ROOT, ROOT)), Outcome::Done, "the root role is built in");
        assert_eq!(metadata.apply(&MetadataOp::Enable), Outcome::Done);
        let name = ROOT.to_owned();
        for op in [
            MetadataOp::DeleteUser { name: name.clone() },
            MetadataOp::DeleteRole { name: name.clone() },
            MetadataOp::RevokeRole { user: name.clone(), role: name },
        ] {
            assert_eq!(metadata.apply(&op), refused(UsersRefusal::Invalid), "{op:?}");
        }
        assert!(metadata.is_root(ROOT) && metadata.has_auth);
    }

    #[test]
    fn root_is_initialized_once_and_keeps_an_existing_password() {
        let secret = |text: &str| Secret(text.to_owned());
        let initialize = |text| MetadataOp::InitializeRoot { password: secret(text) };
        let add_root = MetadataOp::AddUser { name: ROOT.to_owned(), password: Some(secret("old")) };
        let delete_root = MetadataOp::DeleteUser { name: ROOT.to_owned() };
        let (enable, disable) = (MetadataOp::Enable, MetadataOp::Disable);
        for (earlier, password, has_auth) in [
            (vec![], Some("new"), true),
            (vec![add_user("app"), disable.clone()], Some("new"), true),
            (vec![add_user(ROOT)], Some("new"), true),
            (vec![add_root.clone()], Some("old"), true),
            (vec![initialize("old")], Some("old"), true),
            (vec![initialize("old"), disable.clone()], Some("old"), false),
            (vec![add_root, grant(ROOT, ROOT), enable, disable, delete_root], None, false),
        ] {
            let mut metadata = ClusterMetadata::default();
            for op in earlier.iter().chain([&initialize("new")]) {
                assert_eq!(metadata.apply_at(level::ROOT_PASSWORD, op), Outcome::Done, "{op:?}");
            }
            let stored = metadata.users.get(ROOT).and_then(|root| root.password.clone());
            assert_eq!(
                (stored, metadata.has_auth),
                (password.map(secret), has_auth),
                "{earlier:?}"
            );
            assert!(metadata.is_auth_initialized() && (!has_auth || metadata.is_root(ROOT)));
        }
    }

    #[test]
    fn the_floor_records_nothing_for_the_next_level() {
        let mut metadata = ClusterMetadata::default();
        for op in [add_user(ROOT), grant(ROOT, ROOT), MetadataOp::Enable, MetadataOp::Disable] {
            assert_eq!(metadata.apply_at(level::FLOOR, &op), Outcome::Done);
        }
        assert!(!metadata.had_auth);
    }

    #[test]
    fn only_permission_changes_increment_the_auth_revision() {
        let mut metadata = ClusterMetadata::default();
        let role = "reader".to_owned();
        let keys = KeyRange::between(b"a", Some(b"b")).into();
        let permission = Permission { reads: true, writes: false, keys };
        let grant_keys = MetadataOp::GrantPermission { role: role.clone(), permission };
        for (op, revision) in [
            (add_user(ROOT), 2),
            (grant(ROOT, ROOT), 3),
            (grant(ROOT, ROOT), 3),
            (MetadataOp::AddRole { name: role.clone() }, 4),
            (grant_keys, 5),
            (MetadataOp::Enable, 5),
            (MetadataOp::AddToken { user: ROOT.to_owned(), digest: [7; 32] }, 5),
            (MetadataOp::SetUrl { member: 1, url: Some("http://a:1".to_owned()) }, 5),
            (MetadataOp::Disable, 6),
        ] {
            assert_eq!(metadata.apply(&op), Outcome::Done, "{op:?}");
            assert_eq!(metadata.revision, revision, "{op:?}");
        }
        assert_eq!(metadata.user_of(&[7; 32]), None, "disabling authentication revokes tokens");
    }

    #[test]
    fn urls_are_limited_in_number_and_length() {
        let mut metadata = ClusterMetadata::default();
        let set = |member, bytes| MetadataOp::SetUrl { member, url: Some("u".repeat(bytes)) };
        assert_eq!(metadata.apply(&set(0, URL_BYTES_MAX + 1)), refused(UsersRefusal::Invalid));
        for member in 0..URLS_MAX as u64 {
            assert_eq!(metadata.apply(&set(member, URL_BYTES_MAX)), Outcome::Done);
        }
        assert_eq!(metadata.apply(&set(URLS_MAX as u64, 1)), refused(UsersRefusal::Full));
        assert_eq!(metadata.apply(&set(0, 1)), Outcome::Done, "the member already has an entry");
    }

    #[test]
    fn a_login_copies_few_of_the_other_tokens() {
        let mut metadata = ClusterMetadata::default();
        for op in [add_user(ROOT), grant(ROOT, ROOT), MetadataOp::Enable] {
            assert_eq!(metadata.apply(&op), Outcome::Done);
        }
        let log_in = |digest| MetadataOp::AddToken { user: ROOT.to_owned(), digest };
        metadata.apply(&log_in([1; 32]));
        let before = metadata.clone();
        metadata.apply(&log_in([2; 32]));
        assert!(Arc::ptr_eq(&metadata.tokens[&1], &before.tokens[&1]));
        assert_eq!((metadata.user_of(&[2; 32]), before.user_of(&[2; 32])), (Some(ROOT), None));
    }

    #[test]
    fn a_password_change_revokes_only_that_users_tokens() {
        let mut metadata = ClusterMetadata::default();
        for op in [add_user(ROOT), grant(ROOT, ROOT), add_user("eve"), MetadataOp::Enable] {
            assert_eq!(metadata.apply(&op), Outcome::Done);
        }
        for (user, digest) in [(ROOT, [1; 32]), ("eve", [2; 32])] {
            metadata.apply(&MetadataOp::AddToken { user: user.to_owned(), digest });
        }
        let name = "eve".to_owned();
        let password = Secret("hash".to_owned());
        metadata.apply(&MetadataOp::ChangePassword { name, password });
        assert_eq!((metadata.user_of(&[1; 32]), metadata.user_of(&[2; 32])), (Some(ROOT), None));
        // A certificate-only user cannot be given a password.
        assert_eq!(metadata.users["eve"].password, None);
    }
}
