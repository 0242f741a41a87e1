//! Replaces etcd in its own data directory, and returns that directory to etcd.

pub mod etcd_check;
mod import;
pub mod rollback;
mod rollout;
mod standby;

pub(super) use self::import::{Takeover, create_in};
pub(crate) use self::rollout::{Inspector, Rollout};
pub(super) use self::standby::Standby;
pub use self::standby::{NewCluster, Step, View, next_step};
