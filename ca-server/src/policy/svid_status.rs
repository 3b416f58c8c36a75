//! Decides whether the SVID of an agent or operator is still accepted.
//!
//! Always: an agent counts with the SVID that it was last given, and with the one before until it was seen
//! with that; neither counts once it has expired, or the agent was banned or evicted. An operator counts until the
//! session ends or somebody suspends it.
//!
//! Not here: verifying the SVID (`request::caller`), and intents, which `apply()` decides.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::spki_sha256;
use mintmark_identity::permitted_scopes::ScopedRoles;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::{Serial, VerifiedX509Svid};

use super::{AgentDenial, OperatorDenial};
use crate::state::State;

/// Decides about an agent that showed this SVID, and returns its serial number.
///
/// # Errors
/// Why the agent is not accepted.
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
    // This cluster never gives serial numbers of another form.
    let shown: Serial = svid.serial.parse().map_err(|_| AgentDenial::NotActive)?;
    let bytes = shown.as_bytes().as_slice();
    // The key as well: whoever makes a certificate chooses its serial number.
    let key = spki_sha256(&svid.public_key_spki);
    let is_current = node.current_serial == bytes && node.key_spki_sha256 == key;
    let is_pending = node.pending_serial == bytes && node.pending_key_spki_sha256 == key;
    if is_current || is_pending {
        Ok(shown)
    } else {
        Err(AgentDenial::NotActive)
    }
}

/// The roles that the holder of an SVID has by grants; `None` before governance was enabled. `key_sha256` is the hash of the key
/// of an operator's SVID: those of an earlier session count no more.
///
/// # Errors
/// Why an operator is not accepted.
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
