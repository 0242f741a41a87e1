//! Records the interfaces of a release in `tests/released/latest`, and the data samples whose
//! format has changed in `tests/released/NAME`:
//!
//! ```sh
//! TEST_BINARY=$PWD/target/release/quicraft cargo test --test freeze -- NAME [SAMPLE]...
//! ```
//!
//! The binary supplies the data and the responses, and the source tree the other interfaces, so
//! both must belong to the release. `--help` lists the samples.

#![allow(clippy::unwrap_used, reason = "this program fails by panicking")]
#![allow(dead_code, reason = "the modules other than `record` also serve the tests")]

mod data;
mod layout;
mod members;
mod node;
#[warn(dead_code)]
mod record;
mod surface;

use std::fs;
use std::path::Path;

use clap::Parser;

use crate::layout::{DIGESTS, LATEST, ROOT, digest_line};

/// Records the interfaces of a release in tests/released.
#[derive(Parser)]
struct Arguments {
    /// The version of the release
    name: String,
    /// The data samples to record as well: those that contain a changed format
    samples: Vec<record::Sample>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments = Arguments::parse();
    let release = Path::new(ROOT).join(arguments.name);
    assert!(!release.exists(), "{} is already recorded", release.display());

    // A failure must not leave an incomplete release in the source tree.
    let staging = tempfile::tempdir().unwrap();
    for sample in &arguments.samples {
        record::sample(staging.path(), *sample).await;
    }
    record::interfaces(Path::new(LATEST)).await;

    if !arguments.samples.is_empty() {
        node::copy(staging.path(), &release);
        fs::write(DIGESTS, fs::read_to_string(DIGESTS).unwrap() + &digest_line(&release)).unwrap();
    }
}
