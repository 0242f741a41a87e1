//! Verifies generated client chains, and compares the results with those of etcd 3.7 in
//! `chains.txt`, which `tests/long/etcd_api/chains.rs` records.

use harness::chains::{Chain, pem};
use quicraft::tls::{External, ExternalFiles, common_name, describe};
use rustls::pki_types::{CertificateDer, UnixTime};

#[test]
fn generated_chains_have_the_recorded_results_or_a_reason() {
    let dir = tempfile::tempdir().unwrap();
    let files = ExternalFiles { ca: Some(dir.path().join("ca.crt")), ..Default::default() };
    let recorded = include_str!("chains.txt").lines().map(|line| line.split_once(' ').unwrap());
    let generate = |(seed, result): (&str, _)| (Chain::generate(seed.parse().unwrap()), result);
    let chains: Vec<_> = recorded.map(generate).collect();
    assert!(!chains.is_empty());
    let trusted: String = chains.iter().map(|(chain, _)| pem(&chain.trusted)).collect();
    std::fs::write(files.ca.as_ref().unwrap(), trusted).unwrap();
    let external = External::load(&files).unwrap();

    for (Chain { seed, presented, .. }, expected) in chains {
        let chain: Vec<_> = presented.into_iter().map(CertificateDer::from).collect();
        match external.verify_client(&chain[0], &chain[1..], UnixTime::now()) {
            Ok(()) => {
                let is_user = common_name(&chain[0]).is_some_and(|it| Chain::USERS.contains(&&*it));
                assert_eq!(if is_user { "user" } else { "unknown" }, expected, "seed {seed}");
            }
            Err(error) => {
                let reason = describe(&error);
                let is_explained = Chain::DIFFERENCES.iter().any(|it| reason.contains(it));
                assert!(expected == "rejected" || is_explained, "seed {seed}: {reason}");
            }
        }
    }
}
