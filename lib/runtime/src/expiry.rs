//! Decides when to warn about a certificate, token or key that an operator has to replace.

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::usability::certificate_validity;
use rustls_pki_types::CertificateDer;
use serde_json::Value;

mod files;
mod warnings;

pub use self::files::{ExpiringContent, WatchedSetting};
pub use self::warnings::ExpiryWarnings;

const WARNING_TIME_MAX: Duration = Duration::from_hours(30 * 24);
/// Vault Agent, cert-manager and the kubelet all replace a credential before the last tenth of its lifetime.
const WARNING_DIVISOR: u32 = 10;

/// A credential that will have to be replaced. The most urgent one sorts first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    /// When the warning starts.
    pub warn_from: Timestamp,
    /// Names the credential and its limit.
    pub description: String,
}

impl Expiry {
    /// Describes a credential with a known lifetime.
    #[must_use]
    pub fn new(credential: &str, issued_at: Timestamp, expires_at: Timestamp) -> Self {
        let notice = WARNING_TIME_MAX.min(expires_at.since(issued_at) / WARNING_DIVISOR);
        let end = expires_at.floor_to_second();
        Self {
            warn_from: expires_at.saturating_sub(notice),
            description: format!("{credential} is valid until {end}"),
        }
    }

    /// Describes a credential that may stop working at any time.
    #[must_use]
    pub fn unpredictable(description: String) -> Self {
        Self {
            warn_from: Timestamp::UNIX_EPOCH,
            description,
        }
    }

    /// Reads the expiry of a DER certificate.
    #[must_use]
    pub fn of_certificate(credential: &str, der: &[u8]) -> Option<Self> {
        let (not_before, not_after) = certificate_validity(der)?;
        Some(Self::new(credential, not_before, not_after))
    }

    /// Reads the expiry of certificates that are all needed, such as a chain.
    #[must_use]
    pub fn of_chain(file: &Path, chain: &[CertificateDer<'_>]) -> Option<Self> {
        let name = format!("a certificate in {}", file.display());
        chain
            .iter()
            .filter_map(|der| Self::of_certificate(&name, der))
            .min()
    }

    /// Reads the expiry of the root that lasts longest, because old roots often remain beside their successors.
    #[must_use]
    pub fn of_roots<'a>(
        place: &dyn Display,
        roots: impl Iterator<Item = &'a [u8]>,
    ) -> Option<Self> {
        let name = format!("the last CA certificate in {place}");
        roots
            .filter_map(|der| Self::of_certificate(&name, der))
            .max()
    }

    /// Reads the expiry of a token if it is a JWT, without verifying it.
    #[must_use]
    pub fn of_jwt(credential: &str, token: &str) -> Option<Self> {
        let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
        let claims: Value = serde_json::from_slice(&claims).ok()?;
        let time = |claim: &str| claims[claim].as_i64().map(Timestamp::from_unix_secs);
        let issued_at = time("iat").unwrap_or(Timestamp::UNIX_EPOCH);
        Some(Self::new(credential, issued_at, time("exp")?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_covers_the_last_tenth_of_a_lifetime_and_at_most_a_month() {
        for (claims, warn_from) in [
            (r#"{"iat": 1000, "exp": 2000}"#, Some(1900)),
            (r#"{"exp": 102592000}"#, Some(100_000_000)),
            (r#"{"iat": 1000}"#, None),
            ("[]", None),
        ] {
            let token = format!("a.{}.c", URL_SAFE_NO_PAD.encode(claims));
            let expiry = Expiry::of_jwt("the token", &token);
            assert_eq!(expiry.map(|one| one.warn_from.unix_secs()), warn_from);
        }
    }
}
