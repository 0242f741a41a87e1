//! Records the interfaces and sample data of a release in `tests/released/NAME`:
//!
//! ```sh
//! ETCD=/path/to/etcd TEST_BINARY=$PWD/target/release/quicraft cargo test --test freeze -- NAME
//! ```
//!
//! The binary writes the data, and the source tree supplies the interfaces, so both must belong to
//! the release. Afterwards, `FULL_TESTS=1 cargo test --test released` checks the recorded files.

#![allow(clippy::unwrap_used, reason = "this program fails by panicking")]
#![allow(dead_code, reason = "the modules other than `record` also serve the tests")]

mod data;
mod layout;
mod library;
mod members;
mod node;
#[warn(dead_code)]
mod record;
mod renames;
mod surface;

use std::path::Path;
use std::{env, fs};

use crate::layout::{DIGESTS, ROOT, digest_line};

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let name = env::args().nth(1).filter(|name| !name.starts_with('-'));
    let release = Path::new(ROOT).join(name.expect("usage: cargo test --test freeze -- NAME"));
    assert!(!release.exists(), "{} is already recorded", release.display());
    let etcd = harness::etcd_binary();
    // A failure must not leave an incomplete release in the source tree.
    let staging = tempfile::tempdir().unwrap();
    record::all(staging.path(), Path::new(&etcd)).await;
    node::copy(staging.path(), &release);
    fs::write(DIGESTS, fs::read_to_string(DIGESTS).unwrap() + &digest_line(&release)).unwrap();
}
