//! Bundle endpoints and the rules for refreshing federated bundles.
//!
//! A [`BundleEndpoint`] consists of a trust domain's bundle URL and the profile used to authenticate its server. The
//! URL always uses `https://` and contains no user information. Neither the trust domain nor the profile is ever
//! inferred from the URL. This module decides when to fetch and whether a fetched bundle replaces the stored bundle;
//! the fetching itself is done by `ca-server`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use crate::bundle::{Bundle, DEFAULT_REFRESH_PERIOD};
use crate::spiffe_id::{SpiffeId, SpiffeIdError};

/// Maximum length of an endpoint URL in bytes.
pub const ENDPOINT_URL_BYTES_MAX: usize = 512;
/// Minimum refresh period, regardless of the bundle's refresh hint.
pub const FETCH_PERIOD_MIN: Duration = Duration::from_secs(10);
/// Maximum refresh period. It bounds how long a revoked key stays trusted.
pub const FETCH_PERIOD_MAX: Duration = Duration::from_hours(24);
/// Maximum backoff after failures, in refresh periods.
const PERIODS_AFTER_FAILURES_MAX: u32 = 4;
/// Jitter is at most the period divided by this.
const JITTER_DIVISOR: u32 = 10;

/// The URL of a bundle endpoint: `https://host:port/path`.
///
/// `apply()` validates with this grammar, so it is part of the stored format and cannot follow the versions of a URL
/// library. Connections parse the string again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointUrl(String);

/// An error parsing an [`EndpointUrl`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EndpointUrlError {
    /// The URL is too long.
    #[error("has more than 512 characters")]
    TooLong,
    /// The scheme is not `https`.
    #[error("does not begin with https://")]
    NotHttps,
    /// The URL contains credentials, which a bundle endpoint never needs.
    #[error("contains a user name, which a bundle endpoint never needs")]
    HasUserInfo,
    /// The host or port is invalid.
    #[error("has no host name or address, or no valid port, behind https://")]
    InvalidHostOrPort,
    /// The URL contains a character that must be percent-encoded.
    #[error("contains a space or another character that a URL cannot have")]
    InvalidCharacter,
}

impl EndpointUrl {
    /// Parses a URL. A fragment is dropped, because it is never sent to the server.
    ///
    /// # Errors
    /// Fails if the URL violates section 5.2.1.1 or 5.2.2.1 of the federation specification.
    pub fn parse(text: &str) -> Result<Self, EndpointUrlError> {
        if text.len() > ENDPOINT_URL_BYTES_MAX {
            return Err(EndpointUrlError::TooLong);
        }
        let (scheme, rest) = text.split_once("://").ok_or(EndpointUrlError::NotHttps)?;
        if !scheme.eq_ignore_ascii_case("https") {
            return Err(EndpointUrlError::NotHttps);
        }
        let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"\"<>\\^`{|}".contains(&byte);
        if !rest.bytes().all(is_allowed) {
            return Err(EndpointUrlError::InvalidCharacter);
        }
        let rest = rest.split('#').next().unwrap_or_default();
        let end = rest.find(['/', '?']).unwrap_or(rest.len());
        let (authority, path) = rest.split_at_checked(end).unwrap_or((rest, ""));
        if authority.contains('@') {
            return Err(EndpointUrlError::HasUserInfo);
        }
        if !is_authority(authority) {
            return Err(EndpointUrlError::InvalidHostOrPort);
        }
        let slash = if path.starts_with('/') { "" } else { "/" };
        Ok(Self(format!("https://{authority}{slash}{path}")))
    }

    /// Resolves the target of a redirect from this URL.
    ///
    /// # Errors
    /// Fails if the redirect target is not a valid bundle endpoint URL.
    pub fn resolve_redirect(&self, location: &str) -> Result<Self, EndpointUrlError> {
        if location.starts_with('/') && !location.starts_with("//") {
            return Self::parse(&format!("https://{}{location}", self.authority()));
        }
        Self::parse(location)
    }

    /// Returns the URL as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the host and optional port, as written in the URL.
    #[must_use]
    pub fn authority(&self) -> &str {
        let rest = self.0.get("https://".len()..).unwrap_or_default();
        rest.split('/').next().unwrap_or_default()
    }
}

