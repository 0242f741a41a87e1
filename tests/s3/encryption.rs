//! Server-side encryption, which MinIO and SeaweedFS implement and rclone ignores. Every full
//! backup is uploaded in several parts.

use harness::documents::{blocks, run};

use crate::deployment::{Deployment, SPARE};
use crate::server::{Endpoint, Product};

const PAGE: &str = include_str!("../../docs/backup.md");
const SSE_S3: &str = "AWS_SERVER_SIDE_ENCRYPTION=AES256";
const SSE_KMS: &str = "AWS_SERVER_SIDE_ENCRYPTION=aws:kms";
const OTHER_KEY: &str = "AWS_SERVER_SIDE_ENCRYPTION=sse-c \
    AWS_SSE_CUSTOMER_KEY_BASE64=MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
/// A key prefix that must not appear on the server's disk.
const SECRET: &str = "confidential";

#[test]
fn minio_encrypts_with_the_customers_key() {
    the_manual_creates_backups_that_only_their_key_restores(Product::MinIo);
}

#[test]
fn seaweedfs_encrypts_with_the_customers_key() {
    the_manual_creates_backups_that_only_their_key_restores(Product::SeaweedFs);
}

#[test]
fn minio_encrypts_with_the_customers_key_without_checksums() {
    let variables = format!("{OTHER_KEY} AWS_REQUEST_CHECKSUM_CALCULATION=when_required");
    let it = back_up_encrypted(Product::MinIo, &variables);
    assert_eq!(it.restored_by(&format!("{variables} {}", it.restore_line(""))), it.contents(1));
}

#[test]
fn minio_encrypts_with_its_own_key() {
    the_servers_key_needs_no_setting_for_a_restore(Product::MinIo, SSE_S3);
}

#[test]
fn seaweedfs_encrypts_with_its_own_key() {
    the_servers_key_needs_no_setting_for_a_restore(Product::SeaweedFs, SSE_S3);
}

#[test]
fn minio_encrypts_with_a_key_from_its_kms() {
    the_servers_key_needs_no_setting_for_a_restore(Product::MinIo, SSE_KMS);
}

#[test]
fn minio_encrypts_with_a_named_key_from_its_kms() {
    let variables = format!("{SSE_KMS} AWS_SSE_KMS_KEY_ID=backups");
    the_servers_key_needs_no_setting_for_a_restore(Product::MinIo, &variables);
}

fn the_manual_creates_backups_that_only_their_key_restores(product: Product) {
    let section = PAGE.split_once("# Encrypted backups").unwrap().1;
    let [create, enable, restore, ..] = &blocks(section, "sh")[..] else { panic!("{section}") };
    let mut it = Deployment::start(product, Endpoint::Https);
    let target = it.target.clone();
    let localize =
        |line: &str| line.replace("s3://bucket/prod", &target).replace("/mnt/safe", "../safe");
    assert!(run(&it.machines.machine(1), &create.join("\n")).0);
    it.run("mkdir ../safe && cp backup.env certs/ca.crt certs/ca.key ../safe");
    it.restart("$(cat backup.env)");
    it.put_large_values();
    it.put(SECRET, 1);
    for line in enable {
        it.run(&localize(line));
    }
    it.put(SECRET, 3);
    it.until_archived();
    let contents = it.contents(1);
    assert!(!it.server.stores_plaintext(SECRET));

    let reason = "the encryption key may be wrong or missing";
    for key in [OTHER_KEY, ""] {
        it.assert_refused(SPARE, &format!("{key} {}", it.restore_line("")), reason);
        for command in ["list", "verify", "now --to"] {
            it.assert_refused(1, &format!("{key} quicraft backup {command} {target}"), reason);
        }
    }
    // A node with another key must not add objects that the original key cannot read.
    it.restart(OTHER_KEY);
    it.put("with-other-key", 1);
    it.until_status(|status| status["errors"].to_string().contains(reason));
    it.assert_refused(1, "quicraft backup now", reason);
    it.stop();
    assert_eq!(it.restored_by(&localize(restore[0])), contents);
}

/// Takes a full backup and archives some writes, with these variables on the node.
fn back_up_encrypted(product: Product, variables: &str) -> Deployment {
    let mut it = Deployment::start(product, Endpoint::Https);
    it.restart(variables);
    it.put_large_values();
    it.put(SECRET, 1);
    it.enable("");
    it.put(SECRET, 3);
    it.until_archived();
    assert!(!it.server.stores_plaintext(SECRET));
    it
}

fn the_servers_key_needs_no_setting_for_a_restore(product: Product, variables: &str) {
    let it = back_up_encrypted(product, variables);
    assert_eq!(it.restored(""), it.contents(1));

    it.run(&format!("quicraft backup now --to {}", it.target));
    assert!(it.server.stores_plaintext(SECRET), "the search finds an unencrypted backup");
}

#[test]
fn a_server_that_does_not_encrypt_receives_no_data() {
    let it = Deployment::start(Product::Rclone, Endpoint::Http);
    it.put(SECRET, 1);
    for variables in [SSE_S3, OTHER_KEY] {
        let line = format!("{variables} quicraft backup now --to {}", it.target);
        it.assert_refused(1, &line, "did not confirm that it encrypted");
    }
    assert!(!it.server.stores_plaintext(SECRET));
}
