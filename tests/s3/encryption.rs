//! Server-side encryption, which SeaweedFS implements and rclone ignores.

use harness::documents::{blocks, run};

use crate::deployment::{Deployment, SPARE};
use crate::server::{Endpoint, Product};

const PAGE: &str = include_str!("../../docs/backup.md");
const SSE_S3: &str = "AWS_SERVER_SIDE_ENCRYPTION=AES256";
const OTHER_KEY: &str = "AWS_SERVER_SIDE_ENCRYPTION=sse-c \
    AWS_SSE_CUSTOMER_KEY_BASE64=MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
/// A key prefix that must not appear on the server's disk.
const SECRET: &str = "confidential";

#[test]
fn the_manual_creates_backups_that_only_their_key_restores() {
    let section = PAGE.split_once("# Encrypted backups").unwrap().1;
    let [create, enable, restore, ..] = &blocks(section, "sh")[..] else { panic!("{section}") };
    let mut it = Deployment::start(Product::SeaweedFs, Endpoint::Https);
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

#[test]
fn backups_with_the_servers_key_are_restored_without_a_setting() {
    let mut it = Deployment::start(Product::SeaweedFs, Endpoint::Http);
    it.restart(SSE_S3);
    it.put_large_values();
    it.put(SECRET, 1);
    it.enable("");
    it.put(SECRET, 3);
    it.until_archived();
    assert!(!it.server.stores_plaintext(SECRET));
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
