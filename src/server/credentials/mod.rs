//! The credentials of a running node: `certificates` reloads and renews its certificate, `hosts`
//! keeps that certificate valid for its addresses, `ui_tokens` admits browsers, `dropped` keeps a
//! restore from reviving a CA, and `external` checks the chains of an existing PKI.

pub(super) mod certificates;
pub(super) mod dropped;
mod external;
pub(super) mod hosts;
pub(super) mod ui_tokens;
