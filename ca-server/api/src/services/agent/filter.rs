//! Filters for listing and counting agents. Pagination is in `services::filter`.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::Selectors;
use mintmark_proto::convert::ids::selectors_from_state;
use mintmark_proto::mintmark::state::v1::AttestedNode;
use mintmark_proto::spire::agent::{count_agents_request, list_agents_request};

use crate::request::error::ApiError;
use crate::services::filter::{SetMatch, parse_selector_match};

#[derive(Debug, Default)]
pub(super) struct AgentFilter {
    attestation_type: String,
    selectors: Option<(SetMatch, Selectors)>,
    banned: Option<bool>,
    can_reattest: Option<bool>,
    expires_before: Option<Timestamp>,
}

/// SPIRE's count and list filters are distinct types with the same fields.
macro_rules! read_fields {
    ($wire:expr) => {
        AgentFilter {
            attestation_type: $wire.by_attestation_type.clone(),
            selectors: $wire
                .by_selector_match
                .as_ref()
                .map(|wire| parse_selector_match("by_selector_match", wire))
                .transpose()?,
            banned: $wire.by_banned.map(Into::into),
            can_reattest: $wire.by_can_reattest.map(Into::into),
            expires_before: parse_expires_before(&$wire.by_expires_before)?,
        }
    };
}

impl AgentFilter {
    pub(super) fn from_count_request(
        wire: Option<&count_agents_request::Filter>,
    ) -> Result<Self, ApiError> {
        let Some(wire) = wire else {
            return Ok(Self::default());
        };
        Ok(read_fields!(wire))
    }

    pub(super) fn from_list_request(
        wire: Option<&list_agents_request::Filter>,
    ) -> Result<Self, ApiError> {
        let Some(wire) = wire else {
            return Ok(Self::default());
        };
        Ok(read_fields!(wire))
    }

    pub(super) fn matches(&self, node: &AttestedNode) -> bool {
        let type_passes =
            self.attestation_type.is_empty() || self.attestation_type == node.attestation_type;
        type_passes
            && self.banned.is_none_or(|banned| banned == node.banned)
            && self.can_reattest.is_none_or(|can| can == node.can_reattest)
            && self
                .expires_before
                .is_none_or(|end| node.svid_not_after_ms < end.unix_millis())
            && self.selectors.as_ref().is_none_or(|(mode, asked)| {
                let have = selectors_from_state("selectors", &node.selectors);
                have.is_ok_and(|have| mode.matches(&have, asked))
            })
    }
}

/// Parses the format that SPIRE's CLI sends (`2006-01-02 15:04:05 -0700 -07`), or RFC 3339.
pub(super) fn parse_expires_before(text: &str) -> Result<Option<Timestamp>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    let mut parts = text.split(' ');
    let (date, time, zone) = (parts.next(), parts.next(), parts.next());
    let rfc3339 = match (date, time, zone) {
        (Some(date), Some(time), Some(zone)) if zone.len() == 5 && zone.is_ascii() => {
            let (hours, minutes) = zone.split_at(3);
            format!("{date}T{time}{hours}:{minutes}")
        }
        _ => text.to_owned(),
    };
    let parsed = rfc3339.parse();
    parsed
        .map(Some)
        .map_err(|error| ApiError::invalid("by_expires_before", error))
}
