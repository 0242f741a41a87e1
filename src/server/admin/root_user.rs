//! Applies `root_password_file`: creates the root user of a new cluster, and enables
//! authentication.
//!
//! A member that has the setting while it bootstraps an empty cluster marks its data directory
//! before its first vote. The marker is never removed, because a restart may return to a state from
//! before the initialization, until the WAL has been replayed.
//!
//! # Invariants
//!
//! - The etcd port is closed while the directory is marked, or a peer has announced its own marker,
//!   and the local store has never had authentication enabled.
//! - Only a marked member proposes [`MetadataOp::InitializeRoot`]. That command has no effect after
//!   the first time, so any number of members may propose it.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::node::Opening;
use crate::proto::command::Op;
use crate::proto::level::ROOT_PASSWORD;
use crate::proto::peer::PeerHello;
use crate::proto::users::{MetadataOp, ROOT, Secret};
use crate::server::{Action, Error, Service, Settings, WorkClass};
use crate::{datadir, node, pki, task};

/// What a node does with `root_password_file` during one run.
pub(crate) struct RootSetup {
    settings: Settings,
    /// Whether the data directory is marked.
    is_required: bool,
    /// The password, if this start has read it. The file may be a pipe, which is read only once.
    password: Option<String>,
}

impl RootSetup {
    /// Marks the data directory if the node is about to bootstrap with a root password.
    ///
    /// # Errors
    /// [`Error::RootPassword`] if it is, and the file is unusable. I/O errors.
    pub(crate) fn prepare(settings: &Settings, opening: &mut Opening) -> Result<RootSetup, Error> {
        let admission = match opening {
            Opening::Ready(opened) => node::Admission::of(&opened.node),
            Opening::Repair(repair) => repair.admission(),
        };
        let password = if admission.starts_empty() { read_root_password(settings)? } else { None };
        if password.is_some() {
            datadir::require_password(&settings.data, admission.data())
                .map_err(node::Error::from)?;
        }

        let is_required = datadir::requires_password(&settings.data, admission.data());
        if is_required && let Opening::Ready(opened) = opening {
            // A member that goes down during the bootstrap must not keep the port closed.
            opened.node.require_initial_level(ROOT_PASSWORD);
        }
        Ok(RootSetup { settings: settings.clone(), is_required, password })
    }

    /// Closes the etcd port if necessary. Must precede the start of the frontends.
    pub(crate) fn protect(&self, service: &Service) {
        service.membership.requires_password.store(self.is_required, Ordering::Release);
    }

    /// Initializes the root user if that is due, and warns if the setting has had no effect.
    pub(crate) async fn run(mut self, service: Arc<Service>) {
        if !self.is_required && self.settings.etcd.root_password_file.is_none() {
            return;
        }
        let _ = service.monitoring.outage.subscribe().wait_for(Option::is_none).await;

        let mut last_problem = None;
        while service.awaits_root() {
            if self.is_required
                && let Err(problem) = self.initialize(&service).await
                && last_problem.replace(problem.clone()).as_ref() != Some(&problem)
            {
                warn!("the etcd port stays closed, because root has no password yet: {problem}");
            }
            sleep(RETRY_INTERVAL).await;
        }
        self.report(&service).await;
    }

    /// Makes one attempt. Fails only for a reason that needs the operator.
    async fn initialize(&mut self, service: &Service) -> Result<(), String> {
        if service.catch_up(&service.registrar(), Instant::now() + TIMEOUT).await.is_err()
            || !service.awaits_root()
        {
            return Ok(());
        }
        if service.status().level < ROOT_PASSWORD {
            return Err(format!(
                "the cluster needs feature level {ROOT_PASSWORD}, for which all members must be \
                 running and upgraded"
            ));
        }

        let (settings, known) = (self.settings.clone(), self.password.clone());
        let hash = move || {
            let read = || read_root_password(&settings).map_err(|error| error.to_string());
            let password = if known.is_some() { known } else { read()? };
            let password = password.ok_or_else(|| format!("set {}", setting(&settings)))?;
            bcrypt::hash(password, settings.etcd.bcrypt_cost).map_err(|error| error.to_string())
        };
        let Some(hash) = service.limits.slow_work.run(WorkClass::Password, hash).await else {
            return Ok(());
        };

        let password = Secret(hash?);
        let op = Op::Users(MetadataOp::InitializeRoot { password: password.clone() });
        // The salt identifies the member whose command has taken effect.
        if service.write_own(&op).await
            && service.catch_up(&service.registrar(), Instant::now() + TIMEOUT).await.is_ok()
            && root_hash(service) == Some(password)
        {
            self.password = None;
            let setting = setting(&self.settings);
            info!("created the user {ROOT} from {setting}, and enabled authentication");
            let action = Action::change("auth.enable", format!("from {setting}"));
            service.auditor.record_own(&action, None);
        }
        Ok(())
    }

