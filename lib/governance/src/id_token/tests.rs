//! Tokens as providers make them, and as they must not be.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use aws_lc_rs::encoding::AsDer as _;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{KeyPair as _, RSA_PKCS1_SHA256, RsaKeyPair};
use mintmark_identity::jose::{attach_signature, encode_signing_input};
use serde_json::json;

use super::*;
use crate::testing::TokenSigner;

const NOW: i64 = 1_800_000_000;
const EXPECTED: ExpectedClaims<'_> = ExpectedClaims {
    issuer: "https://login.example.org",
    client_id: "mintmark",
};

fn claims() -> Value {
    json!({
        "iss": EXPECTED.issuer,
        "aud": EXPECTED.client_id,
        "sub": "248289761001",
        "iat": NOW,
        "exp": NOW + 300,
        "nonce": "n-1",
        "groups": ["admins", 7, "ops"],
        "acr": "2",
    })
}

fn with(changes: &Value) -> Value {
    let mut claims = claims();
    for (name, value) in changes.as_object().unwrap() {
        claims[name] = value.clone();
    }
    claims
}

fn verify(token: &str, keys: &[u8]) -> Result<IdToken, IdTokenError> {
    let keys = ProviderKeys::parse(keys).unwrap();
    IdToken::verify(token, &keys, EXPECTED, Timestamp::from_unix_secs(NOW))
}

#[test]
fn a_token_of_a_program_is_for_one_audience_alone() {
    let signer = TokenSigner::new("k1");
    let keys = ProviderKeys::parse(&signer.key_set()).unwrap();
    let now = Timestamp::from_unix_secs(NOW);
    let (issuer, audience) = (EXPECTED.issuer, "mintmark:example.org");
    let verify = |changes: Value| {
        let token = signer.sign(&with(&changes));
        IdToken::verify_machine_token(&token, &keys, issuer, audience, now)
    };
    let good = json!({ "aud": [audience], "azp": "1234", "level": 3, "protected": true });
    let good = verify(good).unwrap();
    assert_eq!(good.claim_values_as_strings("level"), ["3"]);
    assert_eq!(good.claim_values_as_strings("protected"), ["true"]);
    assert!(verify(json!({ "aud": audience })).is_ok());
    for wrong in [
        json!("wiki"),
        json!([]),
        json!([audience, "wiki"]),
        json!("mintmark:example.org "),
    ] {
        let refused = verify(json!({ "aud": wrong }));
        assert!(
            matches!(refused, Err(IdTokenError::AudienceMismatch { .. })),
            "{wrong}"
        );
    }
    let absent = verify(json!({ "aud": null }));
    assert!(matches!(
        absent,
        Err(IdTokenError::InvalidClaim { claim: "aud" })
    ));
    let other = verify(json!({ "aud": audience, "iss": "https://login.example.org/" }));
    assert!(matches!(other, Err(IdTokenError::IssuerMismatch { .. })));
}

#[test]
fn a_good_token_says_who_signed_in() {
    let signer = TokenSigner::new("k1");
    let token = verify(&signer.sign(&claims()), &signer.key_set()).unwrap();
    assert_eq!(token.subject, "248289761001");
    assert_eq!(token.nonce.as_deref(), Some("n-1"));
    assert_eq!(token.string_list_claim("groups"), ["admins", "ops"]);
    assert_eq!(token.string_list_claim("acr"), ["2"]);
    assert_eq!(token.string_claim("absent"), None);
    // Several recipients, and a name for who asked.
    let shared = with(&json!({ "aud": ["mintmark", "wiki"], "azp": "mintmark" }));
    assert!(verify(&signer.sign(&shared), &signer.key_set()).is_ok());
    let far = with(&json!({ "groups": null, "_claim_names": { "groups": "src1" } }));
    let far = verify(&signer.sign(&far), &signer.key_set()).unwrap();
    assert!(far.is_distributed_claim("groups") && !far.is_distributed_claim("acr"));
}

