//! The signing request sent to an upstream authority. It consists of a CSR and the parameters that cannot be expressed
//! in a CSR.

use std::time::Duration;

use mintmark_identity::key_manager::SigningKey;
use mintmark_identity::pem;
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
/// Maximum length of a common name (RFC 5280 appendix A.1). Trust domain names are ASCII.
const COMMON_NAME_MAX: usize = 64;
/// Length of the uncompressed P-256 point at the end of a SubjectPublicKeyInfo.
const P256_POINT_BYTES: usize = 65;

/// A request for an intermediate CA certificate. It can be constructed only within this crate, and always refers to a
/// freshly generated key.
#[derive(Debug, Clone)]
pub struct SigningRequest {
    csr: Vec<u8>,
    template: IntermediateRequest,
}

impl SigningRequest {
    /// Creates the request for a P-256 key. The alternative key is included only in the template, not in the CSR.
    pub(crate) fn new(
        key: &SigningKey,
        alternative: Option<&SigningKey>,
        trust_domain: &TrustDomain,
        serial: Serial,
        validity: Validity,
        subject: CaSubject,
    ) -> Result<Self, rcgen::Error> {
        let params = ca_parameters(trust_domain, serial, &subject)?;
        Ok(Self {
            csr: params.serialize_request(&CsrKey(key))?.der().to_vec(),
            template: IntermediateRequest {
                trust_domain: trust_domain.clone(),
                public_key_spki: key.spki_der().to_vec(),
                alternative_spki: alternative.map(|key| key.spki_der().to_vec()),
                serial,
                validity,
                subject,
            },
        })
    }

    /// Returns the DER-encoded PKCS#10 request. It contains the subject, the trust domain's SPIFFE ID and the CA
    /// extensions, so an upstream can sign it verbatim.
    #[must_use]
    pub fn csr(&self) -> &[u8] {
        &self.csr
    }

    /// Returns the CSR in PEM.
    #[must_use]
    pub fn csr_pem(&self) -> String {
        pem::encode("CERTIFICATE REQUEST", &self.csr)
    }

    /// Returns the requested lifetime, without the backdate.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        let validity = self.template.validity;
        validity.remaining(validity.issue_time())
    }

    /// Returns the template for the requested certificate. An upstream may override the validity, serial number and
    /// subject, and may omit the SPIFFE ID.
    #[must_use]
    pub fn template(&self) -> &IntermediateRequest {
        &self.template
    }
}

/// Creates the CSR for an offline CA. Offline CAs often require a common name and a path length of 0.
pub(super) fn offline_csr(
    key: &SigningKey,
    trust_domain: &TrustDomain,
    serial: Serial,
    subject: &CaSubject,
) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = ca_parameters(trust_domain, serial, subject)?;
    let mut name = format!("SPIFFE CA of {trust_domain}");
    name.truncate(COMMON_NAME_MAX);
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    Ok(params.serialize_request(&CsrKey(key))?.der().to_vec())
}

fn ca_parameters(
    trust_domain: &TrustDomain,
    serial: Serial,
    subject: &CaSubject,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(subject, serial)?;
    params.subject_alt_names = vec![SanType::URI(trust_domain.id().as_str().try_into()?)];
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Converts `subject` to a certificate's distinguished name.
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
