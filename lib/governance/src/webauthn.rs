//! WebAuthn approvals, in which a security key, phone or computer signs the hash of an action.
//!
//! An assertion is bound to one challenge and one [`ApprovalPageOrigin`], and requires user presence and user
//! verification. Verification is a pure function, so all servers reach the same result. `ca-server/state` maps
//! authenticators to operators, and `ca-server` serves the page.

use std::fmt;
use std::net::Ipv4Addr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use der::asn1::UintRef;
use der::{Decode as _, Sequence};
use mintmark_identity::jose::JwsAlgorithm;
use mintmark_identity::jose::jwk::Jwk;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

/// Maximum length of an origin in bytes. The origin is included in every assertion.
const PAGE_LENGTH_MAX: usize = 128;
/// The flags for user presence and user verification (PIN or biometric).
const FLAGS_NEEDED: u8 = 0b0000_0101;
/// Length of the relying party ID hash, which precedes the flags in the authenticator data.
const SHA256_LENGTH: usize = 32;
/// Length of each half of a signature.
const SCALAR_LENGTH: usize = 32;
/// Signature length for the smallest accepted RSA key. ES256 signatures are always shorter.
const RSA_SIGNATURE_LENGTH_MIN: usize = 256;
/// Domain separator for registration, so that a registration cannot be mistaken for an approval.
const REGISTRATION_CONTEXT: &[u8] = b"mintmark authenticator v1\0";

/// The origin of the approval page: `https://HOST[:PORT]`, or `http://localhost[:PORT]` for testing. Every assertion
/// includes it, and authenticators bind their credentials to its host.
///
/// The grammar is part of the stored format, because `apply()` checks it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApprovalPageOrigin(String);

/// The string is not a valid origin for the approval page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the page needs an address such as https://approvals.example.org, without a path, or http://localhost:8080 to try it; browsers \
     accept no IP address"
)]
pub struct ApprovalPageOriginError;

impl ApprovalPageOrigin {
    /// Parses an origin, ignoring a trailing slash.
    ///
    /// # Errors
    /// [`ApprovalPageOriginError`].
    pub fn parse(text: &str) -> Result<Self, ApprovalPageOriginError> {
        let text = text.strip_suffix('/').unwrap_or(text);
        let (scheme, rest) = text.split_once("://").ok_or(ApprovalPageOriginError)?;
        let (host, port) = match rest.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (rest, None),
        };
        let usual_port = match scheme {
            "https" => "443",
            "http" if host == "localhost" => "80",
            _ => return Err(ApprovalPageOriginError),
        };
        let is_port = |port: &str| {
            // Browsers omit the default port.
            let is_canonical = !port.starts_with(['0', '+']) && port != usual_port;
            is_canonical && port.parse::<u16>().is_ok()
        };
        let is_label = |label: &str| {
            let mut bytes = label.bytes();
            !label.is_empty()
                && bytes.all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        };
        let is_name = host.split('.').all(is_label) && host.parse::<Ipv4Addr>().is_err();
        if text.len() > PAGE_LENGTH_MAX || !is_name || port.is_some_and(|port| !is_port(port)) {
            return Err(ApprovalPageOriginError);
        }
        Ok(Self(text.to_owned()))
    }

    /// Returns the origin as browsers serialize it.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the host, which is the WebAuthn relying party ID.
    #[must_use]
    pub fn host(&self) -> &str {
        let rest = self.0.split_once("://").map_or("", |(_, rest)| rest);
        rest.split(':').next().unwrap_or_default()
    }
}

impl fmt::Display for ApprovalPageOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A WebAuthn assertion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Assertion<'a> {
    /// The authenticator data: the hash of the host, flags and a counter.
    pub authenticator_data: &'a [u8],
    /// The client data JSON from the browser.
    pub client_data: &'a [u8],
    /// The signature: `r || s` for ES256, or PKCS #1 v1.5 for RS256.
    pub signature: &'a [u8],
}

/// An error verifying an assertion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AssertionError {
    /// The client data is malformed or not of type `webauthn.get`.
    #[error("what the browser says is not about a signature")]
    InvalidClientData,
    /// The assertion is for another challenge.
    #[error("the signature is for something else")]
    ChallengeMismatch,
    /// The assertion was not made on a valid approval page.
    #[error("the signature was made on another page")]
    OriginMismatch,
    /// The authenticator did not perform user verification.
    #[error("the authenticator did not perform user verification (PIN or biometric)")]
    UserNotVerified,
    /// The signature does not verify with this key.
    #[error("the signature is not one of this authenticator")]
    InvalidSignature,
}

