//! Creates authorities, and proves that a server can sign with them.
//!
//! A new authority's key must be sealed before it is proposed. All other proposed data is publicly verifiable, since
//! the certificate is self-signed or signed by the upstream CA, and each proof is a signature. `rotation` determines
//! when a new authority is due, and `mintmark_state` determines which transitions are allowed.

use std::time::Duration;

use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::Entropy;
use mintmark_identity::jose::JwsAlgorithm;
use mintmark_identity::key_manager::{KeyAlgorithm, KeyError, verify_signature};
use mintmark_identity::svid::x509::authority::{
    CaCertificateError, SelfSignError, post_quantum_authority,
};
use mintmark_identity::svid::x509::{CaCertificate, CaSubject, Serial, self_signed_authority};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::{SVID_BACKDATE, Validity};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, JwtKey, PqMode, Settings};
use mintmark_runtime::host::Host;
use sha2::{Digest, Sha256};
use thiserror::Error;
use zeroize::Zeroizing;

use super::upstream::{self, UpstreamAuthority, UpstreamCause, UpstreamError};
use mintmark_state::{authority_validity, new_authority_lifetime};

/// Domain separator for the signature with which a server proves possession of a key.
const PROOF_CONTEXT: &[u8] = b"mintmark-authority-proof-v1\0";
/// Length of a `kid`, which is a truncated key hash. It is short enough to include in every token and long enough to be
/// unique.
const KID_BYTES: usize = 16;

