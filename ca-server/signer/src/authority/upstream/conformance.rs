//! The tests that every upstream authority must pass.

#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_identity::entropy::SeededEntropy;
use mintmark_identity::svid::x509::VerifiedCsr;

use super::*;

/// Returns the request that the cluster would make for this key.
pub fn signing_request(
    trust_domain: &str,
    key: &AuthorityKey,
    validity: Validity,
) -> SigningRequest {
    let trust_domain = TrustDomain::parse(trust_domain).unwrap();
    let serial = Serial::draw(&SeededEntropy::new(1));
    let subject = CaSubject::default();
    SigningRequest::new(key.native(), &trust_domain, serial, validity, subject).unwrap()
}

/// Runs all checks on an authority that may sign for `trust_domain` at `now`.
pub async fn check_upstream(upstream: &dyn UpstreamAuthority, trust_domain: &str, now: Timestamp) {
    let entropy = SeededEntropy::new(2);
    let key = AuthorityKey::generate(false).unwrap();
    assert!(!upstream.name().is_empty());
    let present = upstream.check_usable().await.unwrap();

    // The certificate chains to the upstream's root, and is for the key in the CSR.
    let day = Duration::from_secs(86_400);
    let request = signing_request(trust_domain, &key, Validity::issued_at(now, day));
    let signed = sign_and_verify(upstream, &request, &key, &entropy, now).await;
    let signed = signed.unwrap();
    assert_eq!(
        signed.issuer_chain.first().unwrap(),
        present.certificate_der()
    );
    let authority = CaCertificate::parse(&signed.certificate).unwrap();
    assert!(authority.validity().contains(now));
    let csr = VerifiedCsr::verify(request.csr()).unwrap();
    assert_eq!(authority.spki(), csr.public_key_spki());

    // It does not outlive its issuer.
    let century = Validity::issued_at(now, day * 36_500);
    let too_long = signing_request(trust_domain, &key, century);
    let signed = sign_and_verify(upstream, &too_long, &key, &entropy, now).await;
    let authority = CaCertificate::parse(&signed.unwrap().certificate).unwrap();
    assert!(authority.validity().not_after <= present.validity().not_after);

    // Another key cannot use it.
    let other = AuthorityKey::generate(false).unwrap();
    let refused = sign_and_verify(upstream, &request, &other, &entropy, now).await;
    assert!(matches!(refused, Err(UpstreamError::Rejected { .. })));
}
