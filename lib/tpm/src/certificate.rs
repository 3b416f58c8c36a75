//! Extracts EK certificates from NV storage or a file, and verifies that they were issued by a manufacturer's CA.
//!
//! A certificate proves only that a key belongs to a genuine TPM. Whether the node may join is determined by its
//! enrolment. Web PKI validators reject many genuine EK certificates because of their critical extensions or encoding,
//! so this module checks only the key, the issuer names, the signatures, and that each intermediate is a CA. Validity
//! periods are ignored, because an EK certificate cannot be renewed and often outlives its issuer.

use der::Decode as _;
use der::asn1::AnyRef;
use der::oid::AssociatedOid as _;
use mintmark_identity::pem;
use mintmark_identity::svid::x509::structure::{CertificateParts, PublicKeyParts};
use x509_cert::ext::pkix::BasicConstraints;

use crate::key::{EndorsementKey, KeyType};

/// Maximum number of certificates that a node presents.
pub const CERTIFICATES_MAX: usize = 6;
/// Maximum number of signatures verified for one node.
const SIGNATURES_MAX: usize = 16;
/// Length of the longest header that precedes a certificate in NV storage.
const HEADER_MAX: usize = 7;

/// Splits the contents of NV indices into DER certificates, skipping any TPM 1.2 header and trailing padding.
#[must_use]
pub fn split_certificates(stored: &[u8]) -> Vec<&[u8]> {
    let mut starts = stored.windows(2).take(HEADER_MAX + 1);
    let start = starts.position(|pair| pair == [0x30, 0x82]);
    let mut rest = start.and_then(|at| stored.get(at..)).unwrap_or_default();
    let mut certificates = Vec::new();
    while let [0x30, 0x82, high, low, ..] = *rest {
        let length = 4 + usize::from(u16::from_be_bytes([high, low]));
        let Some((certificate, after)) = rest.split_at_checked(length) else {
            break;
        };
        certificates.push(certificate);
        rest = after;
    }
    certificates
}

/// Parses a file with an EK certificate and its intermediates, in PEM or DER format.
fn parse_file(content: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    let in_der = split_certificates(content);
    let chain: Vec<Vec<u8>> = if in_der.is_empty() {
        let in_pem = pem::parse_certificates(content).map_err(|error| error.to_string())?;
        in_pem.iter().map(|der| der.to_vec()).collect()
    } else {
        in_der.into_iter().map(<[u8]>::to_vec).collect()
    };
    if chain.is_empty() {
        Err("it contains no certificate in PEM or DER format".to_owned())
    } else if chain.len() > CERTIFICATES_MAX {
        Err(format!("it has more than {CERTIFICATES_MAX} certificates"))
    } else if parse_all(&chain).len() < chain.len() {
        Err("it contains a malformed certificate".to_owned())
    } else {
        Ok(chain)
    }
}

/// Parses such a file, and puts the certificate of `key` first.
pub(crate) fn chain_in_file(content: &[u8], key: &EndorsementKey) -> Result<Vec<Vec<u8>>, String> {
    let mut chain = parse_file(content)?;
    let leaf = parse_all(&chain).iter().position(|one| certifies(one, key));
    let key_type = key.key_type();
    let leaf = leaf.ok_or_else(|| format!("it is not for this TPM's {key_type} key"))?;
    chain.swap(0, leaf);
    Ok(chain)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EkCertificateError {
    #[error("the TPM has no certificate for its {0} endorsement key")]
    Missing(KeyType),
    #[error("the EK certificate is malformed")]
    Malformed,
    #[error("the EK certificate is for another key")]
    OtherKey,
    #[error("the EK certificate was not issued by a configured manufacturer CA")]
    UnknownIssuer,
}

/// Verifies that `presented[0]` certifies `key` and chains to one of `authorities` through the other presented
/// certificates. Authorities do not have to be self-signed.
///
/// # Errors
/// See [`EkCertificateError`].
pub fn verify(
    key: &EndorsementKey,
    presented: &[Vec<u8>],
    authorities: &[impl AsRef<[u8]>],
) -> Result<(), EkCertificateError> {
    let (leaf, intermediates) = presented
        .split_first()
        .ok_or(EkCertificateError::Missing(key.key_type()))?;
    let mut child = CertificateParts::parse(leaf).map_err(|_| EkCertificateError::Malformed)?;
    if !certifies(&child, key) {
        return Err(EkCertificateError::OtherKey);
    }
    let authorities = parse_all(authorities);
    let mut intermediates = parse_all(intermediates);
    intermediates.retain(is_ca);
    let mut signatures = 0;
    loop {
        let mut is_issuer = |candidate: &CertificateParts<'_>| {
            candidate.tbs.subject == child.tbs.issuer && {
                signatures += 1;
                signatures <= SIGNATURES_MAX && is_signed_by(&child, candidate)
            }
        };
        if authorities.iter().any(&mut is_issuer) {
            return Ok(());
        }
        let next = intermediates.iter().position(is_issuer);
        child = intermediates.swap_remove(next.ok_or(EkCertificateError::UnknownIssuer)?);
    }
}

