//! Converts [`Bundle`] and its authorities for SPIRE's API and the replicated state.
//!
//! An absent mask selects every field, and the trust domain is always included. A `kid` is unique across all key types
//! of a bundle. The JSON document format is in `mintmark_identity::bundle::document`.

use std::collections::BTreeSet;
use std::time::Duration;

use mintmark_identity::bundle::{Bundle, BundleCertificate, JwtAuthority};
use mintmark_identity::clock::Timestamp;

use super::ids::parse_trust_domain;
use super::{ConvertError, FieldProblem, each, optional_seconds};
use crate::mintmark::state::v1 as state;
use crate::spire::types;

impl From<&BundleCertificate> for types::X509Certificate {
    fn from(anchor: &BundleCertificate) -> Self {
        Self {
            asn1: anchor.certificate.clone(),
            tainted: anchor.tainted,
        }
    }
}

/// Parses the trust anchors in one field of SPIRE's API, which may contain several concatenated certificates.
///
/// # Errors
/// [`ConvertError`] if `asn1` is empty or invalid.
pub fn anchors_from_spire(
    wire: &types::X509Certificate,
) -> Result<Vec<BundleCertificate>, ConvertError> {
    if wire.asn1.is_empty() {
        return Err(ConvertError::new("asn1", FieldProblem::Missing));
    }
    let mut anchors = BundleCertificate::parse_concatenated(&wire.asn1)
        .map_err(|error| ConvertError::new("asn1", error))?;
    for anchor in &mut anchors {
        anchor.tainted = wire.tainted;
    }
    Ok(anchors)
}

impl From<&JwtAuthority> for types::JwtKey {
    fn from(authority: &JwtAuthority) -> Self {
        Self {
            public_key: authority.public_key_spki().to_vec(),
            key_id: authority.kid().to_owned(),
            expires_at: authority.expires_at.map_or(0, Timestamp::unix_secs),
            tainted: authority.tainted,
        }
    }
}

impl From<&JwtAuthority> for types::WitKey {
    fn from(authority: &JwtAuthority) -> Self {
        let types::JwtKey {
            public_key,
            key_id,
            expires_at,
            tainted,
        } = authority.into();
        Self {
            public_key,
            key_id,
            expires_at,
            tainted,
        }
    }
}

impl TryFrom<&types::JwtKey> for JwtAuthority {
    type Error = ConvertError;

    fn try_from(wire: &types::JwtKey) -> Result<Self, Self::Error> {
        let mut authority =
            token_authority("key_id", &wire.key_id, "public_key", &wire.public_key)?;
        authority.expires_at = optional_seconds("expires_at", wire.expires_at)?;
        authority.tainted = wire.tainted;
        Ok(authority)
    }
}

impl TryFrom<&types::WitKey> for JwtAuthority {
    type Error = ConvertError;

    fn try_from(wire: &types::WitKey) -> Result<Self, Self::Error> {
        let types::WitKey {
            public_key,
            key_id,
            expires_at,
            tainted,
        } = wire.clone();
        Self::try_from(&types::JwtKey {
            public_key,
            key_id,
            expires_at,
            tainted,
        })
    }
}

impl TryFrom<&state::Authority> for BundleCertificate {
    type Error = ConvertError;

    fn try_from(wire: &state::Authority) -> Result<Self, Self::Error> {
        // With an upstream CA, relying parties trust its root, which may have signed other authorities too.
        let root = wire.upstream_chain.last();
        let mut anchor = Self::parse(root.unwrap_or(&wire.certificate))
            .map_err(|error| ConvertError::new("certificate", error))?;
        anchor.tainted = wire.tainted && root.is_none();
        Ok(anchor)
    }
}

/// Returns an authority's ML-DSA root, if it has a valid one.
#[must_use]
pub fn post_quantum_root(authority: &state::Authority) -> Option<BundleCertificate> {
    let mut root = BundleCertificate::parse(&authority.post_quantum_certificate).ok()?;
    root.tainted = authority.tainted;
    root.is_post_quantum().then_some(root)
}

impl TryFrom<&state::Authority> for JwtAuthority {
    type Error = ConvertError;

    fn try_from(wire: &state::Authority) -> Result<Self, Self::Error> {
        let spki = &wire.public_key_spki;
        let mut authority = token_authority("id", &wire.id, "public_key_spki", spki)?;
        authority.expires_at = match wire.not_after_ms {
            ..0 => return Err(ConvertError::new("not_after_ms", FieldProblem::Negative)),
            0 => None,
            time => Some(Timestamp::from_unix_millis(time)),
        };
        authority.tainted = wire.tainted;
        Ok(authority)
    }
}