/// Returns true for a host with an optional port.
fn is_authority(text: &str) -> bool {
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => match rest.split_once(']') {
            Some((address, "")) => (address, None),
            Some((address, port)) => (address, Some(port.strip_prefix(':').unwrap_or_default())),
            None => return false,
        },
        None => match text.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (text, None),
        },
    };
    let is_host = match text.starts_with('[') {
        true => host.parse::<std::net::Ipv6Addr>().is_ok(),
        false => {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
            !host.is_empty() && !host.starts_with(['-', '.']) && host.bytes().all(is_allowed)
        }
    };
    let is_port = |port: &str| {
        port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|n| n > 0)
    };
    is_host && port.is_none_or(is_port)
}

impl fmt::Display for EndpointUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for EndpointUrl {
    type Err = EndpointUrlError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text)
    }
}

/// How the server of a bundle endpoint is authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndpointProfile {
    /// Authenticated by a Web PKI certificate for the endpoint's host name.
    HttpsWeb,
    /// Authenticated by an X.509-SVID with this ID.
    HttpsSpiffe(SpiffeId),
}

impl EndpointProfile {
    /// Returns the profile's name in the specification.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::HttpsWeb => "https_web",
            Self::HttpsSpiffe(_) => "https_spiffe",
        }
    }

    /// Parses a profile name and, for `https_spiffe` only, the endpoint's SPIFFE ID.
    ///
    /// # Errors
    /// Fails if either value is invalid or the two are inconsistent. Neither is ever inferred from the other.
    pub fn parse(name: &str, endpoint_id: Option<&str>) -> Result<Self, EndpointProfileError> {
        match (name, endpoint_id) {
            ("https_web", None) => Ok(Self::HttpsWeb),
            ("https_web", Some(_)) => Err(EndpointProfileError::UnexpectedId),
            ("https_spiffe", Some(id)) => {
                let id = SpiffeId::parse(id)?;
                match id.has_path() {
                    true => Ok(Self::HttpsSpiffe(id)),
                    false => Err(EndpointProfileError::IdWithoutPath),
                }
            }
            ("https_spiffe", None) => Err(EndpointProfileError::MissingId),
            _ => Err(EndpointProfileError::Unknown),
        }
    }
}

/// An error parsing an endpoint profile.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EndpointProfileError {
    /// The profile name is unknown.
    #[error("the profile is neither https_web nor https_spiffe")]
    Unknown,
    /// `https_spiffe` was given without the endpoint's SPIFFE ID.
    #[error("profile https_spiffe needs the SPIFFE ID of the endpoint")]
    MissingId,
    /// A SPIFFE ID was specified for `https_web`, although servers using that profile do not present an SVID.
    #[error("profile https_web has no SPIFFE ID of the endpoint")]
    UnexpectedId,
    /// The ID is malformed.
    #[error("the SPIFFE ID of the endpoint is malformed")]
    InvalidId(#[from] SpiffeIdError),
    /// The ID has no path, so it cannot appear in an SVID.
    #[error("the SPIFFE ID of the endpoint has no path, so it is nobody's")]
    IdWithoutPath,
}

/// The endpoint at which a trust domain serves its bundle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BundleEndpoint {
    /// The URL from which the bundle is fetched.
    pub url: EndpointUrl,
    /// How the server is authenticated.
    pub profile: EndpointProfile,
}

/// How a fetched bundle compares with the stored one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BundleFreshness {
    /// Nothing has changed.
    Same,
    /// The fetched bundle is newer and replaces the stored bundle.
    Newer,
    /// The fetched bundle replaces the stored bundle, but reuses its sequence number in violation of the specification.
    ChangedWithSameSequence,
    /// The fetched bundle has already been superseded, so the endpoint is serving stale data.
    Older,
}

