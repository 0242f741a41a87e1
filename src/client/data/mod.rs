//! The data types of the client API: keys, rows, conditions, transactions and errors.

pub(super) mod error;
pub(super) mod keys;
pub(super) mod rows;
pub(super) mod steps;
