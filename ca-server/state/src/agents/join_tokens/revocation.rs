//! Revokes unused join tokens.
//!
//! Revoking a token only removes access, so it does not require approval. A revocation survives a restore because
//! tokens never outlive their epoch.

use mintmark_governance::role::Permission;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{CommandResult, RevokeJoinToken};
use mintmark_proto::mintmark::state::v1::{Entry, JoinToken};

use super::join_token_leaf_subject;
use crate::State;
use crate::agents::AGENT_ID_SELECTOR;
use crate::agents::pending_agents::name_of_token;
use crate::core::apply_context::{ApplyContext, leaf_with_subject, parse_sha256};
use crate::core::refusals::{CommandRefusal, Decision};

const ACTION: &str = "token.revoke";

impl State {
    pub(super) fn revoke_join_token(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RevokeJoinToken,
    ) -> Decision<CommandResult> {
        let hash = parse_sha256("token_sha256", &body.token_sha256)?;
        let subject = join_token_leaf_subject(&hash);
        let is_live = |token: &&JoinToken| token.expires_at_ms > context.now.unix_millis();
        let token = self.tokens.get(&hash).filter(is_live);
        // A token outside the caller's scopes is reported as not found.
        let Some(token) = token.filter(|token| may_revoke(context, token)) else {
            return Err(CommandRefusal::no_join_token(subject));
        };
        // Reporting success would wrongly imply that the node that used the token has lost access.
        if !token.consumed_by_spki_sha256.is_empty() {
            return Err(match token.agent_id.strip_prefix("server/") {
                Some(node_id) => CommandRefusal::token_used_by_server(node_id),
                None => CommandRefusal::token_used_by_agent(&token.agent_id),
            });
        }
        let agent = name_of_token(self.require_trust_domain()?, &hash);
        self.tokens.remove(&hash);
        self.append_leaf(context, leaf_with_subject(context, ACTION, subject));
        if let Some(agent) = agent {
            self.delete_token_aliases(context, &agent, ACTION);
            self.void_requests_for(context, |action| concerns_token(action, &hash, &agent));
        }
        Ok(CommandResult::default())
    }
}

/// Server tokens and tokens without an alias belong to no scope, so they need a role for the whole trust domain.
fn may_revoke(context: &ApplyContext<'_>, token: &JoinToken) -> bool {
    let roles = &context.roles;
    let is_in_scope = SpiffeId::parse(&token.alias_spiffe_id).is_ok_and(|alias| {
        !alias.is_reserved() && roles.scopes_for(Permission::Unregister).contains_id(&alias)
    });
    is_in_scope || roles.scopes_for(Permission::RevokeAccess).is_everywhere()
}

/// Returns true if the action would create this token again, or give an identity to the agent that joins with it.
fn concerns_token(action: &Body, hash: &[u8; 32], agent: &SpiffeId) -> bool {
    let is_for_agent = |entry: &Entry| {
        let mut selectors = entry.selectors.iter();
        entry.parent_id == agent.as_str()
            || selectors.any(|one| one.kind == AGENT_ID_SELECTOR && one.value == agent.as_str())
    };
    match action {
        Body::AllowOnce(body) => {
            matches!(&body.action, Some(Allowed::JoinNode(token)) if token.token_sha256 == hash)
        }
        Body::CreateJoinToken(body) => body.token.iter().any(|one| one.token_sha256 == hash),
        Body::CreateEntries(body) => body.entries.iter().any(is_for_agent),
        Body::UpdateEntries(body) => {
            let mut entries = body.updates.iter().filter_map(|one| one.entry.as_ref());
            entries.any(is_for_agent)
        }
        _ => false,
    }
}
