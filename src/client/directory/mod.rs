//! What a certificate directory supplies to a client: its endpoints and its default certificate.

pub(crate) mod client_file;
pub(crate) mod client_name;
