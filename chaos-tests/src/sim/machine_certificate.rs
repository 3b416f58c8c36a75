//! The certificate with which one node of each history attests, so that it never needs a token.

use node_agent::attestation::registry::AttestationMethod;
use node_agent::attestation::x509pop::X509PopSettings;
use node_agent::config::AttestationEvidence;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
};
use serde_json::{Value, json};

use super::server::TRUST_DOMAIN;
use super::world::WorldState;

pub const CERTIFIED_NODE: &str = "agent-1";
const CA_FILE: &str = "/etc/machines.pem";
const CERTIFICATE_FILE: &str = "/etc/node.pem";
const KEY_FILE: &str = "/etc/node.key";

pub fn provision(world: &mut WorldState) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    for machine in world.machines.values() {
        machine.write_file(CA_FILE, ca.pem());
    }
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    params
        .distinguished_name
        .push(DnType::CommonName, CERTIFIED_NODE);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let node = &world.machines[CERTIFIED_NODE];
    node.write_file(CERTIFICATE_FILE, params.signed_by(&key, &ca).unwrap().pem());
    node.write_file(KEY_FILE, key.serialize_pem());
    let id = format!("spiffe://{TRUST_DOMAIN}/spire/agent/x509pop/{CERTIFIED_NODE}");
    world.agent_ids.insert(CERTIFIED_NODE.to_owned(), id);
}

pub fn configure(config: &mut Value) {
    config["attestation"]["x509pop"] = json!({
        "ca_bundle_paths": [CA_FILE],
        "agent_path_template": "/x509pop/{{ .Subject.CommonName }}",
    });
}

pub fn evidence() -> AttestationEvidence {
    AttestationEvidence::Method(AttestationMethod::X509Pop(X509PopSettings::Files {
        certificate: CERTIFICATE_FILE.into(),
        private_key: KEY_FILE.into(),
        intermediates: None,
    }))
}
