//! The replicated state, command by command.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::too_many_lines,
    clippy::disallowed_methods,
    reason = "tests"
)]

mod agents;
mod approvals;
mod audit;
mod audit_storage;
mod authenticators;
mod authorities;
mod bans;
mod changes;
mod checkpoints;
mod claims;
mod cluster;
mod cluster_trust;
mod commands;
mod compliance;
mod deadlines;
mod delegations;
mod departures;
mod entries;
mod epoch;
mod escalation;
mod federation;
mod foreign_authorities;
mod format;
mod future_nodes;
mod issuance;
mod join_token_revocation;
mod jwt_keys;
mod key_change;
mod key_set_cache;
mod kubernetes;
mod layers;
mod lost;
mod lost_authorities;
mod model;
mod partners;
mod pods;
mod policies;
mod post_quantum;
mod privilege;
mod reattestation;
mod replacement;
mod retries;
mod rights;
mod secrets;
mod servers;
mod sign_in;
mod snapshot;
mod time_reset;
mod token_exchanges;
mod tokenless;
mod witnesses;

/// Returns `exhaustive` if `MINTMARK_EXHAUSTIVE=1` is set. Repeats `mintmark_runtime::testing`, which these tests do not build.
fn sample_or_exhaustive<T>(sample: T, exhaustive: T) -> T {
    match std::env::var("MINTMARK_EXHAUSTIVE").as_deref() {
        Ok("1") => exhaustive,
        _ => sample,
    }
}
