//! Why a node did not start, or stopped.

use std::io;
use std::path::{Path, PathBuf};

use super::plan::{Intent, Obstacle};
use crate::client::directory::client_file;
use crate::config;
use crate::{datadir, disk, node, pki, server};

pub type Result<T = (), E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The state of the data directory rules out the command. The caller adds the advice.
    #[error("{} {obstacle}", dir.display())]
    Plan { dir: PathBuf, intent: Intent, obstacle: Obstacle },
    #[error(transparent)]
    Server(#[from] server::Error),
    /// A flag, setting or file is invalid.
    #[error("{0}")]
    Invalid(String),
    #[error("cannot {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    /// No node responded.
    #[error("{0}")]
    Unavailable(String),
    /// The cluster or existing data prevents the start.
    #[error("{0}")]
    Refused(String),
    /// The cluster will never accept this node's files, so a restart is pointless.
    #[error("{0}")]
    Rejected(String),
    /// The start failed, and may succeed if it is repeated.
    #[error("{0}")]
    Failed(String),
}

impl Error {
    /// Returns a mapper from an I/O error to "cannot ACTION PATH: …".
    pub(super) fn io(action: &'static str, path: &Path) -> impl Fn(io::Error) -> Error {
        move |source| Error::Io { action, path: path.to_owned(), source }
    }
}

impl From<config::Error> for Error {
    fn from(error: config::Error) -> Error {
        Error::Invalid(error.to_string())
    }
}

impl From<client_file::Error> for Error {
    fn from(error: client_file::Error) -> Error {
        Error::Invalid(error.to_string())
    }
}

impl From<pki::Error> for Error {
    fn from(error: pki::Error) -> Error {
        Error::Invalid(error.to_string())
    }
}

impl From<node::Error> for Error {
    fn from(error: node::Error) -> Error {
        Error::Server(error.into())
    }
}

impl From<datadir::Error> for Error {
    fn from(error: datadir::Error) -> Error {
        Error::Server(error.into())
    }
}

impl From<disk::Error> for Error {
    fn from(error: disk::Error) -> Error {
        node::Error::from(error).into()
    }
}
