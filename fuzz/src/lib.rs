//! Properties of the parsers of IDs, bundles, tokens, certificates and WebAuthn assertions.
//!
//! Each function is one fuzz target. It is deterministic and panics if its property does not hold.
//! `lib/governance/tests/fuzz_seeds.rs` runs the functions on the stored seeds.

use std::time::Duration;

use mintmark_governance::id_token::{ExpectedClaims, IdToken, ProviderKeys, claimed_issuer};
use mintmark_governance::webauthn::{ApprovalPageOrigin, Assertion, der_to_fixed_width_signature};
use mintmark_identity::bundle::{Bundle, BundleCertificate, BundleSet, JwtAuthority};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::hybrid::pretbs::{pre_tbs_certificate, without_alternative_signature};
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::selector::Selector;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::jwt::{Audience, UnverifiedJwtSvid, verify_jwt_svid};
use mintmark_identity::svid::x509::csr::AllowedKeyType;
use mintmark_identity::svid::x509::structure::{CertificateParts, TbsParts};
use mintmark_identity::svid::x509::{
    CaCertificate, Certificate, Usage, VerifiedCsr, X509Svid, verify_x509_svid,
};
use mintmark_identity::trust_domain::TrustDomain;

/// A text that parses prints as itself and can be rebuilt from its parts; all ways to parse agree.
pub fn spiffe_id(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    if let Ok(id) = SpiffeId::parse(text) {
        assert_eq!(id.to_string(), text);
        assert!(text.len() <= 2_048 && text.is_ascii());
        assert!(id.path().is_empty() || id.path().starts_with('/'));
        let domain = TrustDomain::parse(id.trust_domain().as_str());
        assert_eq!(domain.as_ref(), Ok(id.trust_domain()));
        assert_eq!(
            SpiffeId::from_path(id.trust_domain(), id.path()).as_ref(),
            Ok(&id)
        );
        let segments: Vec<&str> = id.path().split('/').skip(1).collect();
        assert_eq!(
            SpiffeId::from_segments(id.trust_domain(), &segments).as_ref(),
            Ok(&id)
        );
        assert_eq!(
            TrustDomain::from_id_or_name(text).as_ref(),
            Ok(id.trust_domain())
        );
    }
    if let Ok(domain) = TrustDomain::parse(text) {
        assert_eq!(domain.as_str(), text);
        assert_eq!(SpiffeId::parse(domain.id().as_str()), Ok(domain.id()));
    }
    if let Ok(selector) = Selector::parse(text) {
        assert_eq!(selector.to_string(), text);
    }
    if let Ok(instant) = text.parse::<Timestamp>() {
        assert_eq!(instant.to_string().parse(), Ok(instant));
    }
}

/// A parsed bundle survives a round trip without loss, and all of its keys are usable.
pub fn bundle_document(data: &[u8]) {
    let Ok(domain) = TrustDomain::parse("example.org") else {
        return;
    };
    for read in [Bundle::from_document, Bundle::from_workload_api_jwks] {
        let Ok((bundle, _)) = read(&domain, data) else {
            continue;
        };
        let again = Bundle::from_document(&domain, &bundle.to_document());
        assert!(again.is_ok_and(|(again, skipped)| again == bundle && skipped.is_empty()));
        let anchors = BundleCertificate::parse_concatenated(&bundle.x509_der_concat());
        assert!(anchors.is_ok_and(|anchors| anchors == bundle.x509));
        for key in bundle.jwt.iter().chain(&bundle.wit) {
            let parsed = JwtAuthority::parse(key.kid(), key.public_key_spki());
            assert_eq!(parsed.as_ref(), Ok(key));
        }
    }
}

/// No input verifies under a key that never signed a token, and unverified parsing agrees with the
/// verifier's.
pub fn jwt_svid(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let (Ok(audience), Ok(domain)) = (Audience::new(["a"]), TrustDomain::parse("example.org"))
    else {
        return;
    };
    // The key of RFC 7515 appendix A.3, whose private half signed no SPIFFE ID.
    let keys = br#"{"keys":[{"kty":"EC","crv":"P-256","use":"jwt-svid","kid":"k",
        "x":"f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU",
        "y":"x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0"}]}"#;
    let Ok((bundle, _)) = Bundle::from_document(&domain, keys) else {
        return;
    };
    let bundles: BundleSet = [bundle].into_iter().collect();
    let now = Timestamp::from_unix_secs(1_800_000_000);
    assert!(verify_jwt_svid(text, &audience, &bundles, now, Duration::ZERO).is_err());
    if let Ok(svid) = UnverifiedJwtSvid::parse(text) {
        assert!(svid.spiffe_id.has_path() && !svid.kid.is_empty());
        assert_eq!(text.matches('.').count(), 2);
    }
}

