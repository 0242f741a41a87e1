//! Certificates, their revocation, and access to the HTTP port.

mod ca_files;
mod ca_rotation;
mod certificate_repair;
mod certificates;
mod client_certificates;
mod confined_certificates;
mod expiry;
mod http_auth;
mod pem_formats;
mod renew_all;
pub(crate) mod revocation;
mod unusable_files;
