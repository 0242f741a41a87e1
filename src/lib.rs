//! Quicraft is a durable, replicated, ordered key-value store. This crate holds its client library
//! and the program `quicraft`, which is node, client and certificate authority in one.
//!
//! `quicraft cluster` starts a cluster on this machine, and makes a client's certificate in
//! `certs`. This program reads and writes it when it runs in the same directory:
//!
//! ```no_run
//! use quicraft::client::{Client, Error, ScanRequest};
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Error> {
//!     let client = Client::builder().connect().await?;
//!     client.put("greeting", "hello").await?;
//!     let mut rows = client.scan(ScanRequest::prefix("greet")).await?;
//!     while let Some(row) = rows.next().await? {
//!         println!("{:?} was written at revision {}", row.key, row.revision);
//!     }
//!     client.close().await;
//!     Ok(())
//! }
//! ```
//!
//! It needs `tokio` with the features `macros` and `rt`. For a cluster elsewhere, the builder takes
//! endpoints and certificates: see [`client`]. The folder `examples` has more programs.
//!
//! Without the feature `server`, which is on by default, the crate is the client library alone and
//! has fewer dependencies.
//!
//! A service of one's own can use the same transport and the same certificates: see [`quic`] and
//! [`pki`].
//!
//! # For contributors
//!
//! The modules of the node are public for the project's own tests, and hidden here. They may change
//! in any release. `ARCHITECTURE.md` explains them. From the bottom up they are `raft`, `disk`,
//! `bolt`, `metrics`, `diagnostics`, `proto`, `health`, `auth`, `wal`, `store`, `migration`,
//! `watch`, `tls`, `enrollment`, `node`, `server`, `api`, `config` and `cli`. This shows the
//! documentation of all of them:
//!
//! ```sh
//! RUSTDOCFLAGS="--cfg interior" cargo doc --no-deps --document-private-items --open
//! ```

#[cfg(all(feature = "server", not(target_os = "linux")))]
compile_error!(
    "the Quicraft server and CLI run only on Linux; for the client library alone, disable the \
     default features"
);

pub mod client;
pub mod pki;
pub mod quic;

#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod api;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod auth;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod bolt;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod cli;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod config;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod diagnostics;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod disk;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod enrollment;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod health;
mod lock;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod metrics;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod migration;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod node;
#[cfg_attr(not(interior), doc(hidden))]
pub mod proto;
#[cfg_attr(not(interior), doc(hidden))]
pub mod raft;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod server;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod store;
mod task;
#[cfg_attr(not(interior), doc(hidden))]
pub mod text;
#[cfg_attr(not(interior), doc(hidden))]
pub mod tls;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod wal;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod watch;