impl BundleFreshness {
    /// Compares a fetched bundle with the stored bundle. It is considered older only if it has a lower sequence number
    /// (federation specification section 4.2).
    #[must_use]
    pub fn compare(stored: Option<&Bundle>, fetched: &Bundle) -> Self {
        let Some(stored) = stored else {
            return Self::Newer;
        };
        if stored == fetched {
            return Self::Same;
        }
        match (stored.sequence, fetched.sequence) {
            (Some(stored), Some(fetched)) if fetched < stored => Self::Older,
            (Some(stored), Some(fetched)) if fetched == stored => Self::ChangedWithSameSequence,
            _ => Self::Newer,
        }
    }
}

/// Returns the delay before the next fetch, given the number of consecutive failures.
///
/// The delay is at most the refresh period after a success, and at least the refresh period after a failure.
/// `jitter_seed` staggers the fetches for different trust domains.
#[must_use]
pub fn next_fetch_delay(
    stored: Option<&Bundle>,
    consecutive_failures: u32,
    jitter_seed: u64,
) -> Duration {
    let period = stored.map_or(DEFAULT_REFRESH_PERIOD, Bundle::refresh_period);
    let period = period.clamp(FETCH_PERIOD_MIN, FETCH_PERIOD_MAX);
    let spread = part(period / JITTER_DIVISOR, jitter_seed);
    match consecutive_failures {
        0 => period.saturating_sub(spread),
        consecutive_failures => {
            let doubled = 1_u32.checked_shl(consecutive_failures.saturating_sub(1));
            let periods = doubled.unwrap_or(u32::MAX).min(PERIODS_AFTER_FAILURES_MAX);
            let pause = period
                .saturating_mul(periods)
                .min(FETCH_PERIOD_MAX.max(period));
            pause.saturating_add(spread)
        }
    }
}

