//! The adapter for conditions that older daemons report only in words. No other code may interpret a daemon's wording.

use crate::code::{self, Code};

/// Returns true if a server reports that it has paused its AppRole logins. Release 0.5 has no code for that.
#[must_use]
pub fn is_login_paused(problem: &str) -> bool {
    Code::find_all(problem).any(|code| code == code::LOGIN_PAUSED)
        || problem.contains("next automatic login")
}

/// Returns true if a federation's problem will persist until an operator supplies a new bundle or CA.
///
/// Problems are stored in the state as text, and may have been recorded by servers running earlier releases.
#[must_use]
pub fn is_trust_problem(problem: &str) -> bool {
    const MARKERS: [&str; 5] = [
        "UnknownIssuer",
        "BadSignature",
        "Svid(Signature)",
        "an older bundle",
        "there is no bundle of",
    ];
    MARKERS.iter().any(|marker| problem.contains(marker))
}