    /// Warns if the cluster is not protected by the password in the file.
    async fn report(self, service: &Service) {
        let RootSetup { settings, password, .. } = self;
        let Some(path) = settings.etcd.root_password_file.clone() else { return };
        let Some(metadata) = service.metadata() else { return };
        let setting = setting(&settings);
        if !metadata.has_auth {
            return warn!(
                "{setting} has no effect, because it applies only once, when a cluster bootstraps \
                 empty. Authentication is disabled: to enable it, see `quicraft manual \
                 security.md#etcd-users-and-permissions`"
            );
        }

        // The file is no longer needed, so it may be gone, or be a pipe without a writer.
        let read = move || path.is_file().then(|| read_password(&path).ok()).flatten();
        let hash = root_hash(service);
        let differs = task::spawn_blocking(move || {
            password.or_else(read).is_some_and(|password| {
                !hash.is_some_and(|Secret(hash)| bcrypt::verify(password, &hash).unwrap_or(false))
            })
        });
        if differs.await.unwrap_or(false) {
            warn!(
                "{setting} has no effect, because it never changes a password, and {ROOT} has a \
                 different one: to change it, run `etcdctl user passwd {ROOT}`"
            );
        }
    }
}

/// Whether this node's hello must announce that it has yet to initialize the root user.
pub(crate) fn announces_root(service: &Service) -> bool {
    service.membership.requires_password.load(Ordering::Acquire) && service.awaits_root()
}

/// Keeps the etcd port closed for a member that has yet to initialize the root user. A port
/// that is already open stays open, because that member may never succeed.
pub(crate) fn follow_root_announcement(service: &Service, hello: &PeerHello) {
    if hello.tail.0.awaits_root && !service.has_caught_up() {
        service.membership.peer_requires_password.store(true, Ordering::Release);
    }
}

fn root_hash(service: &Service) -> Option<Secret> {
    service.metadata()?.users.get(ROOT)?.password.clone()
}

fn setting(settings: &Settings) -> &'static str {
    settings.mode().setting("root_password_file")
}

/// Reads the password in `root_password_file`; `None` without that setting.
///
/// # Errors
/// [`Error::RootPassword`].
pub(crate) fn read_root_password(settings: &Settings) -> Result<Option<String>, Error> {
    let read = settings.etcd.root_password_file.as_deref().map(read_password).transpose();
    read.map_err(|why| Error::RootPassword { setting: setting(settings), why })
}

fn read_password(path: &Path) -> Result<String, String> {
    let text = pki::read(path, "write the password to it").map_err(|error| error.to_string())?;
    parse_password(&text).map_err(|problem| format!("{} {problem}", path.display()))
}

/// Removes the line endings after a password. Spaces are part of it.
fn parse_password(text: &[u8]) -> Result<String, String> {
    let text = str::from_utf8(text).map_err(|_| "is not valid UTF-8")?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.trim().is_empty() {
        Err("is empty: write the password to it".to_owned())
    } else if password.contains(|it: char| it.is_control() && it != '\t') {
        Err("must contain only the password, as one line of text".to_owned())
    } else if password.len() > PASSWORD_BYTES_MAX {
        Err(format!(
            "contains a password that is too long: the limit is {PASSWORD_BYTES_MAX} bytes"
        ))
    } else {
        Ok(password.to_owned())
    }
}

/// bcrypt ignores further bytes.
const PASSWORD_BYTES_MAX: usize = 72;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    fn read(content: &[u8]) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::io::Write::write_all(&mut file.as_file(), content).unwrap();
        read_password(file.path())
    }

    #[test]
    fn a_password_is_read_as_editors_save_it() {
        for start in ["", "\u{feff}"] {
            for end in ["", "\n", "\r\n", "\n\n"] {
                assert_eq!(read(format!("{start} pä ss {end}").as_bytes()).unwrap(), " pä ss ");
            }
        }
        let utf16: Vec<u8> = "\u{feff}pä\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read(&utf16).unwrap(), "pä");
        assert!(read(&[b'x'; PASSWORD_BYTES_MAX]).is_ok());
    }

    #[test]
    fn a_file_without_exactly_one_password_is_rejected() {
        for (content, problem) in [
            (&b""[..], "is empty"),
            (b"\xef\xbb\xbf \r\n", "is empty"),
            (b"root\nsecret\n", "one line"),
            (b"p\0w\0", "one line"),
            (b"p\xe4ss", "not valid UTF-8"),
            (&[b'x'; PASSWORD_BYTES_MAX + 1], "too long"),
        ] {
            assert!(read(content).unwrap_err().contains(problem), "{content:?}");
        }
    }
}
