//! The size of tests that sweep over crash points, seeds or simulated hours.

/// Returns `exhaustive` if `MINTMARK_EXHAUSTIVE=1` is set, as in `.ci/full`, and otherwise the quick `sample`.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "it configures tests only")]
pub fn sample_or_exhaustive<T>(sample: T, exhaustive: T) -> T {
    match std::env::var("MINTMARK_EXHAUSTIVE").as_deref() {
        Ok("1") => exhaustive,
        _ => sample,
    }
}
