//! What remains to be done after `cluster remove --compromised`.
//!
//! Each step of the response follows from the time of the compromise, so any leader continues it, and
//! it cannot be paused or aborted.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{AttestedNode, Authority, AuthorityKind, Replacement};
use mintmark_state::{ROTATED_KINDS, State, is_pending_or_in_bundle};

/// How long the response takes at most, given a quorum.
pub const RESPONSE_TIME: Duration = Duration::from_secs(300);

/// How long the replacement of the trust-domain key waits for a server that is down.
const SERVER_WAIT: Duration = Duration::from_secs(210);

/// Returns true if the cluster must now replace and revoke this authority. That starts once the compromised server has
/// left, because until then it would also receive the new keys.
pub(crate) fn must_revoke(state: &State, authority: &Authority) -> bool {
    state.is_authority_compromised(authority) && !state.servers().any(|server| server.compromised)
}

/// Returns true if an expired SVID from this authority proves nothing. A compromised authority can leave the bundle
/// untainted, before the compromise is reported or under a leader that runs release 0.4.
#[must_use]
pub fn is_distrusted(state: &State, authority: &Authority) -> bool {
    authority.tainted
        || state.is_authority_compromised(authority) && !is_pending_or_in_bundle(authority)
}

/// Returns true if a compromised server may have held the key of the pending CSR.
#[must_use]
pub fn is_requested_key_compromised(state: &State) -> bool {
    let both = state.authority_request().zip(state.last_compromise_time());
    both.is_some_and(|(request, at)| {
        request.created_at_ms < at.unix_millis() && state.may_requested_key_be_exposed(request)
    })
}

/// Describes the response as a replacement of all kinds, while any compromised authority remains.
#[must_use]
pub fn unfinished_response(state: &State) -> Option<Replacement> {
    let started_at_ms = state.last_compromise_time()?.unix_millis();
    let remains =
        |one: &Authority| state.is_authority_compromised(one) && is_pending_or_in_bundle(one);
    state.all_authorities().any(remains).then(|| Replacement {
        kinds: ROTATED_KINDS.map(i32::from).to_vec(),
        started_at_ms,
        ..Replacement::default()
    })
}

/// Returns until when workloads accept a compromised intermediate because its upstream root is still in the bundle.
#[must_use]
pub fn trusted_through_root_until(state: &State, now: Timestamp) -> Option<Timestamp> {
    let bundle = state.trust_bundle()?;
    let is_trusted = |root: &Vec<u8>| bundle.x509.iter().any(|one| one.certificate == *root);
    state
        .authorities(AuthorityKind::X509)
        .filter(|one| state.is_authority_compromised(one))
        .filter(|one| one.upstream_chain.last().is_some_and(is_trusted))
        .map(|one| Timestamp::from_unix_millis(one.not_after_ms))
        .max()
        .filter(|until| now < *until)
}

/// Returns the agents that the response has left behind, and that a removed server could therefore take over.
#[must_use]
pub fn stranded_agents(state: &State) -> Vec<&AttestedNode> {
    let Some(response) = state
        .compromise_response()
        .filter(|one| one.safe_sequence != 0)
    else {
        return agents_without_successor(state);
    };
    let is_stranded = |node: &&AttestedNode| {
        let acknowledged = node.acknowledged_bundle_sequence;
        let has_joined_since = acknowledged == 0 && node.attested_at_ms > response.safe_since_ms;
        !node.banned && acknowledged < response.safe_sequence && !has_joined_since
    };
    state.agent_records().filter(is_stranded).collect()
}

/// Returns the agents that still accept a replaced key, because releases before 0.6 obey the configured pin.
pub fn legacy_agents_with_outdated_pin(state: &State) -> impl Iterator<Item = &AttestedNode> {
    state.agents_with_outdated_pin().filter(|node| {
        let mut numbers = node
            .agent_version
            .split('.')
            .map(|part| part.parse::<u32>().ok());
        (numbers.next().flatten(), numbers.next().flatten()) < (Some(0), Some(6))
    })
}

/// Counts the secrets whose current value a compromised server could read.
#[must_use]
pub fn exposed_secret_count(state: &State) -> usize {
    let compromised_at = state.last_compromise_time();
    state
        .secrets()
        .filter(|secret| Some(secret.changed_at) <= compromised_at)
        .count()
}

/// Counts the API keys with a valid secret that a compromised server could have created, or seen at a sign-in.
#[must_use]
pub fn exposed_api_key_count(state: &State, now: Timestamp) -> usize {
    let compromised_at = state.last_compromise_time();
    let exposed = state.api_keys().filter(|key| {
        let mut secrets = key.secrets.iter();
        secrets.any(|one| Some(one.created_at) <= compromised_at && now < one.expires_at)
    });
    exposed.count()
}

/// Returns the agents that know only compromised keys, and therefore cannot authenticate the servers.
fn agents_without_successor(state: &State) -> Vec<&AttestedNode> {
    let Some(compromised_at) = state.last_compromise_time() else {
        return Vec::new();
    };
    let is_successor =
        |one: &&Authority| !state.is_authority_compromised(one) && one.activated_at_ms != 0;
    let Some(successor) = state.authorities(AuthorityKind::X509).find(is_successor) else {
        return Vec::new();
    };
    // Once the first successor has been pruned, agents that went offline later must not be included.
    let ended_ms = compromised_at.saturating_add(RESPONSE_TIME).unix_millis();
    let cut_off_ms = successor.activated_at_ms.min(ended_ms);
    let is_stranded = |node: &&AttestedNode| {
        !node.banned
            && node.acknowledged_bundle_sequence < successor.published_sequence
            && node.last_issued_at_ms.max(node.attested_at_ms) < cut_off_ms
    };
    state.agent_records().filter(is_stranded).collect()
}

/// Returns the servers that have blocked the replacement of the trust-domain key for too long. Without the old key, they
/// could never authenticate their peers again, so the only way to skip them is to remove them.
pub(crate) fn overdue_servers(state: &State, now: Timestamp) -> impl Iterator<Item = u64> {
    let running = state
        .trust_domain_key_change()
        .zip(state.last_compromise_time());
    let may_remove = running.is_some_and(|(change, compromised_at)| {
        let voters = || state.servers().filter(|server| !server.non_voter);
        let ready = voters().filter(|server| change.done_by.contains(&server.node_id));
        now.since(compromised_at) >= SERVER_WAIT
            && ready.count() > voters().count() / 2
            && !state.servers().any(|server| server.leaving)
    });
    let pending = state.servers_pending_key_change();
    pending
        .filter(move |_| may_remove)
        .map(|server| server.node_id)
}
