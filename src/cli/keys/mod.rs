//! The commands that read and write keys.

pub(super) mod apply;
pub(super) mod delete;
pub(super) mod edit;
mod export_dir;
pub(super) mod get;
pub(super) mod history;
pub(super) mod jsonl;
pub(super) mod lease;
pub(super) mod local;
pub(super) mod lock;
pub(super) mod put;
pub(super) mod register;
pub(super) mod scan;
mod tree;
pub(super) mod txn;
pub(super) mod undelete;
mod undo;
pub(super) mod watch;
mod window;
