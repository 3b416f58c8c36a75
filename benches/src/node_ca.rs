//! Node certificates for `x509pop` attestation.
//!
//! Unlike join tokens they need no call to the server, and they give all nodes a common selector, as Kubernetes does.

use anyhow::Result;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair,
    KeyUsagePurpose, SanType,
};

/// The value of `agent_path_template` on the servers.
pub const AGENT_PATH_TEMPLATE: &str = "/x509pop/{{ .Subject.CommonName }}";
/// A node selector that every certificate yields.
pub const ALL_NODES_SELECTOR: &str = "x509pop:san:group:all";

pub struct NodeCa(CertifiedIssuer<'static, KeyPair>);

pub struct NodeCertificate {
    pub agent_id: String,
    pub certificate: Certificate,
    pub key: KeyPair,
}

impl NodeCa {
    pub fn generate() -> Result<Self> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "nodes");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
        Ok(Self(issuer))
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    pub fn issue(&self, trust_domain: &str, name: &str) -> Result<NodeCertificate> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let group = format!("x509pop://{trust_domain}/group/all");
        params.subject_alt_names = vec![SanType::URI(group.try_into()?)];
        let key = KeyPair::generate()?;
        Ok(NodeCertificate {
            agent_id: format!("spiffe://{trust_domain}/spire/agent/x509pop/{name}"),
            certificate: params.signed_by(&key, &self.0)?,
            key,
        })
    }
}
