//! Warns when a minted SVID expires earlier than requested.

use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::{Seconds, format_duration};
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::validity::longest_svid_ttl;

use crate::command::entry::lifetimes;

/// Differences below this threshold are attributed to request latency.
const LATENCY_TOLERANCE: Duration = Duration::from_secs(5);
/// Differences below this threshold may be caused by clock skew between this machine and the servers.
const SKEW_TOLERANCE: Duration = Duration::from_secs(60);

/// Prints and returns the warnings for an SVID that expires at `expires_at`, in Unix seconds.
pub async fn warn_if_shortened(
    requested: Option<Seconds>,
    expires_at: i64,
    context: &Context,
) -> Vec<String> {
    let requested = requested.map_or(Duration::ZERO, |ttl| ttl.duration());
    let expires_at = Timestamp::from_unix_secs(expires_at);
    let granted = expires_at.since(context.now());
    if granted + LATENCY_TOLERANCE >= requested {
        return Vec::new();
    }
    let policy = lifetimes::fetch_ttl_policy(context).await;
    let allowed = policy.map_or(requested, |policy| {
        longest_svid_ttl(policy.ca).min(requested)
    });
    let text = match granted + SKEW_TOLERANCE < allowed {
        true => Some(format!(
            "expires at {expires_at}, before the requested {}: it cannot outlive the active authority, or exceed a \
             sixth of `ttl.ca`; see `mintmark authority list`",
            format_duration(requested)
        )),
        false => {
            policy.and_then(|policy| lifetimes::shortened_ttl_warning(&policy, requested, allowed))
        }
    };
    let warnings = Vec::from_iter(text.map(|text| format!("the SVID {text}")));
    for warning in &warnings {
        print_note(&format!("warning: {warning}"));
    }
    warnings
}
