//! Checks whether the verified SVID (`connection`) of an agent or operator is still accepted.
//!
//! An agent may use its latest SVID. It may also use its previous SVID until it first presents the latest. Neither SVID
//! is accepted after it expires, or after the agent is banned or evicted. An operator is accepted until the session
//! ends or the operator is suspended. Issuance intents are checked separately by `apply()`.

use mintmark_governance::permitted_scopes::ScopedRoles;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_identity::key_manager::spki_sha256;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::{Serial, VerifiedX509Svid};

use super::{AgentDenial, OperatorDenial};
use mintmark_state::State;

/// Checks an agent's SVID and returns its serial number.
///
/// # Errors
/// The reason why the agent is rejected.
pub fn check_agent_svid(
    svid: &VerifiedX509Svid,
    state: &State,
    now: Timestamp,
) -> Result<Serial, AgentDenial> {
    let node = state.agent_record(&svid.spiffe_id);
    let node = node.ok_or(AgentDenial::NotAttested)?;
    if node.banned {
        return Err(AgentDenial::Banned);
    }
    if now >= svid.validity.not_after {
        return Err(AgentDenial::Expired);
    }
    // This cluster never issues serial numbers in any other format.
    let shown: Serial = svid.serial.parse().map_err(|_| AgentDenial::NotActive)?;
    let bytes = shown.as_bytes().as_slice();
    // Compare the key too, since anyone who can sign a certificate can choose its serial number.
    let key = spki_sha256(&svid.public_key_spki);
    let is_current = node.current_serial == bytes && node.key_spki_sha256 == key;
    let is_pending = node.pending_serial == bytes && node.pending_key_spki_sha256 == key;
    if is_current || is_pending {
        Ok(shown)
    } else {
        Err(AgentDenial::NotActive)
    }
}

/// Returns true if an agent without a record was removed, rather than lost in a restore.
#[must_use]
pub fn was_removed(agent: &SpiffeId, state: &State) -> bool {
    let is_denied = state.epoch_start().is_none_or(|rebirth| {
        let denied = &rebirth.denied_agents;
        denied.iter().any(|one| one == agent.as_str())
    });
    is_denied || state.was_evicted(agent)
}

/// Returns the ban or eviction that an agent must learn of even if its key is refused, so that it stops serving.
#[must_use]
pub fn ban_or_eviction(id: &SpiffeId, state: &State) -> Option<AgentDenial> {
    match state.agent_record(id) {
        Some(node) => node.banned.then_some(AgentDenial::Banned),
        None => (id.is_agent() && was_removed(id, state)).then_some(AgentDenial::NotAttested),
    }
}

/// Returns true if an ML-DSA root signed an SVID that `trust` has verified. An ML-DSA key is not enough, because an
/// attacker who forges a classical signature can certify any key.
#[must_use]
pub fn is_post_quantum(svid: &VerifiedX509Svid, trust: &ClusterAuthorities) -> bool {
    let mut roots = trust.bundle().post_quantum.iter();
    svid.authority_id == svid.anchor_id && roots.any(|root| root.id() == svid.anchor_id)
}

/// Returns true if the cluster, or every admin entry of this ID, requires post-quantum.
pub(crate) fn needs_post_quantum(id: &SpiffeId, state: &State, now: Timestamp) -> bool {
    let entries = state.entries_by_spiffe_id(id);
    let mut admin = entries
        .filter(|entry| entry.admin && entry.is_live(now))
        .peekable();
    state.requires_post_quantum()
        || admin.peek().is_some() && admin.all(|entry| entry.require_post_quantum)
}

/// Returns the roles granted to an SVID's holder, or `None` if governance is not enabled. `key_sha256` is the hash of
/// the operator's key, and is used to reject SVIDs from earlier sessions.
///
/// # Errors
/// The reason why an operator is rejected.
#[must_use]
pub fn operator_roles(
    id: &SpiffeId,
    key_sha256: Option<&[u8; 32]>,
    state: &State,
    now: Timestamp,
) -> Option<Result<ScopedRoles, OperatorDenial>> {
    state.governance_enabled_at()?;
    let Some(operator) = id.operator() else {
        return Some(Ok(state.roles_by_id(id, now)));
    };
    Some(match state.operator(&operator) {
        None => Err(OperatorDenial::Unknown),
        Some(operator) if operator.suspended => Err(OperatorDenial::Suspended),
        Some(operator) if !operator.is_active(now) || !operator.is_session_key(key_sha256) => {
            Err(OperatorDenial::SignedOut)
        }
        Some(_) => Ok(state.roles_by_id(id, now)),
    })
}