#[derive(Deserialize)]
struct ClientData {
    r#type: String,
    challenge: String,
    origin: String,
    #[serde(rename = "crossOrigin", default)]
    is_framed: bool,
}

impl Assertion<'_> {
    /// Verifies that this challenge was signed by the key in `spki`, and returns the assertion's origin.
    ///
    /// # Errors
    /// [`AssertionError`].
    pub fn verify(
        &self,
        spki: &[u8],
        challenge: &[u8; 32],
    ) -> Result<ApprovalPageOrigin, AssertionError> {
        let client: ClientData = serde_json::from_slice(self.client_data)
            .map_err(|_| AssertionError::InvalidClientData)?;
        if client.r#type != "webauthn.get" {
            return Err(AssertionError::InvalidClientData);
        }
        if client.challenge != URL_SAFE_NO_PAD.encode(challenge) {
            return Err(AssertionError::ChallengeMismatch);
        }
        let page = ApprovalPageOrigin::parse(&client.origin).ok();
        let page = page.filter(|page| page.as_str() == client.origin && !client.is_framed);
        let page = page.ok_or(AssertionError::OriginMismatch)?;
        let (host, rest) = self
            .authenticator_data
            .split_at_checked(SHA256_LENGTH)
            .ok_or(AssertionError::OriginMismatch)?;
        if host != Sha256::digest(page.host()).as_slice() {
            return Err(AssertionError::OriginMismatch);
        }
        let flags = rest.first().copied().unwrap_or_default();
        if flags & FLAGS_NEEDED != FLAGS_NEEDED {
            return Err(AssertionError::UserNotVerified);
        }
        let client_sha256 = Sha256::digest(self.client_data);
        let message = [self.authenticator_data, client_sha256.as_slice()].concat();
        let verified = key_algorithm(spki).verify(spki, &message, self.signature);
        verified.map_err(|_| AssertionError::InvalidSignature)?;
        Ok(page)
    }
}

/// Returns the verification algorithm for an authenticator's key. Windows Hello often supports only RSA keys.
#[must_use]
pub fn key_algorithm(spki: &[u8]) -> JwsAlgorithm {
    // Revocation compares keys byte by byte, so non-canonical encodings of an RSA key must be rejected.
    let is_canonical_rsa = |key: Jwk| key.is_rsa() && key.to_spki().is_ok_and(|der| der == spki);
    match Jwk::from_spki(spki).is_ok_and(is_canonical_rsa) {
        true => JwsAlgorithm::Rs256,
        false => JwsAlgorithm::Es256,
    }
}

/// Converts a signature from the format returned by browsers to the format used by [`Assertion::signature`].
#[must_use]
pub fn signature_from_browser(signature: &[u8]) -> Option<Vec<u8>> {
    match signature.len() >= RSA_SIGNATURE_LENGTH_MIN {
        true => Some(signature.to_vec()),
        false => der_to_fixed_width_signature(signature),
    }
}

/// Returns the challenge that an authenticator signs during registration, as proof of possession by this operator.
#[must_use]
pub fn registration_challenge(operator: &str) -> [u8; 32] {
    let mut hasher = Sha256::new();
    hasher.update(REGISTRATION_CONTEXT);
    hasher.update(operator);
    hasher.finalize().into()
}

#[derive(Sequence)]
struct DerSignature<'a> {
    r: UintRef<'a>,
    s: UintRef<'a>,
}

