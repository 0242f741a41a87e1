//! Tests backups and restores against real S3 servers: MinIO, SeaweedFS and `rclone serve s3`.
//!
//! `.ci/full s3` installs `minio`, `weed` and `rclone`, which must be on the `PATH`.

#![allow(clippy::unwrap_used, reason = "test helpers also fail by panicking")]

/// Declares the tests `NAME::minio`, `NAME::seaweedfs` and `NAME::rclone` for each function.
macro_rules! test_each_server {
    ($($name:ident),* $(,)?) => {$(
        mod $name {
            #[test]
            fn minio() {
                super::$name(crate::server::Product::MinIo);
            }

            #[test]
            fn seaweedfs() {
                super::$name(crate::server::Product::SeaweedFs);
            }

            #[test]
            fn rclone() {
                super::$name(crate::server::Product::Rclone);
            }
        }
    )*};
}

mod archive;
mod deployment;
mod encryption;
mod endpoints;
mod server;
mod wait;
