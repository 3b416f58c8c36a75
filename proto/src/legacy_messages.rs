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
/// Servers up to release 0.5 report no code for the cause, and the problems that they recorded survive an upgrade.
#[must_use]
pub fn is_trust_problem(problem: &str) -> bool {
    const MARKERS: [&str; 5] = [
        "UnknownIssuer",
        "BadSignature",
        "Svid(Signature)",
        "an older bundle",
        "there is no bundle of",
    ];
    // Only leading codes count, because the rest may quote the endpoint.
    let mut codes = problem.split(": ").map_while(Code::parse);
    match codes.find(|code| *code != code::BUNDLE_NOT_REFRESHED) {
        Some(cause) => cause == code::PARTNER_UNTRUSTED,
        None => MARKERS.iter().any(|marker| problem.contains(marker)),
    }
}