#[test]
fn tokens_by_rsa_keys_verify() {
    let key = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
    let spki = key.public_key().as_der().unwrap();
    let members = Jwk::from_spki(spki.as_ref()).unwrap().members();
    let keys = serde_json::to_vec(&json!({ "keys": [members] })).unwrap();
    let input = encode_signing_input(br#"{"alg":"RS256"}"#, claims().to_string().as_bytes());
    let mut signature = vec![0; key.public_modulus_len()];
    key.sign(
        &RSA_PKCS1_SHA256,
        &SystemRandom::new(),
        input.as_bytes(),
        &mut signature,
    )
    .unwrap();
    let token = attach_signature(&input, &signature);
    assert!(verify(&token, &keys).is_ok());
}

#[test]
fn every_claim_that_is_wrong_is_named() {
    use IdTokenError::{ClientIdMismatch, Expired, InvalidClaim, IssuerMismatch, NotYetValid};

    let signer = TokenSigner::new("k1");
    let refused =
        |changes: Value| verify(&signer.sign(&with(&changes)), &signer.key_set()).unwrap_err();
    assert!(matches!(
        refused(json!({ "iss": "https://evil.example" })),
        IssuerMismatch { .. }
    ));
    // A slash more is another issuer.
    assert!(matches!(
        refused(json!({ "iss": "https://login.example.org/" })),
        IssuerMismatch { .. }
    ));
    for other in [
        json!({ "aud": "wiki" }),
        json!({ "aud": ["wiki", "mintmark"] }),
        json!({ "aud": ["wiki", "mintmark"], "azp": "wiki" }),
        json!({ "azp": "wiki" }),
        json!({ "azp": ["mintmark"] }),
    ] {
        assert!(matches!(refused(other), ClientIdMismatch { .. }));
    }
    assert!(matches!(
        refused(json!({ "exp": NOW - 61 })),
        Expired { .. }
    ));
    assert!(matches!(
        refused(json!({ "iat": NOW + 61 })),
        NotYetValid { .. }
    ));
    assert!(matches!(
        refused(json!({ "nbf": NOW + 61 })),
        NotYetValid { .. }
    ));
    for (name, value) in [
        ("sub", json!("")),
        ("sub", json!(7)),
        ("exp", json!("tomorrow")),
        ("iat", json!(null)),
        ("aud", json!(null)),
        ("nbf", json!([])),
        ("iss", json!(1)),
    ] {
        let refused = refused(json!({ name: value }));
        assert!(
            matches!(refused, InvalidClaim { claim } if claim == name),
            "{refused}"
        );
    }
}

#[test]
fn clocks_may_differ_by_a_minute() {
    let signer = TokenSigner::new("k1");
    for changes in [json!({ "exp": NOW - 59 }), json!({ "iat": NOW + 60 })] {
        assert!(verify(&signer.sign(&with(&changes)), &signer.key_set()).is_ok());
    }
}

#[test]
fn a_token_does_not_choose_how_it_is_verified() {
    let signer = TokenSigner::new("k1");
    let header = |alg: &str| json!({ "alg": alg, "kid": "k1" });
    for alg in ["none", "HS256", "es256", "", "EdDSA"] {
        let token = signer.sign_with(&header(alg), &claims());
        let refused = verify(&token, &signer.key_set());
        assert!(
            matches!(refused, Err(IdTokenError::UnsupportedAlgorithm { .. })),
            "{alg}"
        );
    }
    // An algorithm for another kind of key.
    let token = signer.sign_with(&header("RS256"), &claims());
    assert!(matches!(
        verify(&token, &signer.key_set()),
        Err(IdTokenError::InvalidSignature)
    ));
    for other in [
        json!({ "alg": "ES256", "kid": "k1", "typ": "at+jwt" }),
        json!({ "alg": "ES256", "kid": "k1", "crit": ["b64"] }),
        json!({ "alg": "ES256", "kid": "k1", "typ": 7 }),
    ] {
        let token = signer.sign_with(&other, &claims());
        let refused = verify(&token, &signer.key_set());
        assert!(
            matches!(refused, Err(IdTokenError::WrongTokenType { .. })),
            "{other}"
        );
    }
}

#[test]
fn altered_and_foreign_tokens_are_refused() {
    let (signer, other) = (TokenSigner::new("k1"), TokenSigner::new("k2"));
    let forged = TokenSigner::new("k1").sign(&claims());
    assert!(matches!(
        verify(&forged, &signer.key_set()),
        Err(IdTokenError::InvalidSignature)
    ));
    let unknown = verify(&other.sign(&claims()), &signer.key_set());
    assert!(matches!(unknown, Err(IdTokenError::UnknownKey { kid }) if kid == "k2"));
    let good = signer.sign(&claims());
    let (input, signature) = good.rsplit_once('.').unwrap();
    let altered = with(&json!({ "groups": ["everybody"] })).to_string();
    let altered = encode_signing_input(br#"{"alg":"ES256","kid":"k1"}"#, altered.as_bytes());
    for token in [
        format!("{altered}.{signature}"),
        format!("{input}.{}", "A".repeat(86)),
    ] {
        assert!(matches!(
            verify(&token, &signer.key_set()),
            Err(IdTokenError::InvalidSignature)
        ));
    }
    for token in [
        "",
        "a.b",
        "a.b.c",
        input,
        &format!("{good}.x"),
        &format!("{input}."),
    ] {
        let refused = verify(token, &signer.key_set());
        assert!(
            matches!(refused, Err(IdTokenError::Malformed(_))),
            "{token}"
        );
    }
    let long = "a".repeat(ID_TOKEN_BYTES_MAX + 1);
    assert!(matches!(
        verify(&long, &signer.key_set()),
        Err(IdTokenError::TooLarge { .. })
    ));
}

#[test]
fn only_keys_for_signatures_are_taken() {
    let usable = TokenSigner::new("k1").key_set();
    let mut set: Value = serde_json::from_slice(&usable).unwrap();
    let key = set["keys"][0].clone();
    let change = |name: &str, value: Value| {
        let mut key = key.clone();
        key[name] = value;
        key
    };
    let unusable = [
        change("use", json!("enc")),
        change("alg", json!("HS256")),
        change("kty", json!("oct")),
        change("d", json!("AA")),
        json!("text"),
    ];
    set["keys"] = unusable.as_slice().into();
    let parsed = ProviderKeys::parse(set.to_string().as_bytes());
    assert!(matches!(parsed, Err(ProviderKeysError::Unusable(_))));
    let parsed = ProviderKeys::parse(br#"{"keys":[]}"#);
    assert!(matches!(parsed, Err(ProviderKeysError::Empty)));
    for document in ["", "[]", r#"{"keys":[],"keys":[]}"#] {
        let parsed = ProviderKeys::parse(document.as_bytes());
        assert!(
            matches!(parsed, Err(ProviderKeysError::Malformed(_))),
            "{document}"
        );
    }
}

#[test]
fn skipped_signing_keys_are_reported() {
    let set = TokenSigner::new("k").key_set();
    let good = serde_json::from_slice::<Value>(&set).unwrap()["keys"][0].clone();
    let skipped = |keys: Vec<Value>| {
        let set = json!({ "keys": keys }).to_string();
        ProviderKeys::parse(set.as_bytes())
            .unwrap()
            .skipped()
            .to_vec()
    };
    let (mut encryption, mut unsupported) = (good.clone(), good.clone());
    encryption["use"] = "enc".into();
    unsupported["alg"] = "ES256K".into();
    assert_eq!(
        skipped(vec![good.clone(), encryption, unsupported]),
        ["keys[2]: unsupported algorithm \"ES256K\""]
    );
    let many = skipped(vec![good; 80]);
    assert_eq!(many[0], "keys[64]: only 64 keys are used");
    assert_eq!(many[SKIPPED_MAX..], ["and 8 more"]);
}
