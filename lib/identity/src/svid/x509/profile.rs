//! Mintmark's certificate profiles: the exact TBSCertificate of authorities and leaves, and a lint that checks it
//! before it is signed (`prepare`).
//!
//! The lint decodes the bytes independently of the encoder, so it can catch encoder bugs, and vice versa.

use std::sync::LazyLock;

use der::asn1::{BitString, ObjectIdentifier};
use der::{Encode as _, Tag, TagNumber};
use rustls_pki_types::alg_id;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, KeyUsages};
use x509_cert::time::Time;

use super::certificate::{
    AUTHORITY_KEY_IDENTIFIER, BASIC_CONSTRAINTS, CLIENT_AUTH, CertificateContent,
    EXTENDED_KEY_USAGE, KEY_USAGE, SERVER_AUTH, SUBJECT_ALT_NAME, SUBJECT_KEY_IDENTIFIER,
};
use super::serial::Serial;
use super::structure::{
    CertificateError, PublicKeyParts, TbsParts, VERSION_3, encode_element, encode_extension,
    encode_sequence,
};
use crate::clock::Timestamp;
use crate::hybrid::{
    ALT_SIGNATURE_ALGORITHM, ALT_SIGNATURE_VALUE, AlternativeAlgorithm,
    SUBJECT_ALT_PUBLIC_KEY_INFO, non_critical_extension,
};
use crate::key_manager::{KeyAlgorithm, spki_sha256};
use crate::validity::Validity;

/// Length of a key identifier (RFC 7093 section 2, method 1).
const KEY_ID_LENGTH: usize = 20;

/// The latest time that a certificate can represent, 9999-12-31T23:59:59Z (RFC 5280 section 4.1.2.5). UTCTime ends at
/// 2049-12-31T23:59:59Z.
const LAST_SECOND: i64 = 253_402_300_799;

/// The kind of a certificate.
pub(crate) enum CertificateProfile<'a> {
    /// A CA certificate for a trust domain.
    Authority {
        /// The authority's own key for alternative signatures.
        alternative_spki: Option<&'a [u8]>,
    },
    /// An end-entity certificate.
    Leaf {
        /// Additional DNS SANs.
        dns_names: &'a [String],
    },
}

/// The contents of a TBSCertificate.
pub(crate) struct CertificateDraft<'a> {
    pub profile: CertificateProfile<'a>,
    /// The SPIFFE ID.
    pub uri: &'a str,
    pub serial: Serial,
    pub validity: Validity,
    pub subject: &'a [u8],
    pub spki: &'a [u8],
    pub issuer: &'a [u8],
    /// `None` for a self-signed certificate, where RFC 5280 section 4.2.1.1 allows omitting it.
    pub issuer_key_id: Option<&'a [u8]>,
    pub native_algorithm: KeyAlgorithm,
    pub alternative_algorithm: Option<AlternativeAlgorithm>,
}

