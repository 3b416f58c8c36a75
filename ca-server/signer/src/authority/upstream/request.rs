//! The request that an upstream authority receives: a CSR, and the parameters that a CSR cannot carry.

use mintmark_identity::key_manager::SigningKey;
use mintmark_identity::svid::x509::prepare::IntermediateRequest;
use mintmark_identity::svid::x509::subject::DEVELOPMENT_SUBJECT_MARKER;
use mintmark_identity::svid::x509::{CaSubject, Serial};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::Validity;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, IsCa, KeyUsagePurpose,
    SanType,
};

/// The OID of the serialNumber attribute.
const SERIAL_NUMBER: &[u64] = &[2, 5, 4, 5];
/// Length of an uncompressed P-256 point, with which a SubjectPublicKeyInfo ends.
const P256_POINT_BYTES: usize = 65;

/// A request for an intermediate CA certificate. Only this crate creates one, for a key that it has just generated.
#[derive(Debug, Clone)]
pub struct SigningRequest {
    csr: Vec<u8>,
    template: IntermediateRequest,
}

impl SigningRequest {
    /// Creates the request for a P-256 key.
    pub(crate) fn new(
        key: &SigningKey,
        trust_domain: &TrustDomain,
        serial: Serial,
        validity: Validity,
        subject: CaSubject,
    ) -> Result<Self, rcgen::Error> {
        let mut params = CertificateParams::default();
        params.distinguished_name = distinguished_name(&subject, serial)?;
        params.subject_alt_names = vec![SanType::URI(trust_domain.id().as_str().try_into()?)];
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(Self {
            csr: params.serialize_request(&CsrKey(key))?.der().to_vec(),
            template: IntermediateRequest {
                trust_domain: trust_domain.clone(),
                public_key_spki: key.spki_der().to_vec(),
                alternative_spki: None,
                serial,
                validity,
                subject,
            },
        })
    }

    /// Returns the PKCS#10 request in DER. It has the subject, the trust domain's SPIFFE ID and the extensions of a CA,
    /// so an upstream can sign it verbatim.
    #[must_use]
    pub fn csr(&self) -> &[u8] {
        &self.csr
    }

    /// Returns the certificate that the cluster would like. An upstream may shorten the validity, and choose its own
    /// serial number and subject.
    #[must_use]
    pub fn template(&self) -> &IntermediateRequest {
        &self.template
    }
}

/// Returns the name that `subject` has in a certificate.
fn distinguished_name(
    subject: &CaSubject,
    serial: Serial,
) -> Result<DistinguishedName, rcgen::Error> {
    let printable = |text: &str| text.try_into().map(DnValue::PrintableString);
    let mut name = DistinguishedName::new();
    name.push(DnType::CountryName, printable("US")?);
    name.push(DnType::OrganizationName, "Mintmark");
    if *subject == CaSubject::development() {
        name.push(DnType::OrganizationalUnitName, DEVELOPMENT_SUBJECT_MARKER);
    }
    let number = u128::from_be_bytes(*serial.as_bytes()).to_string();
    name.push(DnType::from_oid(SERIAL_NUMBER), printable(&number)?);
    Ok(name)
}

/// Lets `rcgen` sign with a key without exporting it.
struct CsrKey<'a>(&'a SigningKey);

impl rcgen::PublicKeyData for CsrKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        let point = self.0.spki_der().last_chunk::<P256_POINT_BYTES>();
        point.map_or(&[], |point| point)
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

impl rcgen::SigningKey for CsrKey<'_> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature = self.0.sign(message);
        signature.map_err(|_| rcgen::Error::RemoteKeyError)
    }
}
