//! Sets cluster time back at the start of an epoch, after the servers ran with a clock that was ahead.
//!
//! - The times of past events move to just before the new time and keep their order, which decides whether a key
//!   predates a compromise or a server's removal.
//! - A deadline that was set under the wrong clock keeps its remaining duration.
//! - Records of what was signed keep their times, as the certificates do: authorities' validity, serial numbers and spent
//!   tokens. So do evictions, which must cover future-dated SVIDs.
//!
//! The epoch itself discards join tokens, sessions, pending requests and checkpoints.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{Authority, Snapshot};
use prost::Message as _;

use crate::State;
use crate::authorities::is_pending_or_in_bundle;
use crate::core::apply_context::ISSUANCE_CLOCK_SKEW_MAX;
use crate::core::refusals::{CommandRefusal, Decision};

impl State {
    /// Returns true if cluster time is so far ahead of `now` that nothing can be issued.
    #[must_use]
    pub fn is_time_ahead_of(&self, now: Timestamp) -> bool {
        self.now.since(now) > ISSUANCE_CLOCK_SKEW_MAX
    }

    /// Returns the authorities that a reset to `now` revokes. Their SVIDs would otherwise become valid in the future.
    pub fn future_authorities(&self, now: Timestamp) -> impl Iterator<Item = &Authority> {
        self.all_authorities().filter(move |one| {
            is_pending_or_in_bundle(one) && one.not_before_ms > now.unix_millis()
        })
    }

    /// Rewrites a snapshot instead of each feature's data, so that every index is rebuilt.
    pub(super) fn with_time_reset(&self, now: Timestamp) -> Decision<Self> {
        if !self.is_time_ahead_of(now) {
            return Err(CommandRefusal::invalid("the cluster's time is not ahead"));
        }
        let mut snapshot = Snapshot::decode(self.encode().as_slice())
            .map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        move_deadlines(&mut snapshot, now.unix_millis());
        move_before(event_times(&mut snapshot), now.unix_millis());
        for entry in &mut snapshot.entries {
            entry.created_at_seconds = entry.created_at_seconds.min(now.unix_secs());
        }
        // This ends the period in which an exchange can be repeated.
        for token in snapshot
            .token_exchanges
            .iter_mut()
            .flat_map(|all| &mut all.spent)
        {
            token.at_ms = 0;
        }
        snapshot.delegations.clear();
        snapshot.command_time_ms = now.unix_millis();
        Self::decode(&snapshot.encode_to_vec())
            .map_err(|error| CommandRefusal::invalid(error.to_string()))
    }
}

fn move_deadlines(snapshot: &mut Snapshot, now_ms: i64) {
    let offset_ms = snapshot.command_time_ms.saturating_sub(now_ms);
    let shift = |set_at_ms: i64, deadline_ms: &mut i64| {
        // 0 means that there is no deadline.
        if set_at_ms > now_ms && *deadline_ms != 0 {
            *deadline_ms = deadline_ms.saturating_sub(offset_ms).max(1);
        }
    };
    for node in &mut snapshot.nodes {
        shift(node.last_issued_at_ms, &mut node.svid_not_after_ms);
    }
    for grant in &mut snapshot.grants {
        shift(grant.created_at_ms, &mut grant.until_ms);
        shift(grant.created_at_ms, &mut grant.review_by_ms);
    }
    for key in &mut snapshot.api_keys {
        // A rotation also sets the expiry of the previous secret.
        let rotated_at_ms = key.secrets.last().map_or(0, |newest| newest.created_at_ms);
        for secret in &mut key.secrets {
            shift(rotated_at_ms, &mut secret.until_ms);
        }
    }
    for request in snapshot
        .approvals
        .iter_mut()
        .flat_map(|all| &mut all.requests)
    {
        shift(request.opened_at_ms, &mut request.confirm_by_ms);
    }
    for incident in snapshot
        .incidents
        .iter_mut()
        .flat_map(|all| &mut all.incidents)
    {
        for duty in &mut incident.duties {
            shift(incident.aware_at_ms, &mut duty.due_at_ms);
        }
    }
}

/// Lowers the times as little as necessary to put them all before `limit_ms`. Distinct times remain distinct.
fn move_before(times: Vec<&mut i64>, mut limit_ms: i64) {
    let mut moved = BTreeMap::new();
    for time in BTreeSet::from_iter(times.iter().map(|time| **time))
        .into_iter()
        .rev()
    {
        // 0 means that the event has not happened.
        if time < limit_ms || time == 0 {
            break;
        }
        limit_ms = limit_ms.saturating_sub(1).max(1);
        moved.insert(time, limit_ms);
    }
    for time in times {
        *time = moved.get(time).copied().unwrap_or(*time);
    }
}

/// Returns every field that records when something happened.
fn event_times(snapshot: &mut Snapshot) -> Vec<&mut i64> {
    let mut times = vec![
        &mut snapshot.server_left_at_ms,
        &mut snapshot.backed_up_at_ms,
        &mut snapshot.governed_since_ms,
    ];
    macro_rules! collect {
        ($records:expr => $($field:ident),+) => {
            times.extend($records.iter_mut().flat_map(|record| [$(&mut record.$field),+]))
        };
    }
    collect!(snapshot.nodes => attested_at_ms, last_issued_at_ms);
    collect!(snapshot.authorities => prepared_at_ms, published_at_ms, activated_at_ms, tainted_at_ms);
    collect!(snapshot.foreign_authorities => published_at_ms);
    collect!(snapshot.authority_request => created_at_ms);
    collect!(snapshot.replacement => started_at_ms, ended_at_ms);
    collect!(snapshot.renewal_progress => completed_at_ms, backlog_at_ms);
    collect!(snapshot.compromise_response => safe_since_ms);
    collect!(snapshot.audit_storage => archived_at_ms);
    collect!(snapshot.operators => signed_in_at_ms);
    collect!(snapshot.grants => created_at_ms);
    collect!(snapshot.secrets => changed_at_ms);
    collect!(snapshot.tpm_enrolments => created_at_ms);
    collect!(snapshot.kubernetes_clusters => updated_at_ms);
    collect!(snapshot.federated_domains => bundle_changed_at_ms, fetched_at_ms, failing_since_ms);
    collect!(snapshot.ended_federations => at_ms);
    for key in &mut snapshot.api_keys {
        collect!(key.secrets => created_at_ms);
    }
    if let Some(detection) = &mut snapshot.detection {
        collect!(detection.withheld => since_ms);
    }
    if let Some(all) = &mut snapshot.bundle_pollers {
        times.push(&mut all.compromised_before_ms);
        collect!(all.pollers => polled_at_ms);
    }
    if let Some(all) = &mut snapshot.approvals {
        collect!(all.new_holders => since_ms);
        collect!(all.policy => changed_at_ms);
        collect!(all.authenticators => added_at_ms, withdrawn_at_ms);
        for request in &mut all.requests {
            times.push(&mut request.ended_at_ms);
            // Approvals sign this time, so it moves only for an emergency action that still awaits confirmation.
            times.extend((request.confirm_by_ms != 0).then_some(&mut request.opened_at_ms));
        }
    }
    for one in snapshot
        .incidents
        .iter_mut()
        .flat_map(|all| &mut all.incidents)
    {
        times.extend([
            &mut one.aware_at_ms,
            &mut one.opened_at_ms,
            &mut one.closed_at_ms,
        ]);
        collect!(one.duties => done_at_ms);
        collect!(one.notes => time_ms);
    }
    times
}