/// Compares only the key itself, because some manufacturers label an RSA key as RSAES-OAEP.
fn certifies(certificate: &CertificateParts<'_>, key: &EndorsementKey) -> bool {
    let spki = key.spki();
    let key_bits = |spki| PublicKeyParts::parse(spki).ok().map(|parts| parts.key);
    key_bits(certificate.tbs.spki).is_some_and(|bits| Some(bits) == key_bits(&spki))
}

fn parse_all(certificates: &[impl AsRef<[u8]>]) -> Vec<CertificateParts<'_>> {
    let parsed = certificates.iter().map(AsRef::as_ref);
    parsed.flat_map(CertificateParts::parse).collect()
}

fn is_ca(certificate: &CertificateParts<'_>) -> bool {
    let extension = certificate.tbs.extension(BasicConstraints::OID);
    let constraints = extension.and_then(|found| BasicConstraints::from_der(found.value).ok());
    constraints.is_some_and(|constraints| constraints.ca)
}

fn is_signed_by(child: &CertificateParts<'_>, issuer: &CertificateParts<'_>) -> bool {
    let (Ok(key), Ok(used)) = (
        PublicKeyParts::parse(issuer.tbs.spki),
        AnyRef::from_der(child.signature_algorithm),
    ) else {
        return false;
    };
    webpki::ALL_VERIFICATION_ALGS.iter().any(|algorithm| {
        algorithm.signature_alg_id().as_ref() == used.value()
            && key.has_algorithm(&algorithm.public_key_alg_id())
            && algorithm
                .verify_signature(key.key, child.tbs.der, child.signature)
                .is_ok()
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{
        CertificateParams, CustomExtension, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
        PublicKeyData as _,
    };

    use super::*;

    struct Party {
        params: CertificateParams,
        key: KeyPair,
    }

    impl Party {
        fn ca(name: &str) -> Self {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            let key = KeyPair::generate().unwrap();
            Self { params, key }
        }

        /// Has an empty subject, critical extensions that web PKI validators reject, and has expired.
        fn endorsement_key() -> Self {
            let mut party = Self::ca("");
            party.params.is_ca = IsCa::NoCa;
            party.params.distinguished_name = DistinguishedName::new();
            party.params.not_after = rcgen::date_time_ymd(2015, 1, 1);
            let directory_name = b"\x30\x1a\xa4\x18\x30\x16\x31\x14\x30\x12\
                                   \x06\x05\x67\x81\x05\x02\x01\x0c\x09id:494658";
            let any_policy = b"\x30\x08\x30\x06\x06\x04\x55\x1d\x20\x00";
            for (arc, value) in [(17, &directory_name[..]), (32, &any_policy[..])] {
                let oid = [2, 5, 29, arc];
                let mut extension = CustomExtension::from_oid_content(&oid, value.to_vec());
                extension.set_criticality(true);
                party.params.custom_extensions.push(extension);
            }
            party
        }

        fn issued_by(&self, issuer: &Self) -> Vec<u8> {
            let issuer = Issuer::from_params(&issuer.params, &issuer.key);
            let certificate = self.params.signed_by(&self.key, &issuer).unwrap();
            certificate.der().to_vec()
        }

        fn public(&self) -> EndorsementKey {
            EndorsementKey::from_spki(&self.key.subject_public_key_info()).unwrap()
        }
    }

    #[test]
    fn intermediates_come_from_the_tpm_in_any_order_or_from_the_configuration() {
        let [root, upper, lower] = ["root", "upper", "lower"].map(Party::ca);
        let ek = Party::endorsement_key();
        let (leaf, lower) = (ek.issued_by(&lower), lower.issued_by(&upper));
        let (upper, root) = (upper.issued_by(&root), root.issued_by(&root));
        let check = |presented: &[&Vec<u8>], authority: &Vec<u8>| {
            let presented: Vec<_> = presented.iter().copied().cloned().collect();
            verify(&ek.public(), &presented, &[authority])
        };
        assert_eq!(check(&[&leaf, &lower, &upper], &root), Ok(()));
        assert_eq!(check(&[&leaf, &upper, &lower], &root), Ok(()));
        assert_eq!(check(&[&leaf], &lower), Ok(()));
        let unknown = Err(EkCertificateError::UnknownIssuer);
        assert_eq!(check(&[&leaf, &upper], &root), unknown);
    }

    #[test]
    fn a_certificate_needs_the_right_key_and_a_real_issuer() {
        use EkCertificateError::{Malformed, Missing, OtherKey, UnknownIssuer};
        let [root, namesake, mut not_a_ca] = ["root", "root", "leaf"].map(Party::ca);
        not_a_ca.params.is_ca = IsCa::ExplicitNoCa;
        let ek = Party::endorsement_key();
        for (presented, expected) in [
            (vec![], Missing(KeyType::EcP256)),
            (vec![vec![0x30, 0]], Malformed),
            (vec![Party::endorsement_key().issued_by(&root)], OtherKey),
            (
                vec![ek.issued_by(&namesake), namesake.issued_by(&namesake)],
                UnknownIssuer,
            ),
            (
                vec![ek.issued_by(&not_a_ca), not_a_ca.issued_by(&root)],
                UnknownIssuer,
            ),
        ] {
            let result = verify(&ek.public(), &presented, &[root.issued_by(&root)]);
            assert_eq!(result, Err(expected));
        }
    }

    #[test]
    fn a_file_has_the_keys_chain_in_pem_or_der_and_in_any_order() {
        let (root, ek) = (Party::ca("root"), Party::endorsement_key());
        let chain = [ek.issued_by(&root), root.issued_by(&root)];
        let reversed = pem::encode_certificates(chain.iter().rev());
        let from_windows = format!("\u{feff}{}", reversed.replace('\n', "\r\n"));
        for content in [chain.concat(), reversed.clone().into(), from_windows.into()] {
            assert_eq!(chain_in_file(&content, &ek.public()).unwrap(), chain);
        }
        for (content, expected) in [
            (b"<html>Not Found</html>".to_vec(), "no certificate"),
            (reversed.repeat(4).into(), "more than 6"),
            (vec![0x30, 0x82, 0, 1, 0], "malformed"),
            (
                Party::endorsement_key().issued_by(&root),
                "not for this TPM",
            ),
        ] {
            let problem = chain_in_file(&content, &ek.public()).unwrap_err();
            assert!(problem.contains(expected), "{problem}");
        }
    }

    #[test]
    fn headers_and_padding_are_removed() {
        let root = Party::ca("root");
        let der = root.issued_by(&root);
        let der = der.as_slice();
        for header in [
            &b""[..],
            b"\x10\x01\0\x03\x30",
            b"\x10\x01\0\x03\x30\x10\x02",
        ] {
            for padding in [&[][..], &[0; 40], &[0xff; 40], &der[..50]] {
                let stored = [header, der, der, padding].concat();
                assert_eq!(split_certificates(&stored), [der, der]);
            }
        }
        assert!(split_certificates(&[0xff; 1600]).is_empty());
    }
}
