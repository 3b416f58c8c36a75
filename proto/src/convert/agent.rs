//! Converts attested nodes (`mintmark.state.v1.AttestedNode`) for SPIRE's API.
//!
//! An absent mask selects every field, and the ID is always included. Banned agents have an empty serial number,
//! because SPIRE clients use that to detect a ban.

use mintmark_identity::clock::Timestamp;

use super::ids::{parse_spiffe_id, selectors_from_state, selectors_to_spire};
use super::{ConvertError, FieldProblem};
use crate::mintmark::state::v1::AttestedNode;
use crate::spire::types;

/// Maximum length of a serial number in bytes.
const SERIAL_MAX: usize = 16;

/// Converts a node's record, keeping the fields selected by `mask`.
///
/// # Errors
/// [`ConvertError`] if a field of the record is invalid.
pub fn agent_to_spire(
    node: &AttestedNode,
    mask: Option<&types::AgentMask>,
) -> Result<types::Agent, ConvertError> {
    let id = parse_spiffe_id("agent_id", &node.agent_id)?;
    let selectors = selectors_from_state("selectors", &node.selectors)?;
    let current = decimal("current_serial", &node.current_serial)?;
    let pending = decimal("pending_serial", &node.pending_serial)?;
    let serial = match (node.banned, current.is_empty()) {
        (true, _) => String::new(),
        (false, true) => pending,
        (false, false) => current,
    };
    let mut agent = types::Agent {
        id: Some((&id).into()),
        attestation_type: node.attestation_type.clone(),
        x509svid_serial_number: serial,
        x509svid_expires_at: Timestamp::from_unix_millis(node.svid_not_after_ms).unix_secs(),
        selectors: selectors_to_spire(&selectors),
        banned: node.banned,
        can_reattest: node.can_reattest,
    };
    if let Some(mask) = mask {
        mask_spire_agent(&mut agent, mask);
    }
    Ok(agent)
}

/// Clears the fields of `agent` that `mask` does not select.
pub fn mask_spire_agent(agent: &mut types::Agent, mask: &types::AgentMask) {
    if !mask.attestation_type {
        agent.attestation_type.clear();
    }
    if !mask.x509svid_serial_number {
        agent.x509svid_serial_number.clear();
    }
    if !mask.x509svid_expires_at {
        agent.x509svid_expires_at = 0;
    }
    if !mask.selectors {
        agent.selectors.clear();
    }
    agent.banned &= mask.banned;
    agent.can_reattest &= mask.can_reattest;
}

/// Formats a serial number in decimal, as SPIRE does. Returns an empty string if there is no serial number.
fn decimal(field: &str, serial: &[u8]) -> Result<String, ConvertError> {
    if serial.is_empty() {
        return Ok(String::new());
    }
    if serial.len() > SERIAL_MAX {
        let (actual, limit) = (serial.len(), SERIAL_MAX);
        return Err(ConvertError::new(
            field,
            FieldProblem::TooLong { actual, limit },
        ));
    }
    let number = serial
        .iter()
        .fold(0_u128, |number, byte| number << 8 | u128::from(*byte));
    Ok(number.to_string())
}