/// Converts a bundle for SPIRE's API, keeping the fields selected by `mask`.
#[must_use]
pub fn bundle_to_spire(bundle: &Bundle, mask: Option<&types::BundleMask>) -> types::Bundle {
    let mut wire = types::Bundle {
        trust_domain: bundle.trust_domain.as_str().to_owned(),
        x509_authorities: bundle.x509.iter().map(Into::into).collect(),
        post_quantum_authorities: bundle.post_quantum.iter().map(Into::into).collect(),
        jwt_authorities: bundle.jwt.iter().map(Into::into).collect(),
        refresh_hint: bundle
            .refresh_hint
            .map_or(0, |hint| i64::try_from(hint.as_secs()).unwrap_or(i64::MAX)),
        sequence_number: bundle.sequence.unwrap_or(0),
        wit_authorities: bundle.wit.iter().map(Into::into).collect(),
    };
    if let Some(mask) = mask {
        mask_spire_bundle(&mut wire, mask);
    }
    wire
}

/// Clears the fields of `wire` that `mask` does not select.
pub fn mask_spire_bundle(wire: &mut types::Bundle, mask: &types::BundleMask) {
    if !mask.x509_authorities {
        wire.x509_authorities.clear();
        wire.post_quantum_authorities.clear();
    }
    if !mask.jwt_authorities {
        wire.jwt_authorities.clear();
    }
    if !mask.refresh_hint {
        wire.refresh_hint = 0;
    }
    if !mask.sequence_number {
        wire.sequence_number = 0;
    }
    if !mask.wit_authorities {
        wire.wit_authorities.clear();
    }
}

impl TryFrom<&types::Bundle> for Bundle {
    type Error = ConvertError;

    fn try_from(wire: &types::Bundle) -> Result<Self, Self::Error> {
        let anchors: Vec<Vec<BundleCertificate>> = each(
            "x509_authorities",
            &wire.x509_authorities,
            anchors_from_spire,
        )?;
        let roots: Vec<Vec<BundleCertificate>> = each(
            "post_quantum_authorities",
            &wire.post_quantum_authorities,
            anchors_from_spire,
        )?;
        let anchors = anchors.into_iter().chain(roots).flatten();
        let (post_quantum, x509) = anchors.partition(BundleCertificate::is_post_quantum);
        let jwt: Vec<JwtAuthority> = each(
            "jwt_authorities",
            &wire.jwt_authorities,
            JwtAuthority::try_from,
        )?;
        let wit: Vec<JwtAuthority> = each(
            "wit_authorities",
            &wire.wit_authorities,
            JwtAuthority::try_from,
        )?;
        check_kids(&jwt, &wit)?;
        let refresh_hint = u64::try_from(wire.refresh_hint)
            .map_err(|_| ConvertError::new("refresh_hint", FieldProblem::Negative))?;
        Ok(Self {
            trust_domain: parse_trust_domain("trust_domain", &wire.trust_domain)?,
            x509,
            post_quantum,
            jwt,
            wit,
            sequence: (wire.sequence_number != 0).then_some(wire.sequence_number),
            refresh_hint: (refresh_hint != 0).then(|| Duration::from_secs(refresh_hint)),
        })
    }
}

/// Parses a token authority, attributing an error to `kid_field` or `key_field`.
fn token_authority(
    kid_field: &str,
    kid: &str,
    key_field: &str,
    spki: &[u8],
) -> Result<JwtAuthority, ConvertError> {
    use mintmark_identity::bundle::JwtAuthorityError;
    JwtAuthority::parse(kid, spki).map_err(|error| {
        let field = match error {
            JwtAuthorityError::InvalidKid => kid_field,
            _ => key_field,
        };
        ConvertError::new(field, error)
    })
}

/// Rejects duplicate `kid`s, which would make a token's key ambiguous.
fn check_kids(jwt: &[JwtAuthority], wit: &[JwtAuthority]) -> Result<(), ConvertError> {
    let mut seen = BTreeSet::new();
    for (field, authorities) in [("jwt_authorities", jwt), ("wit_authorities", wit)] {
        for (position, authority) in authorities.iter().enumerate() {
            if !seen.insert(authority.kid()) {
                let field = format!("{field}[{position}].key_id");
                return Err(ConvertError::new(field, FieldProblem::Duplicate));
            }
        }
    }
    Ok(())
}
