//! Converts SPIFFE IDs between their text form and SPIRE's API representation.

use mintmark_client::failure::Failure;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::code;
use mintmark_proto::spire::types;
use mintmark_runtime::config::closest_word;

use crate::agent_presence::strip_trust_domain;

/// Parses a SPIFFE ID. `field` names the flag or key in the error.
pub fn spiffe_id_to_wire(field: &str, text: &str) -> Result<types::Spiffeid, Failure> {
    let parsed: SpiffeId = text.parse().map_err(|e| {
        Failure::new(
            code::SPIFFE_ID_INVALID,
            format!("{field} is not a valid SPIFFE ID: `{text}`"),
        )
        .with_cause(&e)
        .with_next_step("use the format spiffe://<trust domain>/<path>")
    })?;
    Ok((&parsed).into())
}

pub fn spiffe_id_from_wire(id: &types::Spiffeid) -> String {
    format!("spiffe://{}{}", id.trust_domain, id.path)
}

/// Returns the SPIFFE ID with the most similar path.
pub fn closest_id<'a>(id: &str, ids: &'a [String]) -> Option<&'a str> {
    let paths: Vec<&str> = ids.iter().map(|id| strip_trust_domain(id)).collect();
    let near = closest_word(strip_trust_domain(id), &paths)?;
    let position = paths.iter().position(|path| *path == near)?;
    ids.get(position).map(String::as_str)
}
