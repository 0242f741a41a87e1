//! One test for each rule. `tests/etcd/chains.rs` compares their combinations with etcd.

use harness::chains::{
    ANY_USAGE, BASIC_CONSTRAINTS, CLIENT_AUTH, EXTENDED_KEY_USAGE, KEY_USAGE, NAME_CONSTRAINTS,
    NAMES, POLICIES, POLICY_CONSTRAINTS, SERVER_AUTH, Template, UNKNOWN, basic_constraints, der,
    sequence,
};

use super::*;

fn verify(trusted: &[Vec<u8>], chain: &[Vec<u8>], side: Side) -> Result<usize, CertificateError> {
    let roots = Roots::new(trusted.iter().cloned().map(Into::into));
    let chain: Vec<_> = chain.iter().map(|it| CertificateDer::from(&it[..])).collect();
    roots.verify(&chain[0], &chain[1..], side, UnixTime::now()).map(|path| path.len())
}

/// The defect of a client chain with a root, an intermediate CA and a leaf.
fn defect([root, intermediate, leaf]: [&Template; 3]) -> Option<ChainError> {
    let chain = [leaf.signed_by(intermediate), intermediate.signed_by(root)];
    let error = verify(&[root.self_signed()], &chain, Side::Client).err()?;
    Some(ChainError::of(&error).expect("the error is a defect of the chain"))
}

#[test]
fn a_root_is_checked_like_any_other_issuer() {
    let ca = || Template::ca("issuer");
    let server_only = sequence([SERVER_AUTH]);
    let only_other_hosts = sequence([der(0xa0, &sequence([der(0x82, b"other.test")]))]);
    let leaf = Template::leaf("app").with(NAMES, false, sequence([der(0x82, b"app.test")]));
    let valid = Template::ca("valid");
    assert_eq!(defect([&ca(), &valid, &leaf]), None);
    for (issuer, expected) in [
        (Template::leaf("issuer"), Defect::NotCa),
        (ca().with(BASIC_CONSTRAINTS, true, basic_constraints(false, None)), Defect::NotCa),
        (Template { days: [-9, -2], ..ca() }, Defect::Expired),
        (Template { days: [2, 9], ..ca() }, Defect::NotYetValid),
        (ca().with(KEY_USAGE, true, der(3, &[7, 0x80])), Defect::KeyUsage),
        (ca().with(EXTENDED_KEY_USAGE, false, server_only), Defect::ExtendedKeyUsage(Side::Client)),
        (ca().with(UNKNOWN, true, der(5, &[])), Defect::CriticalExtension),
        (ca().with(NAME_CONSTRAINTS, true, only_other_hosts), Defect::NameConstraint),
    ] {
        assert_eq!(defect([&issuer, &valid, &leaf]), Some(expected.at(Position::Root)));
        assert_eq!(defect([&valid, &issuer, &leaf]), Some(expected.at(Position::Intermediate)));
    }
    let limited = ca().with(BASIC_CONSTRAINTS, true, basic_constraints(true, Some(0)));
    assert_eq!(defect([&limited, &valid, &leaf]), Some(Defect::PathLength.at(Position::Root)));
    assert_eq!(defect([&valid, &limited, &leaf]), None);
}

#[test]
fn a_trusted_client_certificate_is_accepted_and_issues_nothing() {
    let app = Template::leaf("app");
    for trusted in [[app.self_signed()], [app.signed_by(&Template::ca("unknown"))]] {
        assert_eq!(verify(&trusted, &trusted, Side::Client), Ok(1));
        let issued = [Template::leaf("root").signed_by(&app), trusted[0].clone()];
        assert!(verify(&trusted, &issued, Side::Client).is_err());
        assert_eq!(issuer_defect(&trusted[0], Side::Client, UnixTime::now()), Some(Defect::NotCa));
    }
    let expired = [Template { days: [-9, -2], ..app }.self_signed()];
    assert_eq!(verify(&expired, &expired, Side::Client), Err(CertificateError::Expired));
}

#[test]
fn a_version_1_certificate_issues_only_as_a_self_signed_root() {
    let old = Template { version: 1, ..Template::leaf("old") };
    let chain = [Template { version: 1, ..Template::leaf("app") }.signed_by(&old)];
    assert_eq!(verify(&[old.self_signed()], &chain, Side::Client), Ok(2));
    let error = verify(&[old.signed_by(&Template::ca("ca"))], &chain, Side::Client).unwrap_err();
    assert_eq!(ChainError::of(&error), Some(Defect::Version1.at(Position::Root)));
}