/// A violation of Mintmark's own profile, which indicates a bug in the issuer that was caught before signing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProfileMismatch {
    /// The encoded certificate cannot be parsed.
    #[error("cannot parse the generated certificate")]
    Unreadable(#[from] CertificateError),
    /// The encoded certificate differs from the request.
    #[error("certificate violates its profile: {0}")]
    RuleViolated(&'static str),
}

/// Computes a key identifier: the first 160 bits of the SHA-256 hash of the key bits.
pub(crate) fn compute_key_id(spki: &[u8]) -> der::Result<Vec<u8>> {
    let key = PublicKeyParts::parse(spki)?;
    Ok(spki_sha256(key.key)
        .iter()
        .take(KEY_ID_LENGTH)
        .copied()
        .collect())
}

/// Returns true if the period is non-empty and in whole seconds between 1970 and 9999.
pub(crate) fn is_encodable(validity: Validity) -> bool {
    let whole = |t: Timestamp| t == t.floor_to_second();
    validity.not_before < validity.not_after
        && validity.not_before >= Timestamp::UNIX_EPOCH
        && validity.not_after.unix_secs() <= LAST_SECOND
        && whole(validity.not_before)
        && whole(validity.not_after)
}

/// Builds the TBSCertificate, without the alternative signature.
pub(crate) fn build_tbs(draft: &CertificateDraft<'_>) -> der::Result<Vec<u8>> {
    let extensions = extensions(draft)?;
    let extensions: Vec<&[u8]> = extensions.iter().map(Vec::as_slice).collect();
    let validity = encode_sequence(&[
        &time(draft.validity.not_before)?.to_der()?,
        &time(draft.validity.not_after)?.to_der()?,
    ])?;
    encode_sequence(&[
        VERSION_3,
        &draft.serial.to_der()?,
        &native_algorithm_identifier(draft.native_algorithm)?,
        draft.issuer,
        &validity,
        draft.subject,
        draft.spki,
        &encode_element(
            TagNumber(3).context_specific(true),
            &[&encode_sequence(&extensions)?],
        )?,
    ])
}

/// Encodes the signature AlgorithmIdentifier for a native key of this type.
pub(crate) fn native_algorithm_identifier(native: KeyAlgorithm) -> der::Result<Vec<u8>> {
    encode_sequence(&[native.verification_algorithm().signature_alg_id().as_ref()])
}

fn time(at: Timestamp) -> der::Result<Time> {
    let seconds = u64::try_from(at.unix_secs()).unwrap_or_default();
    let date = der::DateTime::from_unix_duration(std::time::Duration::from_secs(seconds))?;
    // UTCTime until 2049, GeneralizedTime from 2050 on.
    Ok(Time::from(date))
}

/// The key usage and basic constraints extensions, which are identical in all leaves except those with RSA keys.
static LEAF_USAGE_EXTENSIONS: LazyLock<der::Result<Vec<u8>>> =
    LazyLock::new(|| leaf_usage_extensions(false));

fn is_rsa(spki: &[u8]) -> bool {
    PublicKeyParts::parse(spki).is_ok_and(|key| key.has_algorithm(&alg_id::RSA_ENCRYPTION))
}

/// RSA key transport in TLS 1.2 needs keyEncipherment, which RFC 8813 and RFC 9881 forbid for EC and ML-DSA keys. SPIRE
/// also sets keyAgreement, which only static Diffie-Hellman needs.
fn leaf_key_usage(is_rsa: bool) -> KeyUsage {
    KeyUsage(match is_rsa {
        true => KeyUsages::DigitalSignature | KeyUsages::KeyEncipherment,
        false => KeyUsages::DigitalSignature.into(),
    })
}

fn leaf_usage_extensions(is_rsa: bool) -> der::Result<Vec<u8>> {
    let usage = leaf_key_usage(is_rsa);
    let roles = ExtendedKeyUsage(vec![SERVER_AUTH, CLIENT_AUTH]);
    Ok([
        critical_extension(KEY_USAGE, &usage.to_der()?)?,
        non_critical_extension(EXTENDED_KEY_USAGE, &roles.to_der()?)?,
        basic_constraints_extension(false)?,
    ]
    .concat())
}

fn basic_constraints_extension(is_ca: bool) -> der::Result<Vec<u8>> {
    let constraints = BasicConstraints {
        ca: is_ca,
        path_len_constraint: None,
    };
    critical_extension(BASIC_CONSTRAINTS, &constraints.to_der()?)
}

/// Encodes the extensions as pieces to be concatenated.
fn extensions(draft: &CertificateDraft<'_>) -> der::Result<Vec<Vec<u8>>> {
    let mut list = Vec::new();
    match draft.profile {
        CertificateProfile::Authority { .. } => {
            // Omit the EKU, because verifiers interpret it inconsistently on a CA (X509-SVID section 4.4). Omit name
            // constraints, because rustls rejects any chain with a URI name constraint.
            let usage = KeyUsage(KeyUsages::KeyCertSign | KeyUsages::CRLSign);
            list.push(basic_constraints_extension(true)?);
            list.push(critical_extension(KEY_USAGE, &usage.to_der()?)?);
        }
        CertificateProfile::Leaf { .. } if is_rsa(draft.spki) => {
            list.push(leaf_usage_extensions(true)?)
        }
        CertificateProfile::Leaf { .. } => list.push(LEAF_USAGE_EXTENSIONS.clone()?),
    }
    let subject_key_id = encode_element(Tag::OctetString, &[&compute_key_id(draft.spki)?])?;
    list.push(non_critical_extension(
        SUBJECT_KEY_IDENTIFIER,
        &subject_key_id,
    )?);
    if let Some(id) = draft.issuer_key_id {
        list.push(non_critical_extension(
            AUTHORITY_KEY_IDENTIFIER,
            &authority_key_identifier(id)?,
        )?);
    }
    let names = alt_names(draft)?;
    list.push(if is_empty_name(draft.subject) {
        critical_extension(SUBJECT_ALT_NAME, &names)?
    } else {
        non_critical_extension(SUBJECT_ALT_NAME, &names)?
    });
    if let CertificateProfile::Authority {
        alternative_spki: Some(spki),
    } = draft.profile
    {
        list.push(non_critical_extension(SUBJECT_ALT_PUBLIC_KEY_INFO, spki)?);
    }
    if let Some(alternative) = draft.alternative_algorithm {
        list.push(non_critical_extension(
            ALT_SIGNATURE_ALGORITHM,
            &alternative.algorithm_identifier_der()?,
        )?);
    }
    Ok(list)
}

/// Encodes an alternative signature as altSignatureValue (extension 74).
pub(crate) fn encode_alternative_signature_extension(signature: &[u8]) -> der::Result<Vec<u8>> {
    non_critical_extension(
        ALT_SIGNATURE_VALUE,
        &BitString::from_bytes(signature)?.to_der()?,
    )
}

fn critical_extension(oid: ObjectIdentifier, value: &[u8]) -> der::Result<Vec<u8>> {
    encode_extension(oid, true, value)
}

fn authority_key_identifier(id: &[u8]) -> der::Result<Vec<u8>> {
    encode_sequence(&[&encode_element(
        TagNumber(0).context_specific(false),
        &[id],
    )?])
}

fn alt_names(draft: &CertificateDraft<'_>) -> der::Result<Vec<u8>> {
    let mut names = vec![encode_element(
        TagNumber(6).context_specific(false),
        &[draft.uri.as_bytes()],
    )?];
    if let CertificateProfile::Leaf { dns_names } = draft.profile {
        for name in dns_names {
            names.push(encode_element(
                TagNumber(2).context_specific(false),
                &[name.as_bytes()],
            )?);
        }
    }
    let names: Vec<&[u8]> = names.iter().map(Vec::as_slice).collect();
    encode_sequence(&names)
}

fn is_empty_name(name: &[u8]) -> bool {
    name == [0x30, 0x00]
}

/// Parses a TBSCertificate and checks it against the draft.
pub(crate) fn check_profile(
    tbs: &[u8],
    draft: &CertificateDraft<'_>,
) -> Result<(), ProfileMismatch> {
    let parts = TbsParts::parse(tbs)?;
    let content = CertificateContent::parse(&parts)?;
    lint_fields(&parts, &content, draft)?;
    lint_usage(&parts, &content, draft)?;
    lint_names(&parts, &content, draft)?;
    lint_alternative(&parts, draft)
}

fn rule(holds: bool, text: &'static str) -> Result<(), ProfileMismatch> {
    if holds {
        Ok(())
    } else {
        Err(ProfileMismatch::RuleViolated(text))
    }
}

fn lint_fields(
    parts: &TbsParts<'_>,
    content: &CertificateContent<'_>,
    draft: &CertificateDraft<'_>,
) -> Result<(), ProfileMismatch> {
    rule(content.serial == draft.serial.to_string(), "serial number")?;
    rule(content.validity == draft.validity, "validity")?;
    rule(parts.subject == draft.subject, "subject")?;
    rule(
        parts.issuer == draft.issuer && !is_empty_name(parts.issuer),
        "issuer",
    )?;
    rule(parts.spki == draft.spki, "public key")?;
    rule(parts.unique_ids.is_empty(), "no unique identifiers")?;
    let own = compute_key_id(draft.spki).map_err(CertificateError::from)?;
    rule(
        content.subject_key_id == Some(own),
        "subject key identifier",
    )?;
    rule(
        content.authority_key_id.as_deref() == draft.issuer_key_id,
        "authority key identifier",
    )
}

fn lint_usage(
    parts: &TbsParts<'_>,
    content: &CertificateContent<'_>,
    draft: &CertificateDraft<'_>,
) -> Result<(), ProfileMismatch> {
    let critical = |oid| {
        parts
            .extension(oid)
            .is_some_and(|extension| extension.critical)
    };
    rule(critical(KEY_USAGE), "keyUsage is present and critical")?;
    rule(
        critical(BASIC_CONSTRAINTS),
        "basicConstraints is present and critical",
    )?;
    let usage = content.key_usage.map(|usage| usage.0);
    match draft.profile {
        CertificateProfile::Authority { .. } => {
            let signing = KeyUsages::KeyCertSign | KeyUsages::CRLSign;
            rule(content.is_ca(), "authority has cA")?;
            rule(
                usage == Some(signing),
                "authority's keyUsage is keyCertSign and cRLSign",
            )?;
            rule(
                content.extended_key_usage.is_none(),
                "authority has no extendedKeyUsage",
            )
        }
        CertificateProfile::Leaf { .. } => {
            let roles = [SERVER_AUTH, CLIENT_AUTH];
            rule(!content.is_ca(), "leaf has no cA")?;
            rule(
                usage == Some(leaf_key_usage(is_rsa(parts.spki)).0),
                "leaf's keyUsage matches its key type",
            )?;
            rule(
                content.extended_key_usage.as_deref() == Some(&roles),
                "leaf's extendedKeyUsage is serverAuth and clientAuth",
            )
        }
    }
}

fn lint_names(
    parts: &TbsParts<'_>,
    content: &CertificateContent<'_>,
    draft: &CertificateDraft<'_>,
) -> Result<(), ProfileMismatch> {
    let names = &content.names;
    let dns_names: &[String] = match draft.profile {
        CertificateProfile::Authority { .. } => &[],
        CertificateProfile::Leaf { dns_names } => dns_names,
    };
    rule(
        names.uris == [draft.uri],
        "exactly one URI SAN, the SPIFFE ID",
    )?;
    rule(
        names.other_name_count == 0 && names.dns_names == dns_names,
        "DNS names",
    )?;
    let critical = parts
        .extension(SUBJECT_ALT_NAME)
        .is_some_and(|names| names.critical);
    rule(
        critical == is_empty_name(parts.subject),
        "subjectAltName is critical if and only if the subject is empty",
    )
}

fn lint_alternative(
    parts: &TbsParts<'_>,
    draft: &CertificateDraft<'_>,
) -> Result<(), ProfileMismatch> {
    let value = |oid| {
        parts
            .extension(oid)
            .map(|extension| (extension.critical, extension.value))
    };
    let spki = match draft.profile {
        CertificateProfile::Authority { alternative_spki } => alternative_spki,
        CertificateProfile::Leaf { .. } => None,
    };
    rule(
        value(SUBJECT_ALT_PUBLIC_KEY_INFO) == spki.map(|spki| (false, spki)),
        "alternative public key",
    )?;
    let named = value(ALT_SIGNATURE_ALGORITHM);
    let algorithm =
        named.and_then(|(_, value)| AlternativeAlgorithm::from_algorithm_identifier(value));
    rule(
        algorithm == draft.alternative_algorithm && named.is_none_or(|(critical, _)| !critical),
        "alternative signature algorithm",
    )?;
    rule(
        value(ALT_SIGNATURE_VALUE).is_none(),
        "no alternative signature before signing",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key_manager::SigningKey;

    const DNS_NAMES: [String; 0] = [];

    fn leaf<'a>(spki: &'a [u8], serial: Serial, subject: &'a [u8]) -> CertificateDraft<'a> {
        let second = |seconds: i64| Timestamp::from_unix_secs(1_795_518_000 + seconds);
        CertificateDraft {
            profile: CertificateProfile::Leaf {
                dns_names: &DNS_NAMES,
            },
            uri: "spiffe://example.org/w",
            serial,
            validity: Validity {
                not_before: second(0),
                not_after: second(60),
            },
            subject,
            spki,
            issuer: &[0x30, 0x02, 0x31, 0x00],
            issuer_key_id: Some(&[7; 20]),
            native_algorithm: KeyAlgorithm::EcP256,
            alternative_algorithm: Some(AlternativeAlgorithm::MlDsa65),
        }
    }

    #[test]
    fn the_lint_notices_everything_that_differs_from_what_was_asked_for() {
        let key = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
        let other_key = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
        let serial = Serial::from_bytes([0x41; 16]).unwrap();
        let empty: &[u8] = &[0x30, 0x00];
        let dns_names = ["a.example.org".to_owned()];
        let draft = || leaf(key.spki_der(), serial, empty);
        let tbs = build_tbs(&draft()).unwrap();
        assert_eq!(check_profile(&tbs, &draft()), Ok(()));
        let life = draft().validity;
        let longer = Validity {
            not_after: Timestamp::from_unix_secs(1_795_519_000),
            ..life
        };
        let authority = CertificateProfile::Authority {
            alternative_spki: None,
        };
        for other in [
            CertificateDraft {
                serial: Serial::from_bytes([0x42; 16]).unwrap(),
                ..draft()
            },
            CertificateDraft {
                validity: longer,
                ..draft()
            },
            CertificateDraft {
                subject: &[0x30, 0x02, 0x31, 0x00],
                ..draft()
            },
            CertificateDraft {
                issuer: empty,
                ..draft()
            },
            CertificateDraft {
                spki: other_key.spki_der(),
                ..draft()
            },
            CertificateDraft {
                issuer_key_id: None,
                ..draft()
            },
            CertificateDraft {
                uri: "spiffe://example.org/v",
                ..draft()
            },
            CertificateDraft {
                profile: CertificateProfile::Leaf {
                    dns_names: &dns_names,
                },
                ..draft()
            },
            CertificateDraft {
                profile: authority,
                ..draft()
            },
            CertificateDraft {
                alternative_algorithm: None,
                ..draft()
            },
        ] {
            assert!(matches!(
                check_profile(&tbs, &other),
                Err(ProfileMismatch::RuleViolated(_))
            ));
        }
        assert!(matches!(
            check_profile(&tbs[1..], &draft()),
            Err(ProfileMismatch::Unreadable(_))
        ));
    }
}
