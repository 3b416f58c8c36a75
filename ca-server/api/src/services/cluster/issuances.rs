//! The number of SVIDs issued over time, based on the audit events that the caller is allowed to see.

use mintmark_access::{Caller, Permit};
use mintmark_audit::search::SearchIndex;
use mintmark_governance::role::Permission;
use mintmark_proto::mintmark::cluster::v1 as wire;

use crate::request::RequestGuard;
use crate::request::error::ApiError;

const BUCKETS_MAX: u32 = 100;
const SPAN_SECONDS_MAX: u64 = 31 * 24 * 3_600;

pub(super) async fn count_issuances(
    guard: &RequestGuard,
    caller: &Caller,
    permit: &Permit,
    index: &SearchIndex,
    request: &wire::CountIssuancesRequest,
) -> Result<wire::CountIssuancesResponse, ApiError> {
    let span = request.bucket_seconds;
    let span = span.saturating_mul(request.buckets.into());
    if request.buckets > BUCKETS_MAX || !(1..=SPAN_SECONDS_MAX).contains(&span) {
        let limits = format!("must be between 1 and {BUCKETS_MAX}, and span 1 second to 31 days");
        return Err(ApiError::invalid("buckets", limits));
    }
    let width_ms = request.bucket_seconds.cast_signed() * 1_000;
    let times = (0..=i64::from(request.buckets)).map(|number| number * width_ms);
    let times: Vec<i64> = times
        .map(|at| request.since_ms.saturating_add(at))
        .collect();
    let mut response = wire::CountIssuancesResponse::default();
    let consensus = &guard.consensus;
    let scopes = consensus.read(|state| permit.permitted_scopes(state, Permission::Read));
    if scopes.is_everywhere() {
        response.counts = index.count_issuances(&times).await?;
        return Ok(response);
    }
    let samples = index.sample_issuances(&scopes, &times).await?;
    response.estimated = samples.iter().any(|one| !one.is_complete());
    response.counts = guard
        .scan_step(caller, |state| {
            let view = permit.view(state);
            let samples = samples.iter();
            let counts = samples.map(|one| one.estimate(|leaf| view.can_see_leaf(leaf)));
            counts.collect()
        })
        .await;
    Ok(response)
}
