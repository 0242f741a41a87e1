//! The credentials of a running node: `certificates` reloads and renews its certificate, `hosts`
//! keeps that certificate valid for its addresses, and `ui_tokens` admits browsers.

pub(super) mod certificates;
pub(super) mod hosts;
pub(super) mod ui_tokens;
