//! Prepares a new authority when the upstream's certificate changes, and reports an unusable upstream.
//!
//! The new authority goes through the normal rotation, so it does not sign before relying parties can verify it. Every
//! server checks its own configured upstream, because any of them may become the leader.

use std::time::Duration;

use mintmark_consensus::RaftRole;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_identity::validity::Validity;
use mintmark_proto::mintmark::raft::v1::Actor;
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};

use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use tokio_util::sync::CancellationToken;

use super::{UpstreamAuthority, UpstreamSetting, with_timeout};
use crate::authority::lifecycle::LifecycleError;
use crate::authority::rotation::{AuthorityRotation, RotationError};
use mintmark_state::{FORMAT_EPOCHS, State};

/// How often the upstream is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Warn when the upstream certificate has this much time left, or this fraction of its lifetime if that is less.
const EXPIRY_WARNING_TIME: Duration = Duration::from_hours(30 * 24);
const EXPIRY_WARNING_DIVISOR: u32 = 8;

/// The reason why no new authority could be prepared.
struct RenewalObstacle {
    reason: String,
    /// Whether the upstream is at fault, rather than the cluster.
    is_upstream: bool,
}

/// Checks the upstream, if one is configured, until `token` is cancelled. Only the leader prepares new authorities.
pub async fn watch_upstream(
    rotation: AuthorityRotation,
    job_failures: JobFailures,
    token: CancellationToken,
) {
    let UpstreamSetting::Authority(upstream) = &rotation.0.upstream else {
        return;
    };
    let mut schedule = PeriodicSchedule::new(CHECK_INTERVAL, LoopWaker::new(), token);
    let mut logged = String::new();
    while schedule.next().await {
        let obstacle = match prepare_if_due(&rotation, &**upstream, &job_failures).await {
            Ok(is_new) => {
                if is_new {
                    let upstream = upstream.name();
                    tracing::info!(upstream, "the upstream authority has a new certificate");
                }
                job_failures.clear_failure(ServerJob::Upstream);
                logged.clear();
                continue;
            }
            Err(obstacle) => obstacle,
        };
        let reason = obstacle.reason;
        if obstacle.is_upstream {
            job_failures.record_failure(ServerJob::Upstream, reason.clone());
        }
        // Log each reason once, not every few seconds.
        if reason != logged {
            tracing::warn!(reason, "no new authority below the upstream one yet");
            logged = reason;
        }
    }
}

/// Prepares an authority under the upstream's current certificate if there is none yet. Returns true if it did.
async fn prepare_if_due(
    rotation: &AuthorityRotation,
    upstream: &dyn UpstreamAuthority,
    job_failures: &JobFailures,
) -> Result<bool, RenewalObstacle> {
    let present = with_timeout(upstream, upstream.check_usable())
        .await
        .map_err(|error| RenewalObstacle {
            reason: describe_with_causes(&error),
            is_upstream: true,
        })?;
    let (consensus, now) = (&rotation.0.consensus, rotation.0.host.clock.now());
    report_expiry(job_failures, &upstream.name(), &present, now);
    let is_due = |state: &State| is_due(state, present.certificate_der());
    if consensus.role() != RaftRole::Leader || !consensus.read(is_due) {
        return Ok(false);
    }
    let actor = Actor::server(consensus.node_id());
    let prepared = rotation.prepare_authority(AuthorityKind::X509, actor).await;
    prepared.map(|_id| true).map_err(|error| RenewalObstacle {
        reason: describe_with_causes(&error),
        is_upstream: matches!(
            error,
            RotationError::Lifecycle(
                LifecycleError::Upstream(_) | LifecycleError::UpstreamNotPostQuantum
            )
        ),
    })
}

/// Returns true if the upstream certificate is close enough to expiry to warn.
#[must_use]
pub fn expires_soon(validity: Validity, now: Timestamp) -> bool {
    let life = validity.not_after.since(validity.not_before);
    validity.not_after.since(now) <= EXPIRY_WARNING_TIME.min(life / EXPIRY_WARNING_DIVISOR)
}

fn report_expiry(job_failures: &JobFailures, name: &str, present: &CaCertificate, now: Timestamp) {
    if !expires_soon(present.validity(), now) {
        return job_failures.clear_failure(ServerJob::UpstreamExpiryCheck);
    }
    let end = present.validity().not_after;
    let word = if end <= now { "expired" } else { "expires" };
    let what = format!("the certificate of the upstream authority {name} {word} at {end}");
    job_failures.record_failure(ServerJob::UpstreamExpiryCheck, what);
}

/// Returns true if the newest authority was not issued by the `present` certificate.
fn is_due(state: &State, present: &[u8]) -> bool {
    let newest = state
        .authorities(AuthorityKind::X509)
        .max_by_key(|one| one.prepared_at_ms);
    state.format_version() >= FORMAT_EPOCHS
        && newest.is_some_and(|one| {
            one.upstream_chain
                .first()
                .is_none_or(|first| first != present)
        })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_identity::authority_key::AuthorityKey;
    use mintmark_identity::entropy::SeededEntropy;
    use mintmark_identity::svid::x509::{CaSubject, Serial, self_signed_authority};
    use mintmark_identity::trust_domain::TrustDomain;

    use super::*;

    #[test]
    fn an_upstream_authority_is_reported_from_a_month_before_it_expires() {
        const DAY: Duration = Duration::from_hours(24);
        let begin = Timestamp::from_unix_secs(1_800_000_000);
        let certificate = self_signed_authority(
            &TrustDomain::parse("example.org").unwrap(),
            &AuthorityKey::generate(false).unwrap(),
            Serial::draw(&SeededEntropy::new(1)),
            Validity::issued_at(begin, DAY * 365),
            &CaSubject::default(),
        );
        let authority = CaCertificate::parse(&certificate.unwrap()).unwrap();
        let failures = JobFailures::default();
        for (day, word) in [
            (0, ""),
            (334, ""),
            (336, "expires"),
            (366, "expired"),
            (1, ""),
        ] {
            let now = begin.saturating_add(DAY * day);
            report_expiry(&failures, "disk:ca.pem", &authority, now);
            let reason = failures
                .list()
                .pop()
                .map(|(_, reason)| reason)
                .unwrap_or_default();
            assert!(reason.contains(word), "{day}: {reason}");
            assert_eq!(reason.is_empty(), word.is_empty(), "{day}: {reason}");
        }
    }
}
