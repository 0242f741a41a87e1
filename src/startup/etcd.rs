//! Prepares the data directory of `quicraft etcd`.
//!
//! As in etcd, the `--initial-*` flags apply only to a directory without a member. The settings
//! therefore depend on the plan, which is made before the node logs or binds its ports.

use std::fs::File;
use std::path::Path;

use super::directory::{decide, preview};
use super::error::{Error, Result};
use super::force::{self, Forced};
use super::local_member::known_membership;
use super::ownership::ownership_advice;
use super::plan::{Action, Intent};
use super::takeover::{Standby, Takeover, create_in};
use super::{bootstrap, existing_cluster, join};
use crate::datadir::{self, EtcdDir, MemberFile};
use crate::migration::MemberState;
use crate::proto::etcd_ids::EtcdIds;
use crate::raft::Contact;
use crate::random;
use crate::server::{self, Overview, Phase, Settings};

/// A planned start with etcd's flags.
pub struct EtcdStart {
    dir: EtcdDir,
    /// The action before interrupted operations were completed.
    first_action: Option<Action>,
    action: Action,
    forces: bool,
    takeover: Option<Takeover>,
    /// The member file to create, if the directory holds no member.
    new_member: Option<MemberFile>,
    _lock: Option<File>,
}

impl EtcdStart {
    /// Locks the directory, completes interrupted operations, and plans the start.
    pub fn plan(data: &Path, wal: Option<&Path>, joins: bool, forces: bool) -> Result<EtcdStart> {
        Self::open(data, wal, joins, forces).map_err(|error| match ownership_advice(&error, data) {
            Some(advice) => Error::Failed(format!("{error}; {advice}")),
            None => error,
        })
    }

    fn open(data: &Path, wal: Option<&Path>, joins: bool, forces: bool) -> Result<EtcdStart> {
        let dir = EtcdDir::new(data);
        dir.create()?;
        let lock = datadir::lock(data)?;
        dir.attach_wal(wal)?;
        let intent = Intent::Etcd { joins, forces };
        let first_action = preview(data, &intent).ok();
        let action = decide(data, &intent)?;
        let takeover = (action == Action::TakeOver).then(|| Takeover::open(&dir, forces));
        let takeover = takeover.transpose()?;
        Ok(EtcdStart { dir, first_action, action, forces, takeover, new_member: None, _lock: lock })
    }

    /// Describes what [`EtcdStart::plan`] has changed, before the node could log it.
    pub fn note(&self) -> Option<String> {
        let Some(Action::Finish(completed)) = self.first_action else { return None };
        Some(format!("{}: {completed}", self.dir.root().display()))
    }

    /// The state of the etcd member whose data is about to be taken over.
    pub fn etcd_state(&self) -> Option<&MemberState> {
        self.takeover.as_ref().map(Takeover::state)
    }

    /// The member that the directory holds. Without one, call [`EtcdStart::define_member`].
    pub fn existing_member(&self) -> Result<Option<MemberFile>> {
        let exists = matches!(self.action, Action::Open | Action::Force);
        Ok(exists.then(|| MemberFile::read(&self.dir.node_dir())).transpose()?)
    }

    /// Defines the member to create.
    pub fn define_member(
        &mut self,
        cluster: String,
        name: String,
        members: Vec<Contact>,
        etcd_ids: Option<EtcdIds>,
    ) -> MemberFile {
        let secret = random::hex::<16>();
        self.new_member.insert(MemberFile { cluster, name, secret, etcd_ids, members }).clone()
    }

    /// Before a forced recovery, saves this member's current peer URLs in its file and in
    /// `settings`. The recovery discards the membership, and with it the result of `MemberUpdate`.
    pub fn keep_peer_urls(&self, settings: &mut Settings) -> Result {
        if self.action != Action::Force {
            return Ok(());
        }
        let mut contacts = known_membership(settings).contacts.into_values();
        let Some(own) = contacts.find(|it| it.name == settings.name) else { return Ok(()) };
        let mut file = MemberFile::read(&settings.data)?;
        for (saved, member) in file.members.iter_mut().zip(&mut settings.members) {
            if member.name == own.name {
                saved.peer_address.clone_from(&own.peer_address);
                member.peer_address.clone_from(&own.peer_address);
            }
        }
        Ok(file.write(&settings.data)?)
    }

    /// Whether `--force-new-cluster` is ignored, because it has already taken effect.
    pub fn is_already_forced(&self) -> bool {
        self.forces && self.action == Action::Open
    }

    /// The standby that must precede [`EtcdStart::prepare`] if the directory has etcd's data.
    /// `is_supervised`: this process has just stopped etcd.
    pub fn take_standby(&mut self, is_supervised: bool) -> Option<super::run::RunStandby> {
        let (takeover, is_forced) = (self.takeover.take()?.into(), self.forces);
        let file = self.new_member.take().expect("the member has been defined");
        let standby = Standby { takeover, file, is_forced, is_supervised };
        Some(Box::new(|settings, overview| {
            Box::pin(async move { standby.run(&settings, &overview).await })
        }))
    }

    /// Makes the directory hold a member that may run, and returns the result of a forced recovery.
    /// Each of `others` lists the peer URLs of one member of the cluster to join.
    pub async fn prepare(
        mut self,
        settings: &Settings,
        others: &[String],
        overview: &Overview,
    ) -> Result<Option<Forced>> {
        match self.new_member.take() {
            Some(file) => self.create(&file, settings, others, overview).await?,
            // The standby has just created the member.
            None if self.action == Action::TakeOver => {}
            None => join::check_not_running(settings).await?,
        }
        self.dir.claim()?;
        self.dir.clear_refusal()?;
        if !self.forces {
            datadir::allow_forcing(&settings.data)?;
        } else if matches!(self.action, Action::Force | Action::TakeOver) {
            return force::force(settings).await.map(Some);
        } else if self.action != Action::Open {
            // A restart must not force this new member, which may have lost its earlier data.
            datadir::mark_forced(&settings.data)?;
        }
        Ok(None)
    }

    async fn create(
        &self,
        file: &MemberFile,
        settings: &Settings,
        others: &[String],
        overview: &Overview,
    ) -> Result {
        server::check_writable(settings)?;
        if self.action == Action::Bootstrap {
            existing_cluster::check_empty(file, settings, &self.dir).await?;
        }
        let create_in = |dir: &Path| create_in(dir, file, settings);
        self.dir.discard_unused_node()?;
        if self.action == Action::Bootstrap {
            return bootstrap::create_member(&create_in(&settings.data)?);
        }
        overview.activity().enter(Phase::Joining);
        join::join_by_urls(settings, &create_in(&self.dir.joining_dir())?, others).await
    }
}
