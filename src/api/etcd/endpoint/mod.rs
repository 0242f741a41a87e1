//! Routes each request on the etcd port from its connection to its handler.
//!
//! `connection` authenticates the client, and chooses between `grpc`, `json`, `kv` and `http`.
//! `routes` is the method table, and `audit` describes the administrative methods. `fuzz` has the
//! entry points for fuzzers. `transcoder` converts responses to JSON. `browsers` checks origins.

mod audit;
mod browsers;
pub(super) mod connection;
pub mod fuzz;
mod grpc;
mod http;
mod json;
mod kv;
pub(super) mod routes;
mod transcoder;
mod upgrade;
