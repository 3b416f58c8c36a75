//! Conventions for the URLs of bundle endpoints, and limits on the stored result of a fetch.

use hex::FromHex as _;
use mintmark_identity::statement::TrustDomainKeyPin;

/// Appended to the endpoint's path for the bundle with ML-DSA roots, which older partners would reject as a whole.
pub const POST_QUANTUM_SUFFIX: &str = "/post-quantum";
/// An invitation carries the pin in the URL's fragment, which earlier releases ignore.
const PIN_FRAGMENT: &str = "#pin=";

/// Maximum length of a stored fetch error.
pub const PROBLEM_MAX: usize = 300;
/// Maximum number of skipped keys reported per bundle. The same limit applies to non-portable keys.
const REPORTED_KEYS_MAX: usize = 8;

/// Truncates a report of skipped keys to the number that the state stores. If keys are omitted, the last line gives
/// their count.
#[must_use]
pub fn limit_skipped_keys(skipped_keys: &[String]) -> Vec<String> {
    let (named, omitted) = if skipped_keys.len() > REPORTED_KEYS_MAX {
        skipped_keys.split_at(REPORTED_KEYS_MAX - 1)
    } else {
        (skipped_keys, &[][..])
    };
    let more = (!omitted.is_empty()).then(|| format!("and {} more keys", omitted.len()));
    let named = named
        .iter()
        .map(|key| key.chars().take(PROBLEM_MAX).collect());
    named.chain(more).collect()
}

/// Appends the pin of a trust-domain key, unless it is empty.
#[must_use]
pub fn url_with_pin(url: &str, pin: &[u8]) -> String {
    if pin.is_empty() {
        return url.to_owned();
    }
    format!("{url}{PIN_FRAGMENT}{}", hex::encode(pin))
}

/// Returns the pin that [`url_with_pin`] appended.
#[must_use]
pub fn pin_in_url(url: &str) -> Option<TrustDomainKeyPin> {
    TrustDomainKeyPin::from_hex(url.split_once(PIN_FRAGMENT)?.1).ok()
}

/// Returns the URL at which a Mintmark endpoint also serves its ML-DSA roots, or `None` if this is that URL.
#[must_use]
pub fn post_quantum_url(url: &str) -> Option<String> {
    let (base, query) = url.split_at_checked(url.find('?').unwrap_or(url.len()))?;
    (!base.ends_with(POST_QUANTUM_SUFFIX))
        .then(|| format!("{}{POST_QUANTUM_SUFFIX}{query}", base.trim_end_matches('/')))
}
