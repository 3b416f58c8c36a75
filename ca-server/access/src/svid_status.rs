//! Checks whether the verified SVID (`connection`) of an agent or operator is still accepted.
//!
//! An agent may use its latest SVID. It may also use its previous SVID until it first presents the latest. Neither SVID
//! is accepted after it expires, or after the agent is banned or evicted. An operator is accepted until the session
//! ends or the operator is suspended. Issuance intents are checked separately by `apply()`.

use mintmark_governance::permitted_scopes::ScopedRoles;
use mintmark_identity::clock::Timestamp;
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
