//! Keeps nodes from starting empty in a directory whose restore has not written any data yet.
//!
//! Only a directory without data is reserved, so a reservation never keeps a member from starting.

use std::fs;
use std::path::{Path, PathBuf};

use crate::datadir::{self, EtcdDir};
use crate::node;
use crate::server::{self, Member};
use crate::startup::directory::preview;
use crate::startup::error::{Error, Result};
use crate::startup::plan::Intent;

/// The destination of a restore. It stays reserved after a failure or a crash, until a restore
/// succeeds.
pub struct Reservation {
    dir: PathBuf,
    /// The number of directories that were created, or `None` if no record was written.
    created: Option<usize>,
}

impl Reservation {
    /// Reserves the data directory of `quicraft node`.
    pub fn of_node(data: &Path) -> Reservation {
        Reservation::new(data, data.to_owned())
    }

    /// Reserves the data directory of `quicraft etcd`.
    pub fn of_etcd_member(dir: &EtcdDir) -> Reservation {
        Reservation::new(dir.root(), dir.node_dir())
    }

    /// Reserves the directory of `quicraft cluster`.
    pub fn of_local_cluster(root: &Path, members: &[Member]) -> Reservation {
        if members.iter().any(|member| has_entries(&root.join(&member.name))) {
            return Reservation { dir: root.to_owned(), created: None };
        }
        Reservation::of_node(root)
    }

    fn new(data: &Path, dir: PathBuf) -> Reservation {
        let reserve = || -> Result<usize> {
            let _lock = datadir::lock(data)?;
            preview(data, &Intent::Init)?;
            let missing = dir.ancestors().take_while(|it| !it.exists()).count();
            datadir::reserve_for_restore(&dir)?;
            Ok(missing)
        };
        // These errors also prevent a bootstrap. The restore reports them after invalid arguments.
        Reservation { created: reserve().ok(), dir }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Whether the directory is reserved, by this restore or by an earlier one.
    pub fn is_held(&self) -> bool {
        datadir::restore_record(&self.dir).ok().flatten().is_some_and(|it| !it.is_complete)
    }

    /// Cancels the reservation if the restore has rejected its flags or certificates.
    pub fn on_error(&self, error: &Error) {
        use node::Error::TooManySkipped;
        use server::Error::{Credentials, Data, DroppedCa, NotAMember, WrongCertificate};
        if let Error::Invalid(_)
        | Error::Io { .. }
        | Error::Refused(_)
        | Error::Server(Credentials(_) | WrongCertificate { .. } | DroppedCa { .. })
        | Error::Server(NotAMember(_) | Data(TooManySkipped { .. })) = error
        {
            self.cancel();
        }
    }

    /// Undoes the reservation, because the arguments were wrong. An earlier reservation remains.
    pub fn cancel(&self) {
        if let Some(levels) = self.created {
            datadir::abandon_restore(&self.dir, levels);
        }
    }
}

pub(super) fn has_entries(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some())
}
