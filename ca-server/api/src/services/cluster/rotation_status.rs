//! Builds the status of the last manual rotation, and of the response to a compromise.

use std::collections::BTreeSet;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::state::v1::Replacement;
use mintmark_queries::compromise::{
    exposed_api_key_count, exposed_secret_count, legacy_agents_with_outdated_pin, stranded_agents,
    trusted_through_root_until, unfinished_response,
};
use mintmark_queries::replacement_progress::{
    AuthorityKindProgress, ReplacementPhase, replacement_progress,
};
use mintmark_state::State;

use super::responses::LISTED_AGENTS_MAX;

/// The state, and what this server knows about who is online.
pub(super) struct RotationView<'a> {
    pub(super) state: &'a State,
    pub(super) connected_agents: u64,
    pub(super) reachable_members: &'a BTreeSet<u64>,
    pub(super) now: Timestamp,
}

impl RotationView<'_> {
    pub(super) fn last_replacement(&self) -> Option<wire::Replacement> {
        self.state.replacement().map(|one| self.progress(one))
    }

    pub(super) fn compromise(&self) -> Option<wire::Compromise> {
        self.state.last_compromise_time()?;
        let stranded = stranded_agents(self.state);
        let listed = stranded.iter().take(LISTED_AGENTS_MAX);
        let root_trusted_until = trusted_through_root_until(self.state, self.now);
        Some(wire::Compromise {
            replacement: unfinished_response(self.state).map(|one| self.progress(&one)),
            root_trusted_until_ms: root_trusted_until.map_or(0, Timestamp::unix_millis),
            stranded_agents: listed.map(|node| node.agent_id.clone()).collect(),
            stranded_agent_count: stranded.len() as u64,
            outdated_pin_count: self.state.agents_with_outdated_pin().count() as u64,
            exposure: Some(self.exposure()),
        })
    }

    fn exposure(&self) -> wire::Exposure {
        let legacy = || legacy_agents_with_outdated_pin(self.state);
        let listed = legacy().take(LISTED_AGENTS_MAX);
        wire::Exposure {
            credentials_voided: self.state.compromise_response().is_some(),
            secret_count: exposed_secret_count(self.state) as u64,
            api_key_count: exposed_api_key_count(self.state, self.now) as u64,
            legacy_agents: listed.map(|node| node.agent_id.clone()).collect(),
            legacy_agent_count: legacy().count() as u64,
            has_archive: !self.state.audit_storage().parts.is_empty(),
        }
    }

    fn progress(&self, replacement: &Replacement) -> wire::Replacement {
        let has_offline_parties = replacement.ended_at_ms == 0 && self.has_offline_parties();
        let parts = replacement_progress(self.state, replacement, has_offline_parties, self.now);
        wire::Replacement {
            started_at_ms: replacement.started_at_ms,
            ended_at_ms: replacement.ended_at_ms,
            keep_old: replacement.keep_old,
            paused: replacement.paused,
            aborted: replacement.aborted,
            parts: parts.into_iter().map(part).collect(),
            deadline_seconds: replacement.deadline_seconds,
        }
    }

    fn has_offline_parties(&self) -> bool {
        let mut issuing = self.state.servers().filter(|server| server.issuing);
        let agents = self.state.agents_to_wait_for(self.now);
        issuing.any(|server| !self.reachable_members.contains(&server.node_id))
            || self.connected_agents < agents.filter(|node| node.streams).count() as u64
    }
}

fn part(part: AuthorityKindProgress) -> wire::replacement::Part {
    let phase = match part.phase {
        ReplacementPhase::Prepare => wire::replacement::Phase::Prepare,
        ReplacementPhase::Activate => wire::replacement::Phase::Activate,
        ReplacementPhase::Taint => wire::replacement::Phase::Taint,
        ReplacementPhase::Done => wire::replacement::Phase::Done,
    };
    wire::replacement::Part {
        kind: part.kind.into(),
        phase: phase.into(),
        successor: part.successor.unwrap_or_default(),
        replaced: part.outgoing_authority_ids,
        agents: part.agents_total as u64,
        agents_done: part.agents_done as u64,
        waiting_for: part.waiting_for,
        expected_by_ms: part.expected_completion.unix_millis(),
        deadline_ms: part.deadline.map_or(0, Timestamp::unix_millis),
        waiting_count: part.waiting_count as u64,
        stalled: part.is_stalled,
        awaits_capacity: part.awaits_capacity,
        agents_at_risk: part.agents_at_risk as u64,
    }
}