/// Converts an authenticator's DER-encoded ES256 signature to the 64-byte `r || s` form, which has only one encoding.
#[must_use]
pub fn der_to_fixed_width_signature(der: &[u8]) -> Option<Vec<u8>> {
    let DerSignature { r, s } = DerSignature::from_der(der).ok()?;
    let mut fixed = Vec::new();
    for number in [r, s] {
        let bytes = number.as_bytes();
        let missing = SCALAR_LENGTH.checked_sub(bytes.len())?;
        fixed.extend(std::iter::repeat_n(0, missing));
        fixed.extend(bytes);
    }
    Some(fixed)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

    use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};

    use super::*;
    use crate::testing::SoftwareAuthenticator;

    #[test]
    fn a_page_has_a_name_that_browsers_accept_and_one_spelling() {
        for good in [
            "https://approvals.example.org",
            "https://ca.example.org:8443",
            "http://localhost:8080",
            "http://localhost",
        ] {
            assert_eq!(ApprovalPageOrigin::parse(good).unwrap().as_str(), good);
        }
        let page = ApprovalPageOrigin::parse("https://ca.example.org:8443/").unwrap();
        assert_eq!(page.host(), "ca.example.org");
        for bad in [
            "",
            "approvals.example.org",
            "http://approvals.example.org",
            "https://127.0.0.1",
            "https://[::1]",
            "https://Approvals.example.org",
            "https://example.org:443",
            "https://example.org:08443",
            "https://example.org:",
            "https://example.org/approve",
            "https://me@example.org",
            "https://example..org",
            "https://example.org?x",
            &format!("https://{}.org", "a".repeat(128)),
        ] {
            assert_eq!(
                ApprovalPageOrigin::parse(bad),
                Err(ApprovalPageOriginError),
                "{bad}"
            );
        }
    }

    #[test]
    fn a_signature_is_for_one_challenge_on_one_page_by_somebody_known() {
        let page = ApprovalPageOrigin::parse("https://ca.example.org").unwrap();
        let authenticator = SoftwareAuthenticator::new(page.clone());
        let good = authenticator.sign(&[7; 32]);
        let spki = authenticator.public_key();
        assert_eq!(good.assertion().verify(spki, &[7; 32]), Ok(page));
        let refused = |change: &dyn Fn(&mut SoftwareAuthenticator)| {
            let mut other = authenticator.clone();
            change(&mut other);
            let signed = other.sign(&[7; 32]);
            signed.assertion().verify(spki, &[7; 32]).unwrap_err()
        };
        let verified = good.assertion().verify(spki, &[8; 32]);
        assert_eq!(verified, Err(AssertionError::ChallengeMismatch));
        assert_eq!(
            refused(&|one| one.knows_user = false),
            AssertionError::UserNotVerified
        );
        let framed = |one: &mut SoftwareAuthenticator| one.is_framed = true;
        assert_eq!(refused(&framed), AssertionError::OriginMismatch);
        let elsewhere = |one: &mut SoftwareAuthenticator| one.host = "example.com".to_owned();
        assert_eq!(refused(&elsewhere), AssertionError::OriginMismatch);
        let other = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
        let verified = good.assertion().verify(other.spki_der(), &[7; 32]);
        assert_eq!(verified, Err(AssertionError::InvalidSignature));
    }

    #[test]
    fn an_rsa_authenticator_signs_with_rs256() {
        let page = ApprovalPageOrigin::parse("https://ca.example.org").unwrap();
        let rsa = SoftwareAuthenticator::with_algorithm(page.clone(), KeyAlgorithm::Rsa2048);
        let mut signed = rsa.sign(&[7; 32]);
        signed.signature = signature_from_browser(&signed.signature).unwrap();
        let verified = signed.assertion().verify(rsa.public_key(), &[7; 32]);
        assert_eq!(verified, Ok(page));
        let padded = [rsa.public_key(), &[0]].concat();
        assert!(signed.assertion().verify(&padded, &[7; 32]).is_err());
        signed.signature[100] ^= 1;
        let verified = signed.assertion().verify(rsa.public_key(), &[7; 32]);
        assert_eq!(verified, Err(AssertionError::InvalidSignature));
    }

    #[test]
    fn one_changed_byte_is_no_signature() {
        let page = ApprovalPageOrigin::parse("http://localhost:8080").unwrap();
        let authenticator = SoftwareAuthenticator::new(page);
        let good = authenticator.sign(&[7; 32]);
        for part in 0..3 {
            let mut parts = [
                good.authenticator_data.clone(),
                good.client_data.clone(),
                good.signature.clone(),
            ];
            for place in 0..parts[part].len() {
                parts[part][place] ^= 1;
                let changed = Assertion {
                    authenticator_data: &parts[0],
                    client_data: &parts[1],
                    signature: &parts[2],
                };
                let verified = changed.verify(authenticator.public_key(), &[7; 32]);
                assert!(verified.is_err(), "part {part}, byte {place}");
                parts[part][place] ^= 1;
            }
        }
    }

    #[test]
    fn signatures_in_der_have_one_spelling() {
        // r = 1 and s = 2^255, which needs a leading zero.
        let mut der = vec![0x30, 38, 2, 1, 1, 2, 33, 0, 0x80];
        der.extend([0; 31]);
        let fixed = der_to_fixed_width_signature(&der).unwrap();
        assert_eq!(fixed.len(), 64);
        assert_eq!((fixed[31], fixed[32]), (1, 0x80));
        assert_eq!(der_to_fixed_width_signature(&der[..der.len() - 1]), None);
        assert_eq!(der_to_fixed_width_signature(b""), None);
        let long = [&[0x30, 38, 2, 33, 1][..], &[0; 32], &[2, 1, 1]].concat();
        assert_eq!(der_to_fixed_width_signature(&long), None, "33 bytes");
    }
}
