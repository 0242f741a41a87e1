//! The credentials of a running node: `certificates` reloads and renews its certificate, `hosts`
//! keeps that certificate valid for its addresses, `ui_tokens` admits browsers, and `dropped` keeps
//! a restore from reviving a CA.

pub(super) mod certificates;
pub(super) mod dropped;
pub(super) mod hosts;
pub(super) mod ui_tokens;
