//! Reviews the eviction of a banned agent, which lifts its ban and therefore grants access.
//!
//! No other command removes a banned agent's record, or detaches the ban from its machine.

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::Change;
use mintmark_proto::mintmark::raft::v1::{Actor, EvictAgent};

use super::tpm_enrolments::selectors_of;
use super::{AttestedAgent, AttestedAgents};
use crate::State;
use crate::audit::changes::{Fields, created};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{ReviewedCommand, When};
use crate::core::format::FORMAT_FUTURE_NODES;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::governance::privilege::future_nodes::ReturningNode;

const UNBAN: &str = "agent.unban";

impl AttestedAgents {
    pub(crate) fn has_ban_on(&self, agent: &SpiffeId) -> bool {
        self.get(agent).is_some_and(|node| node.record.banned)
    }
}

impl AttestedAgent {
    pub(super) fn returning_as<'a>(&'a self, agent: &'a SpiffeId) -> ReturningNode<'a> {
        // A record that a restore created lacks the node's key, its selectors or both, and its type is unverified.
        let method = agent.path().split('/').nth(3).unwrap_or_default();
        match self.record.key_spki_sha256.is_empty() || self.selectors.is_empty() {
            true if method != super::JOIN_TOKEN_METHOD => ReturningNode::OfMethod(method),
            _ => ReturningNode::Known(agent, &self.selectors),
        }
    }
}

impl State {
    /// Returns true if the agent is banned, and the cluster's format treats lifting the ban as a grant.
    pub(super) fn has_guarded_ban(&self, agent: &SpiffeId) -> bool {
        self.format_version() >= FORMAT_FUTURE_NODES && self.nodes.has_ban_on(agent)
    }

    /// Returns the agent whose ban the eviction lifts, with the selectors that it will attest with.
    fn unbanned_by(&self, body: &EvictAgent) -> Option<(SpiffeId, AttestedAgent)> {
        let agent = SpiffeId::parse(&body.agent_id).ok();
        let agent = agent.filter(|agent| self.has_guarded_ban(agent))?;
        let mut node = self.nodes.get(&agent)?.clone();
        // The TPM may have been enrolled under another name since the ban.
        if let Some(selectors) = self.enrolled_selectors(&agent) {
            node.selectors = selectors;
        }
        Some((agent, node))
    }

    fn enrolled_selectors(&self, agent: &SpiffeId) -> Option<Selectors> {
        let hash = hex::decode(agent.path().strip_prefix("/spire/agent/tpm/")?).ok()?;
        self.tpm_enrolment(&hash)?
            .enrolment
            .as_ref()
            .map(selectors_of)
    }

    /// Authorizes and audits the end of a ban, if the eviction lifts one.
    pub(super) fn record_unban(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &EvictAgent,
    ) -> Decision<()> {
        let Some((agent, node)) = self.unbanned_by(body) else {
            return Ok(());
        };
        if !context
            .roles
            .scopes_for(Permission::GrantPrivileges)
            .is_everywhere()
        {
            return Err(CommandRefusal::unban_needs_admin(agent));
        }
        self.append_leaf(
            context,
            leaf_with_subject(context, UNBAN, agent.to_string()),
        );
        self.void_requests_with_new_nodes(context, Some(node.returning_as(&agent)));
        Ok(())
    }
}

impl ReviewedCommand for EvictAgent {
    const CRITICAL: When<Self> = When::If(|body, state| state.unbanned_by(body).is_some());
    const GOVERNED_BY_POLICY: When<Self> = Self::CRITICAL;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        // A pending request must neither evict a node that has rejoined, nor lift a later ban.
        let time = state
            .unbanned_by(self)
            .map(|(_, node)| node.record.attested_at_ms);
        Ok(time.map_or_else(Vec::new, |time| time.to_be_bytes().to_vec()))
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let mut change = created(UNBAN, &self.agent_id, Fields::default());
        if let Some((agent, node)) = state.unbanned_by(self) {
            change.fields = state.reach_of_returning_node(node.returning_as(&agent));
        }
        vec![change]
    }
}
