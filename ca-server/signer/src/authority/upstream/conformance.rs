//! What every upstream authority has to pass.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use mintmark_identity::entropy::SeededEntropy;
use mintmark_identity::svid::x509::CaSubject;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::Validity;

use super::*;

/// A request as the cluster makes them, for this key.
pub fn intermediate_request(
    trust_domain: &str,
    key: &AuthorityKey,
    validity: Validity,
) -> IntermediateRequest {
    IntermediateRequest {
        trust_domain: TrustDomain::parse(trust_domain).unwrap(),
        public_key_spki: key.native().spki_der().to_vec(),
        alternative_spki: None,
        serial: Serial::draw(&SeededEntropy::new(1)),
        validity,
        subject: CaSubject::default(),
    }
}

/// Runs all checks on an authority that may sign for `trust_domain` at `now`.
pub async fn check_upstream(upstream: &dyn UpstreamAuthority, trust_domain: &str, now: Timestamp) {
    let entropy = SeededEntropy::new(2);
    let key = AuthorityKey::generate(false).unwrap();
    assert!(!upstream.name().is_empty());
    let present = upstream.certificate().await.unwrap();

    // What it signs leads to its root, and names what was asked for.
    let day = Duration::from_secs(86_400);
    let wanted = intermediate_request(trust_domain, &key, Validity::issued_at(now, day));
    let signed = sign(upstream, wanted.clone(), &key, &entropy, now)
        .await
        .unwrap();
    assert_eq!(
        signed.issuer_chain.first().unwrap(),
        present.certificate_der()
    );
    let authority = CaCertificate::parse(&signed.certificate).unwrap();
    assert!(authority.validity().contains(now));

    // Nothing outlives what is above it.
    let century = Validity::issued_at(now, day * 36_500);
    let wanted = intermediate_request(trust_domain, &key, century);
    let signed = sign(upstream, wanted, &key, &entropy, now).await.unwrap();
    let authority = CaCertificate::parse(&signed.certificate).unwrap();
    assert!(authority.validity().not_after <= present.validity().not_after);

    // Another key cannot use what was signed for this one.
    let other = AuthorityKey::generate(false).unwrap();
    let wanted = intermediate_request(trust_domain, &key, Validity::issued_at(now, day));
    let refused = sign(upstream, wanted, &other, &entropy, now).await;
    assert!(matches!(refused, Err(UpstreamError::Rejected { .. })));
}