/// Computes `whole · jitter_seed / 2⁶⁴`.
fn part(whole: Duration, jitter_seed: u64) -> Duration {
    let millis = whole.as_millis().min(u128::from(u32::MAX));
    let millis = millis.saturating_mul(u128::from(jitter_seed)) >> 64;
    Duration::from_millis(u64::try_from(millis).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trust_domain::TrustDomain;

    const SECOND: Duration = Duration::from_secs(1);

    fn bundle(sequence: Option<u64>, hint: u64) -> Bundle {
        Bundle {
            sequence,
            refresh_hint: (hint > 0).then(|| Duration::from_secs(hint)),
            ..Bundle::empty(TrustDomain::parse("partner.test").unwrap())
        }
    }

    #[test]
    fn fed_15_16_34_35_a_url_is_https_and_names_no_user() {
        let read = |text: &str| EndpointUrl::parse(text).map(|url| url.to_string());
        for (text, shown) in [
            ("https://p.test", "https://p.test/"),
            ("HTTPS://P.test:8443/a?b=c", "https://P.test:8443/a?b=c"),
            ("https://p.test?b", "https://p.test/?b"),
            ("https://p.test/a#fragment", "https://p.test/a"),
            ("https://192.0.2.1/", "https://192.0.2.1/"),
            ("https://[2001:db8::1]:443", "https://[2001:db8::1]:443/"),
        ] {
            assert_eq!(read(text).as_deref(), Ok(shown));
        }
        for (text, fault) in [
            ("p.test/bundle", EndpointUrlError::NotHttps),
            ("http://p.test/", EndpointUrlError::NotHttps),
            ("ftp://p.test/", EndpointUrlError::NotHttps),
            ("file:///etc/passwd", EndpointUrlError::NotHttps),
            ("https://u:p@p.test/", EndpointUrlError::HasUserInfo),
            ("https://u@p.test/", EndpointUrlError::HasUserInfo),
            ("https://@p.test/", EndpointUrlError::HasUserInfo),
            ("https://", EndpointUrlError::InvalidHostOrPort),
            ("https:///bundle", EndpointUrlError::InvalidHostOrPort),
            ("https://p.test:/", EndpointUrlError::InvalidHostOrPort),
            ("https://p.test:99999/", EndpointUrlError::InvalidHostOrPort),
            ("https://[::1/", EndpointUrlError::InvalidHostOrPort),
            ("https://p.test/a b", EndpointUrlError::InvalidCharacter),
            (
                "https://p.test\\@evil.test/",
                EndpointUrlError::InvalidCharacter,
            ),
        ] {
            assert_eq!(read(text), Err(fault), "{text}");
        }
        let long = format!("https://p.test/{}", "a".repeat(ENDPOINT_URL_BYTES_MAX));
        assert_eq!(read(&long), Err(EndpointUrlError::TooLong));
    }

    #[test]
    fn fed_24_44_a_redirect_leads_to_the_url_of_another_endpoint() {
        let from = EndpointUrl::parse("https://p.test:8443/old?x").unwrap();
        let to = |location: &str| from.resolve_redirect(location).map(|url| url.to_string());
        assert_eq!(to("/new").as_deref(), Ok("https://p.test:8443/new"));
        assert_eq!(
            to("https://q.test/new").as_deref(),
            Ok("https://q.test/new")
        );
        for location in [
            "http://p.test/",
            "//q.test/",
            "https://u@q.test/",
            "new",
            "",
        ] {
            assert!(to(location).is_err(), "{location}");
        }
    }

    #[test]
    fn fed_13_17_36_n3_each_profile_has_its_parameters_and_none_is_guessed() {
        let id = "spiffe://partner.test/spire/server";
        assert_eq!(
            EndpointProfile::parse("https_web", None),
            Ok(EndpointProfile::HttpsWeb)
        );
        let spiffe = EndpointProfile::parse("https_spiffe", Some(id)).unwrap();
        assert_eq!(
            spiffe,
            EndpointProfile::HttpsSpiffe(SpiffeId::parse(id).unwrap())
        );
        for (name, id) in [
            ("", None),
            ("", Some(id)),
            ("HTTPS_WEB", None),
            ("https_web", Some(id)),
            ("https_spiffe", None),
            ("https_spiffe", Some("spiffe://partner.test")),
            ("https_spiffe", Some("partner.test")),
        ] {
            assert!(EndpointProfile::parse(name, id).is_err(), "{name} {id:?}");
        }
    }

    #[test]
    fn fed_07_08_a_sequence_number_decides_which_bundle_is_newer_if_both_have_one() {
        let compare = |known, fetched: &Bundle| BundleFreshness::compare(known, fetched);
        let ten = bundle(Some(10), 60);
        assert_eq!(compare(None, &ten), BundleFreshness::Newer);
        assert_eq!(compare(Some(&ten), &ten), BundleFreshness::Same);
        for (sequence, expected) in [
            (Some(11), BundleFreshness::Newer),
            (Some(10), BundleFreshness::ChangedWithSameSequence),
            (Some(9), BundleFreshness::Older),
            (None, BundleFreshness::Newer),
        ] {
            assert_eq!(compare(Some(&ten), &bundle(sequence, 90)), expected);
        }
        let unnumbered = bundle(None, 60);
        assert_eq!(compare(Some(&unnumbered), &ten), BundleFreshness::Newer);
    }

    #[test]
    fn fed_05_a_bundle_says_when_it_is_fetched_again() {
        let delay = |hint, jitter_seed| next_fetch_delay(Some(&bundle(None, hint)), 0, jitter_seed);
        assert_eq!(delay(60, 0), 60 * SECOND);
        assert!((54 * SECOND..60 * SECOND).contains(&delay(60, u64::MAX)));
        assert_eq!(
            delay(0, 0),
            300 * SECOND,
            "the default of the specification"
        );
        assert_eq!(next_fetch_delay(None, 0, 0), 300 * SECOND);
        assert_eq!(delay(1, 0), FETCH_PERIOD_MIN);
        assert_eq!(delay(1_000_000, 0), FETCH_PERIOD_MAX);
    }

    #[test]
    fn fed_55_after_a_failure_at_least_one_period_passes() {
        let known = bundle(None, 60);
        let delay =
            |failures, jitter_seed| next_fetch_delay(Some(&known), failures, jitter_seed).as_secs();
        for (failures, seconds) in [(1, 60), (2, 120), (3, 240), (4, 240), (99, 240)] {
            assert_eq!(delay(failures, 0), seconds);
            assert!(delay(failures, u64::MAX) < seconds + 6);
        }
        let daily = bundle(None, 86_400);
        assert_eq!(next_fetch_delay(Some(&daily), 9, 0), FETCH_PERIOD_MAX);
    }
}
