//! Capabilities that follow from the version that a Mintmark agent reports.

/// Returns true if agents of this version support ML-DSA, or `None` if the version is unknown.
#[must_use]
pub fn supports_ml_dsa(version: &str) -> Option<bool> {
    let mut numbers = version
        .split('.')
        .map_while(|part| part.parse::<u32>().ok());
    Some((numbers.next()?, numbers.next()?) >= (0, 5))
}
