//! Watches: streams of the changes to a key or a range of keys.
//!
//! ```no_run
//! # async fn example(client: quicraft::client::Client) -> Result<(), quicraft::client::Error> {
//! use quicraft::client::prefix;
//!
//! let mut changes = client.watch(prefix("config/")).start().await?;
//! loop {
//!     let change = changes.next().await?;
//!     match change.now {
//!         Some(row) => println!("{:?} is {:?}", row.key, row.value),
//!         None => println!("{:?} was removed", change.key),
//!     }
//! }
//! # }
//! ```
//!
//! A [`WatchStream`] reports each change exactly once, in revision order. If a connection or a node
//! is lost, the watch resumes on another node, retrying indefinitely. Changes are missed only if
//! they are compacted before the caller reads them. The caller then gets [`Error::Compacted`] and,
//! with [`Watch::fill_gaps`], the net effect of the missed changes.
//!
//! `source` tracks progress and handles failover. `resync` computes the net effect of a gap.

mod resync;
mod source;
mod stream;

use self::source::Source;
use crate::client::connections::dial_error::Target;
use crate::client::{ChangeKinds, Client, Error, Keys, Revision};

pub use self::stream::{Revisions, WatchStream};

/// A watch builder, created by [`Client::watch`].
#[derive(Clone, Debug)]
#[must_use = "a watch does nothing until `start` is called"]
pub struct Watch {
    client: Client,
    keys: Keys,
    since: Option<Revision>,
    previous: bool,
    kinds: ChangeKinds,
    to: Target,
    /// Whether the watch first reports the current values.
    sends_initial: bool,
    fills_gaps: bool,
}

impl Client {
    /// Watches a key or a range of keys: set any options, then call [`Watch::start`].
    pub fn watch(&self, keys: impl Into<Keys>) -> Watch {
        Watch {
            client: self.clone(),
            keys: keys.into(),
            since: None,
            previous: false,
            kinds: ChangeKinds::All,
            to: Target::Leader,
            sends_initial: false,
            fills_gaps: false,
        }
    }
}

impl Watch {
    /// Starts at this revision, which may be in the past or the future, instead of the next one.
    ///
    /// After a read at revision R, a watch from R + 1 reports exactly what the read did not see.
    pub fn since(mut self, revision: Revision) -> Watch {
        // A new cluster is at revision 1.
        self.since = Some(revision.max(1));
        self
    }

    /// First reports each current value as a change at the revision that wrote it, and then all
    /// later changes. A single watched key that does not exist is reported as deleted. Implies
    /// [`Watch::fill_gaps`].
    ///
    /// All current values are held in memory at once.
    pub fn present(mut self) -> Watch {
        self.sends_initial = true;
        self.fill_gaps()
    }

    /// If changes were missed because they have been compacted, reports their net effect, so that a
    /// cache built from the watch becomes correct again. After [`Error::Compacted`], the watch
    /// reports:
    ///
    /// - each value that was written during the gap and still existed at the oldest retained
    ///   revision
    /// - a delete for each key that no longer existed at that revision, if the watch had reported
    ///   the key before or it is the only watched key
    ///
    /// The watch then continues with the changes after the oldest retained revision.
    pub fn fill_gaps(mut self) -> Watch {
        self.fills_gaps = true;
        self
    }

    /// Includes the previous value in each change.
    pub fn previous(mut self) -> Watch {
        self.previous = true;
        self
    }

    /// Reports only changes of these kinds.
    pub fn kinds(mut self, kinds: ChangeKinds) -> Watch {
        self.kinds = kinds;
        self
    }

    /// Watches on `node`, or on any node, to take load off the leader. The watch reports the same
    /// changes, possibly slightly later.
    pub fn local(mut self, node: Option<u64>) -> Watch {
        self.to = node.map_or(Target::Any, Target::Node);
        self
    }

    /// Starts the watch. By default it reports all changes made after this call returns.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an empty range; otherwise as [`Client::get`]. If the start revision
    /// has been compacted, the first call of [`WatchStream::next`] reports it.
    pub async fn start(self) -> Result<WatchStream, Error> {
        Ok(WatchStream::new(Source::start(self).await?))
    }
}