/// Only the one valid token that the issuer signed verifies, no key set changes its claims, and
/// nothing panics.
pub fn id_token(data: &[u8]) {
    const ISSUER: &str = "https://ci.example.org";
    const KEYS: &[u8] = include_bytes!("../seeds/id_token/keys");
    const SIGNED: &str = include_str!("../seeds/id_token/signed");
    let now = Timestamp::from_unix_secs(1_800_000_000);
    let expected = ExpectedClaims {
        issuer: ISSUER,
        client_id: "a",
    };
    let Ok(keys) = ProviderKeys::parse(KEYS) else {
        panic!("the seeds are good");
    };
    let Ok(good) = IdToken::verify(SIGNED, &keys, expected, now) else {
        panic!("the seeds are good");
    };
    if let Ok(other_keys) = ProviderKeys::parse(data)
        && let Ok(token) = IdToken::verify(SIGNED, &other_keys, expected, now)
    {
        assert_eq!(token, good);
    }
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let claimed = claimed_issuer(text);
    let of_person = IdToken::verify(text, &keys, expected, now);
    let of_program = IdToken::verify_machine_token(text, &keys, ISSUER, "a", now);
    assert_eq!(of_person.is_ok(), of_program.is_ok());
    for token in [of_person, of_program].into_iter().flatten() {
        assert_eq!(token, good);
        assert_eq!(claimed.as_deref(), Some(ISSUER));
    }
}

/// Only certificates that an authority signed verify under it, removing the alternative signature
/// changes nothing else in a certificate, and nothing panics.
pub fn x509_svid(data: &[u8]) {
    const ROOT: &[u8] = include_bytes!("../seeds/x509_svid/root");
    const LEAF: &[u8] = include_bytes!("../seeds/x509_svid/leaf");
    let (Ok(domain), Ok(anchor), Ok(leaf)) = (
        TrustDomain::parse("example.org"),
        BundleCertificate::parse(ROOT),
        CertificateParts::parse(LEAF),
    ) else {
        panic!("the seeds are good");
    };
    let mut bundle = Bundle::empty(domain);
    bundle.x509.push(anchor);
    let bundles: BundleSet = [bundle].into_iter().collect();
    let now = Timestamp::from_unix_secs(1_795_518_000);
    let chain = [data.into()];
    let verified = verify_x509_svid(&chain, &bundles, now, Usage::Either);
    assert!(verified.is_ok() || data != LEAF, "{verified:?}");
    if verified.is_ok() {
        let tbs = CertificateParts::parse(data).map(|parts| parts.tbs.der);
        assert_eq!(tbs, Ok(leaf.tbs.der));
    }
    let _ = BundleCertificate::parse(data);
    let _ = CaCertificate::parse(data);
    assert!(X509Svid::parse(data, SecretBytes::new(Vec::new())).is_err());
    if let Ok(certificate) = Certificate::parse(data) {
        let tbs = &certificate.parts.tbs;
        let (Ok(without), Ok(_)) = (without_alternative_signature(tbs), pre_tbs_certificate(tbs))
        else {
            panic!("what was read can be written");
        };
        if without.len() == tbs.der.len() {
            assert_eq!(without, tbs.der);
        }
        let again = TbsParts::parse(&without);
        assert!(
            again.is_ok_and(|again| without_alternative_signature(&again) == Ok(without.clone()))
        );
    }
}

/// A request that is accepted is for a key that may be certified; nothing panics.
pub fn csr(data: &[u8]) {
    if let Ok(csr) = VerifiedCsr::verify(data) {
        assert_eq!(
            AllowedKeyType::parse(csr.public_key_spki()),
            Ok(csr.key_type())
        );
    }
    let _ = AllowedKeyType::parse(data);
}

/// No part of a WebAuthn assertion can be replaced, and an origin or a signature that parses is in its only form.
pub fn webauthn(data: &[u8]) {
    const KEY: &[u8] = include_bytes!("../seeds/webauthn/key");
    const SIGNATURE: &[u8] = include_bytes!("../seeds/webauthn/signature");
    const CHALLENGE: [u8; 32] = [7; 32];
    let Some(signature) = der_to_fixed_width_signature(SIGNATURE) else {
        panic!("the seeds are good");
    };
    let signed = Assertion {
        authenticator_data: include_bytes!("../seeds/webauthn/authenticator_data"),
        client_data: include_bytes!("../seeds/webauthn/client_data"),
        signature: &signature,
    };
    let replaced = [
        Assertion {
            authenticator_data: data,
            ..signed
        },
        Assertion {
            client_data: data,
            ..signed
        },
    ];
    for assertion in replaced {
        let verified = assertion.verify(KEY, &CHALLENGE);
        assert_eq!(verified.is_ok(), assertion == signed, "{verified:?}");
    }
    let _ = signed.verify(data, &CHALLENGE);
    if let Some(other) = der_to_fixed_width_signature(data) {
        assert_eq!(other.len(), 64);
        assert_eq!(other == signature, data == SIGNATURE);
        let assertion = Assertion {
            signature: &other,
            ..signed
        };
        // ECDSA also accepts the negated `s`, but no other `r`.
        let is_valid = assertion.verify(KEY, &CHALLENGE).is_ok();
        assert!(!is_valid || other.get(..32) == signature.get(..32));
    }
    if let Ok(text) = std::str::from_utf8(data)
        && let Ok(origin) = ApprovalPageOrigin::parse(text)
    {
        assert_eq!(origin.as_str(), text.strip_suffix('/').unwrap_or(text));
        assert!(!origin.host().is_empty() && !origin.host().contains(['/', '@', ':']));
        assert_eq!(ApprovalPageOrigin::parse(origin.as_str()), Ok(origin));
    }
}