#[test]
fn a_renewed_ca_is_found_next_to_its_expired_certificate_in_any_order() {
    let [root, upper, lower] = ["root", "upper", "lower"].map(Template::ca);
    let expired = |ca: &Template| Template { days: [-9, -2], ..ca.clone() };
    let trusted = [expired(&root).self_signed(), root.self_signed()];
    let mut chain = vec![Template::leaf("app").signed_by(&lower), upper.signed_by(&root)];
    chain.extend([expired(&lower).signed_by(&upper), lower.signed_by(&upper), root.self_signed()]);
    for _ in 1..chain.len() {
        chain[1..].rotate_left(1);
        assert_eq!(verify(&trusted, &chain, Side::Client), Ok(4));
    }
}

#[test]
fn a_ca_with_a_trusted_name_and_another_key_is_unknown() {
    let (trusted, other) = (Template::ca("ca"), Template { days: [-9, -2], ..Template::ca("ca") });
    let chain = [Template::leaf("app").signed_by(&other), other.self_signed()];
    let verified = verify(&[trusted.self_signed()], &chain, Side::Client);
    assert_eq!(verified, Err(CertificateError::UnknownIssuer));
}

#[test]
fn the_extended_key_usage_must_allow_the_side() {
    for (usage, allowed) in
        [(CLIENT_AUTH, [true, false]), (SERVER_AUTH, [false, true]), (ANY_USAGE, [true, true])]
    {
        let ca = Template::ca("ca").with(EXTENDED_KEY_USAGE, false, sequence([usage]));
        let (trusted, chain) = ([ca.self_signed()], [Template::leaf("app").signed_by(&ca)]);
        let sides = [Side::Client, Side::Server];
        assert_eq!(sides.map(|side| verify(&trusted, &chain, side).is_ok()), allowed);
    }
}

#[test]
fn policies_matter_only_if_a_ca_requires_one() {
    let with_policy = |it: Template, number| {
        it.with(POLICIES, true, sequence([sequence([der(6, &[0x88, 0x37, number])])]))
    };
    let (root, lenient) = (Template::ca("root"), with_policy(Template::ca("ca"), 1));
    let strict = lenient.clone().with(POLICY_CONSTRAINTS, true, sequence([der(0x80, &[0])]));
    let [same, other] = [1, 2].map(|number| with_policy(Template::leaf("app"), number));
    assert_eq!(defect([&root, &lenient, &other]), None);
    assert_eq!(defect([&root, &strict, &same]), None);
    assert_eq!(defect([&root, &strict, &other]), Some(Defect::Policy.at(Position::Leaf)));
}

#[test]
fn a_weak_key_or_signature_is_named() {
    let modulus = der(2, &[&[0][..], &[0xc1; 128]].concat());
    let key = [vec![0], sequence([modulus, der(2, &[1, 0, 1])])].concat();
    let algorithm = der(0x30, &rustls::pki_types::alg_id::RSA_ENCRYPTION);
    let public_key = Some(sequence([algorithm, der(3, &key)]));
    let weak = Template { public_key, ..Template::ca("weak") };
    let [root, ca, leaf] = ["root", "ca", "app"].map(Template::ca);
    assert_eq!(defect([&root, &ca, &weak]), Some(Defect::ShortKey.at(Position::Leaf)));
    assert_eq!(defect([&weak, &ca, &leaf]), Some(Defect::ShortKey.at(Position::Root)));
    let sha1 = Template { algorithm: Some(b"\x2a\x86\x48\xce\x3d\x04\x01"), ..Template::ca("old") };
    assert_eq!(defect([&root, &ca, &sha1]), Some(Defect::Algorithm.at(Position::Leaf)));
    assert_eq!(defect([&sha1, &ca, &leaf]), None, "the signature of a root is not used");
}

#[test]
fn the_search_among_cas_that_sign_each_other_is_bounded() {
    let cas = ["a", "b", "c", "d", "e", "f"].map(Template::ca);
    let mut chain = vec![Template::leaf("app").signed_by(&cas[0])];
    chain.extend(cas.iter().flat_map(|ca| cas.iter().map(|issuer| ca.signed_by(issuer))));
    let error = verify(&[], &chain, Side::Client).unwrap_err();
    assert_eq!(ChainError::of(&error), Some(Defect::TooComplex.at(Position::Leaf)));
}

#[test]
fn no_changed_byte_of_a_chain_is_accepted() {
    let [root, ca] = ["root", "ca"].map(Template::ca);
    let trusted = [root.self_signed()];
    let chain = [Template::leaf("app").signed_by(&ca), ca.signed_by(&root)];
    for (i, offset) in (0..2).flat_map(|i| (0..chain[i].len()).map(move |offset| (i, offset))) {
        let mut changed = chain.clone();
        changed[i][offset] ^= 1 << (offset % 8);
        assert!(verify(&trusted, &changed, Side::Client).is_err(), "{i}: {offset}");
    }
}
