//! Limits on the stored result of fetching another trust domain's bundle.

/// Maximum length of a stored fetch error.
pub const PROBLEM_MAX: usize = 300;
/// Maximum number of skipped keys reported per bundle. The same limit applies to non-portable keys.
const REPORTED_KEYS_MAX: usize = 8;

/// Truncates a report of skipped keys to the number that the state stores. If keys are omitted, the last line gives
/// their count.
#[must_use]
pub fn limit_skipped_keys(skipped_keys: &[String]) -> Vec<String> {
    let (named, omitted) = match skipped_keys.len() > REPORTED_KEYS_MAX {
        true => skipped_keys.split_at(REPORTED_KEYS_MAX - 1),
        false => (skipped_keys, &[][..]),
    };
    let more = (!omitted.is_empty()).then(|| format!("and {} more keys", omitted.len()));
    let named = named
        .iter()
        .map(|key| key.chars().take(PROBLEM_MAX).collect());
    named.chain(more).collect()
}
