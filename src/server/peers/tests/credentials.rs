//! Credentials with which every handshake has the same size, as a deterministic run requires. The
//! length of an ECDSA signature varies, so the keys use Ed25519.

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType};
use rustls::pki_types::PrivateKeyDer;

use crate::pki::{Credentials, Identity, node_dns_name};

pub(super) struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    pub(super) fn new() -> Ca {
        let mut params = params(&format!("quicraft://{CLUSTER}/ca"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, "CA");
        Ca(CertifiedIssuer::self_signed(params, key()).unwrap())
    }

    pub(super) fn issue_node(&self, name: &str) -> Credentials {
        let mut params = params(&Identity::node(CLUSTER, name).to_string());
        let dns_name = node_dns_name(CLUSTER, name).try_into().unwrap();
        params.subject_alt_names.push(SanType::DnsName(dns_name));
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        let key = key();
        let chain = vec![params.signed_by(&key, &self.0).unwrap().der().clone()];
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        Credentials::assemble(&[self.0.der().clone()], chain, key).unwrap()
    }
}

fn params(uri: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.subject_alt_names.push(SanType::URI(uri.try_into().unwrap()));
    params.serial_number = Some(1.into());
    params
}

fn key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap()
}

const CLUSTER: &str = "model-00000000";
