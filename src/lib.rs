//! Quicraft is a durable, replicated, ordered key-value store. This crate contains its client
//! library and the `quicraft` binary, which is the server, the CLI and the CA tool.
//!
//! `quicraft cluster` starts a local cluster and issues a client certificate in `certs`. Run from
//! the same directory, this program writes to the cluster and reads from it:
//!
//! ```no_run
//! use quicraft::client::{Client, Error, ScanRequest};
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Error> {
//!     let client = Client::connect_directory("certs").await?;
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
//! It needs `tokio` with the `macros` and `rt` features. To connect to a remote cluster, pass
//! endpoints and certificates to the builder: see [`client`]. The `examples` directory has more.
//!
//! Disable the default `server` feature to build only the client library, with fewer dependencies.
//! All of [`client`] and [`quic`] remains available. In [`pki`], the items that issue certificates
//! or handle bearer tokens need the feature, and say so.
//!
//! Your own services can reuse the transport and the certificates: see [`quic`] and [`pki`].
//!
//! # For contributors
//!
//! The server's modules are public only for the project's tests. They are hidden here and may
//! change in any release. `ARCHITECTURE.md` explains them. From the lowest layer up, they are
//! `raft`, `disk`, `bolt`, `metrics`, `diagnostics`, `proto`, `health`, `auth`, `wal`, `datadir`,
//! `store`, `compression`, `backup`, `migration`, `watch`, `tls`, `enrollment`, `node`, `server`,
//! `api`, `config`, `startup` and `cli`. To include them in the documentation, run:
//!
//! ```sh
//! RUSTDOCFLAGS="--cfg interior" cargo doc --no-deps --document-private-items --open
//! ```

// Much of the storage layer is used only by the server.
#![cfg_attr(all(feature = "storage", not(feature = "server")), allow(dead_code, unused_imports))]

#[cfg(all(feature = "storage", not(target_os = "linux")))]
compile_error!(
    "the Quicraft server and CLI run only on Linux; for the client library alone, disable the \
     default features"
);

#[cfg(all(feature = "storage", target_endian = "big"))]
compile_error!("the Quicraft server needs a little-endian CPU: snapshots are copies of its memory");

pub mod client;
pub mod pki;
pub mod quic;

#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod api;
#[cfg(feature = "storage")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod auth;
#[cfg(feature = "storage")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod backup;
#[cfg_attr(not(interior), doc(hidden))]
pub mod batch_size;
#[cfg(feature = "storage")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod bolt;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod cli;
#[cfg(feature = "storage")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod compression;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod config;
#[cfg(feature = "storage")]
mod cpus;
#[cfg(feature = "storage")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod datadir;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod diagnostics;
#[cfg(feature = "storage")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod disk;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod enrollment;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod health;
#[cfg(all(test, feature = "storage"))]
mod interleave;
mod lock;
#[cfg(feature = "storage")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod metrics;
#[cfg(feature = "storage")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod migration;
#[cfg(feature = "storage")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod node;
#[cfg_attr(not(interior), doc(hidden))]
pub mod proto;
#[cfg_attr(not(interior), doc(hidden))]
pub mod raft;
mod random;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod server;
#[cfg(feature = "server")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod startup;
#[cfg(feature = "storage")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod store;
mod task;
#[cfg(all(test, feature = "storage"))]
mod test_size;
#[cfg_attr(not(interior), doc(hidden))]
pub mod text;
mod text_input;
#[cfg_attr(not(interior), doc(hidden))]
pub mod tls;
mod unix_time;
#[cfg(feature = "storage")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod wal;
#[cfg(feature = "storage")]
#[cfg_attr(not(interior), doc(hidden))]
pub mod watch;
