//! Self-signed certificates, virtual-hosted buckets and wrong credentials.

use crate::deployment::Deployment;
use crate::server::{Endpoint, Product};

test_each_server!(
    a_self_signed_certificate_is_accepted_only_if_trusted_and_valid_for_the_host,
    a_virtual_hosted_bucket_is_backed_up_and_restored,
    a_wrong_secret_or_addressing_style_is_explained,
);

fn back_up_and_restore(it: &Deployment) {
    it.put("in-backup", 3);
    it.enable("");
    it.put("in-archive", 3);
    it.until_archived();
    assert_eq!(it.restored(""), it.contents(1));
}

fn a_self_signed_certificate_is_accepted_only_if_trusted_and_valid_for_the_host(product: Product) {
    let it = Deployment::start(product, Endpoint::Https);
    back_up_and_restore(&it);
    let list = format!("quicraft backup list {}", it.target);
    let trusting = |file| format!("AWS_CA_BUNDLE={} {list}", it.server.path(file).display());
    it.server.create_certificate("other");
    it.assert_refused(1, &trusting("other.crt"), "not signed by a trusted CA; set AWS_CA_BUNDLE");
    it.assert_refused(1, &trusting("missing.crt"), "missing.crt: No such file");
    it.assert_refused(1, &format!("AWS_CA_BUNDLE= {list}"), "set AWS_CA_BUNDLE");
    it.assert_refused(1, &list.replace("localhost", "127.0.0.1"), "not valid for 127.0.0.1");
}

fn a_virtual_hosted_bucket_is_backed_up_and_restored(product: Product) {
    let it = Deployment::start(product, Endpoint::VirtualHosted);
    back_up_and_restore(&it);
    it.server.until_count(".snap", |count| count == 1);
}

fn a_wrong_secret_or_addressing_style_is_explained(product: Product) {
    let it = Deployment::start(product, Endpoint::Http);
    for (variable, reason) in [
        ("AWS_SECRET_ACCESS_KEY=another-secret", "check the credentials"),
        ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true", "https://BUCKET.HOST"),
    ] {
        it.assert_refused(1, &format!("{variable} quicraft backup now --to {}", it.target), reason);
    }
}