/// An error creating an authority or proving possession of its key.
#[derive(Debug, Error)]
pub enum LifecycleError {
    /// The key could not be generated.
    #[error("cannot generate or use the authority's key")]
    Key(#[from] KeyError),
    /// The certificate could not be created.
    #[error("cannot create the authority's certificate")]
    Certificate(#[from] SelfSignError),
    /// The certificate could not be parsed.
    #[error("cannot parse the authority's certificate")]
    UnreadableCertificate(#[from] CaCertificateError),
    /// The key does not belong to the authority.
    #[error("the decrypted key does not belong to authority {0}")]
    KeyMismatch(String),
    /// Authorities of this kind are not supported.
    #[error("unsupported authority kind")]
    UnsupportedKind,
}

/// A new authority with its plaintext key.
pub(super) struct NewAuthority {
    /// The record to store in the state.
    pub authority: Authority,
    /// The private key, which the caller must seal.
    pub key: Zeroizing<Vec<u8>>,
}

/// The parameters of a new authority.
#[derive(Debug, Clone, Copy)]
pub(super) struct NewAuthoritySpec<'a> {
    pub trust_domain: &'a TrustDomain,
    pub settings: &'a Settings,
    /// X.509 or JWT.
    pub kind: AuthorityKind,
    /// The creation time.
    pub now: Timestamp,
}

impl NewAuthoritySpec<'_> {
    pub fn subject(&self) -> CaSubject {
        if self.settings.development {
            CaSubject::development()
        } else {
            CaSubject::default()
        }
    }
}

/// Creates a self-signed X.509 authority or a JWT authority.
///
/// # Errors
/// If the key or certificate cannot be generated.
pub(super) fn create_authority(
    spec: &NewAuthoritySpec<'_>,
    entropy: &dyn Entropy,
) -> Result<NewAuthority, LifecycleError> {
    let lifetime = new_authority_lifetime(spec.settings, spec.kind);
    let validity = Validity::issued_at(spec.now, lifetime);
    let hybrid = spec.kind == AuthorityKind::X509 && spec.settings.pq() != PqMode::Off;
    let key = match (spec.kind, spec.settings.jwt_key()) {
        (AuthorityKind::Jwt, JwtKey::Rs256) => AuthorityKey::generate_rsa()?,
        _ => AuthorityKey::generate(hybrid)?,
    };
    let (id, certificate) = match spec.kind {
        AuthorityKind::X509 => {
            let serial = Serial::draw(entropy);
            let certificate =
                self_signed_authority(spec.trust_domain, &key, serial, validity, &spec.subject())?;
            (
                CaCertificate::parse(&certificate)?.id().to_owned(),
                certificate,
            )
        }
        AuthorityKind::Jwt => (kid(key.native().spki_der()), Vec::new()),
        AuthorityKind::Wit | AuthorityKind::Unspecified => {
            return Err(LifecycleError::UnsupportedKind);
        }
    };
    let authority = Authority {
        vault_record: format!("authority-{id}"),
        id,
        kind: spec.kind.into(),
        not_before_ms: validity.not_before.unix_millis(),
        not_after_ms: validity.not_after.unix_millis(),
        certificate,
        public_key_spki: key.native().spki_der().to_vec(),
        hybrid,
        ..Authority::default()
    };
    complete_authority(spec, authority, key, entropy)
}

/// Adds the ML-DSA root if the settings require one. It is self-signed even if an upstream CA signed the authority,
/// because a classical signature above it could be forged.
fn complete_authority(
    spec: &NewAuthoritySpec<'_>,
    mut authority: Authority,
    mut key: AuthorityKey,
    entropy: &dyn Entropy,
) -> Result<NewAuthority, LifecycleError> {
    if spec.kind == AuthorityKind::X509 && spec.settings.pq() == PqMode::Full {
        key = key.with_post_quantum_key()?;
        let (serial, validity) = (Serial::draw(entropy), authority_validity(&authority));
        authority.post_quantum_certificate =
            post_quantum_authority(spec.trust_domain, &key, serial, validity, &spec.subject())?;
    }
    Ok(NewAuthority {
        authority,
        key: key.to_bytes()?,
    })
}

/// Creates an X.509 authority signed by an upstream CA.
///
/// The authority's validity is limited to the validity of the whole chain and capped at `ttl.ca`, regardless of the
/// lifetime chosen by the upstream CA.
///
/// # Errors
/// If the upstream fails to sign, or returns a certificate that relying parties would reject.
pub(super) async fn create_intermediate_authority(
    spec: &NewAuthoritySpec<'_>,
    upstream: &dyn UpstreamAuthority,
    host: &Host,
) -> Result<NewAuthority, UpstreamError> {
    let wanted = Validity::issued_at(spec.now, Duration::from_secs(spec.settings.ca_ttl_seconds));
    let hybrid = upstream.pinned()?.signs_hybrid(spec.settings.pq());
    let (trust_domain, subject) = (spec.trust_domain, spec.subject());
    let (key, chain) =
        upstream::certify_new_key(upstream, trust_domain, wanted, subject, hybrid, host).await?;
    let validity = wanted.intersection(chain.validity);
    if validity.lifetime() <= SVID_BACKDATE {
        let problem = format!(
            "its certificate expires too soon, at {}",
            validity.not_after
        );
        return Err(UpstreamError::new(
            UpstreamCause::InvalidCertificate,
            problem,
        ));
    }
    // The upstream's clock may be slightly ahead, and the state machine rejects an authority that is not yet valid.
    tokio::time::sleep(validity.not_before.since(host.clock.now())).await;
    let id = chain.certificate.id().to_owned();
    let authority = Authority {
        vault_record: format!("authority-{id}"),
        id,
        kind: spec.kind.into(),
        not_before_ms: validity.not_before.unix_millis(),
        not_after_ms: validity.not_after.unix_millis(),
        certificate: chain.certificate.certificate_der().to_vec(),
        upstream_chain: chain.issuers,
        public_key_spki: key.native().spki_der().to_vec(),
        hybrid,
        ..Authority::default()
    };
    complete_authority(spec, authority, key, host.entropy.as_ref())
        .map_err(|error| UpstreamError::caused_by(UpstreamCause::Configuration, &error))
}

fn kid(spki: &[u8]) -> String {
    let hash: [u8; 32] = Sha256::digest(spki).into();
    hex::encode(hash.get(..KID_BYTES).unwrap_or(&hash))
}

/// Signs a proof that server `node_id` can use the key, and verifies it against the authority's public key.
///
/// # Errors
/// If the key does not belong to the authority, or signing fails.
pub(super) fn prove_key_usable(
    authority: &Authority,
    key: &AuthorityKey,
    node_id: u64,
) -> Result<Vec<u8>, LifecycleError> {
    let other = || LifecycleError::KeyMismatch(authority.id.clone());
    if key.is_hybrid() != authority.hybrid {
        return Err(other());
    }
    let message = [
        PROOF_CONTEXT,
        &node_id.to_be_bytes(),
        authority.id.as_bytes(),
    ]
    .concat();
    let signature = key.native().sign(&message)?;
    let spki = &authority.public_key_spki;
    let is_own = match key.native().algorithm() {
        KeyAlgorithm::Rsa2048 => JwsAlgorithm::Rs256
            .verify(spki, &message, &signature)
            .is_ok(),
        _ => verify_signature(spki, &message, &signature).is_ok(),
    };
    if !is_own {
        return Err(other());
    }
    if let Some(alternative) = key.alternative() {
        let parsed = CaCertificate::parse(&authority.certificate)?;
        let spki = parsed.alternative_spki().ok_or_else(other)?;
        let alternative = alternative.sign(&message)?;
        verify_signature(spki, &message, &alternative).map_err(|_| other())?;
    }
    if !authority.post_quantum_certificate.is_empty() {
        let root = CaCertificate::parse(&authority.post_quantum_certificate)?;
        let signed = key.post_quantum().ok_or_else(other)?.sign(&message)?;
        verify_signature(root.spki(), &message, &signed).map_err(|_| other())?;
    }
    Ok(signature)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_identity::entropy::SeededEntropy;

    use super::*;

    fn made(kind: AuthorityKind, pq: PqMode) -> NewAuthority {
        let trust_domain = TrustDomain::parse("example.org").unwrap();
        let settings = Settings {
            ca_ttl_seconds: 3600,
            pq: pq.into(),
            development: true,
            ..Settings::default()
        };
        let now = Timestamp::from_unix_secs(1_790_000_000);
        let plan = NewAuthoritySpec {
            trust_domain: &trust_domain,
            settings: &settings,
            kind,
            now,
        };
        create_authority(&plan, &SeededEntropy::new(1)).unwrap()
    }

    #[test]
    fn an_authority_proves_its_own_key_and_no_other() {
        for (kind, pq) in [
            (AuthorityKind::X509, PqMode::Off),
            (AuthorityKind::X509, PqMode::Hybrid),
            (AuthorityKind::Jwt, PqMode::Hybrid),
            (AuthorityKind::X509, PqMode::Full),
            (AuthorityKind::Jwt, PqMode::Full),
        ] {
            let (one, other) = (made(kind, pq), made(kind, pq));
            assert_ne!(one.authority.id, other.authority.id);
            let key = AuthorityKey::from_bytes(&one.key).unwrap();
            assert!(
                !prove_key_usable(&one.authority, &key, 1)
                    .unwrap()
                    .is_empty()
            );
            let proven = prove_key_usable(&other.authority, &key, 1);
            assert!(
                matches!(proven, Err(LifecycleError::KeyMismatch(id)) if id == other.authority.id)
            );
        }
    }

    #[test]
    fn only_x509_is_hybrid() {
        assert!(made(AuthorityKind::X509, PqMode::Hybrid).authority.hybrid);
        assert!(!made(AuthorityKind::X509, PqMode::Off).authority.hybrid);
        let jwt = made(AuthorityKind::Jwt, PqMode::Hybrid).authority;
        assert!(!jwt.hybrid && jwt.certificate.is_empty());
        assert_eq!(jwt.id.len(), 32);
    }

    #[test]
    fn a_key_for_services_outside_is_of_the_kind_and_life_that_the_settings_say() {
        let trust_domain = TrustDomain::parse("example.org").unwrap();
        let settings = Settings {
            ca_ttl_seconds: 3600,
            jwt_key: JwtKey::Rs256.into(),
            jwt_key_life_seconds: 90 * 86_400,
            ..Settings::default()
        };
        let plan = NewAuthoritySpec {
            trust_domain: &trust_domain,
            settings: &settings,
            kind: AuthorityKind::Jwt,
            now: Timestamp::from_unix_secs(1_790_000_000),
        };
        let made = create_authority(&plan, &SeededEntropy::new(1)).unwrap();
        let key = AuthorityKey::from_bytes(&made.key).unwrap();
        assert_eq!(key.native().algorithm(), KeyAlgorithm::Rsa2048);
        assert!(prove_key_usable(&made.authority, &key, 1).is_ok());
        let other = AuthorityKey::generate_rsa().unwrap();
        assert!(prove_key_usable(&made.authority, &other, 1).is_err());
        let end = Timestamp::from_unix_millis(made.authority.not_after_ms);
        assert_eq!(end.since(plan.now), Duration::from_secs(90 * 86_400));
    }

    #[test]
    fn the_proof_covers_the_key_of_the_ml_dsa_root() {
        let root = made(AuthorityKind::X509, PqMode::Full)
            .authority
            .post_quantum_certificate;
        for pq in [PqMode::Hybrid, PqMode::Full] {
            let mut other = made(AuthorityKind::X509, pq);
            other.authority.post_quantum_certificate.clone_from(&root);
            let key = AuthorityKey::from_bytes(&other.key).unwrap();
            assert!(prove_key_usable(&other.authority, &key, 1).is_err());
        }
    }

    #[test]
    fn half_a_hybrid_key_proves_nothing() {
        let hybrid = made(AuthorityKind::X509, PqMode::Hybrid);
        let classical = made(AuthorityKind::X509, PqMode::Off);
        let key = AuthorityKey::from_bytes(&classical.key).unwrap();
        assert!(prove_key_usable(&hybrid.authority, &key, 1).is_err());
    }
}
