//! Replaces etcd in its own data directory, and returns that directory to etcd.
//!
//! A member passes through these phases. Without a supervisor it starts at *Standby*. A single,
//! forced or newly restored member needs no agreement, and goes from *Standby* to *Install*.
//!
//! | Phase | Module | Clients are served by | Writes to the directory | Ends when | Rollback |
//! |---|---|---|---|---|---|
//! | Supervise | `rollout`, `etcd_check` | etcd, as a child process | Nothing | All members have a supervisor, and pass the check | Start etcd |
//! | Copy | `etcd_check::copy` | etcd, as a child process | A disposable copy of the data | All copies are current, and the supervisors stop etcd | Start etcd |
//! | Standby | `standby`, `import` | The remaining etcd members, if they are a quorum | Temporary files | A quorum has loaded and compared its data | Start etcd |
//! | Agree | `standby::agreement` | No member | A fence against etcd, then a vote or an offer | An offer has the votes of a quorum | `rollback` cancels |
//! | Install | `standby::offer`, `standby::successor`, `import` | No member | The node's directory, which replaces etcd's files | The node starts | `rollback` cancels |
//! | Confirm | [`crate::raft`] | No member | The first entries of the new log | A leader commits the entry that confirms the takeover | `rollback` decides from the log |
//! | Serve | [`crate::server`] | Quicraft | As any node | | `rollback` converts |
//!
//! `cli/etcd/supervisor.rs` runs etcd's process, `api::standby` forwards a standby's clients, and
//! [`crate::migration`] reads and writes etcd's files. `startup::etcd_peer_port` queries etcd's
//! members, both for a takeover and for the check for an existing cluster.

pub mod etcd_check;
mod import;
pub mod rollback;
mod rollout;
mod standby;

pub(super) use self::import::{Takeover, create_in};
pub(crate) use self::rollout::{Inspector, Rollout};
pub(super) use self::standby::Standby;
pub use self::standby::{NewCluster, Step, View, next_step};
