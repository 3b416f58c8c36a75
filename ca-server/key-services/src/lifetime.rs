//! How long credentials last, and when to warn about their expiry.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use der::{Decode as _, SliceReader, Tag, Tagged as _};
use mintmark_identity::clock::Timestamp;
use serde_json::Value;

const WARNING_TIME_MAX: Duration = Duration::from_hours(30 * 24);
/// Vault Agent, cert-manager and the kubelet all replace a credential before the last tenth of its lifetime.
const WARNING_DIVISOR: u32 = 10;

/// The result of keeping credentials alive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CredentialLifetime {
    /// When to renew them again. `None` if they need no renewal.
    pub renew_in: Option<Duration>,
    /// The most urgent expiry that renewals cannot prevent.
    pub expiry: Option<Expiry>,
}

impl CredentialLifetime {
    /// Combines the lifetimes of credentials that are both needed.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            renew_in: self.renew_in.into_iter().chain(other.renew_in).min(),
            ..self.limited_by(other.expiry)
        }
    }

    /// Adds an expiry.
    #[must_use]
    pub fn limited_by(mut self, expiry: Option<Expiry>) -> Self {
        self.expiry = self.expiry.into_iter().chain(expiry).min();
        self
    }
}

/// A credential that will have to be replaced. The most urgent one sorts first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    /// When the warning starts.
    pub warn_from: Timestamp,
    /// Names the credential and its limit.
    pub description: String,
}

impl Expiry {
    pub(crate) fn new(credential: &str, issued_at: Timestamp, expires_at: Timestamp) -> Self {
        let notice = WARNING_TIME_MAX.min(expires_at.since(issued_at) / WARNING_DIVISOR);
        let end = expires_at.floor_to_second();
        Self {
            warn_from: expires_at.saturating_sub(notice),
            description: format!("{credential} is valid until {end}"),
        }
    }

    /// Describes a credential that may stop working at any time.
    pub(crate) fn unpredictable(description: String) -> Self {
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

/// Decodes only the validity period, because other products accept certificates that the SVID parser rejects.
pub(crate) fn certificate_validity(der: &[u8]) -> Option<(Timestamp, Timestamp)> {
    fn fields(sequence: AnyRef<'_>) -> impl Iterator<Item = AnyRef<'_>> {
        let mut reader = SliceReader::new(sequence.value()).ok();
        std::iter::from_fn(move || AnyRef::decode(reader.as_mut()?).ok())
    }
    let signed = fields(AnyRef::from_der(der).ok()?).next()?;
    // The signature algorithm and the issuer come first.
    let mut sequences = fields(signed).filter(|field| field.tag() == Tag::Sequence);
    let mut times = fields(sequences.nth(2)?).filter_map(|time| {
        let since_epoch = match time.tag() {
            Tag::UtcTime => time.decode_as::<UtcTime>().ok()?.to_unix_duration(),
            _ => time.decode_as::<GeneralizedTime>().ok()?.to_unix_duration(),
        };
        Some(Timestamp::UNIX_EPOCH.saturating_add(since_epoch))
    });
    times.next().zip(times.next())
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
