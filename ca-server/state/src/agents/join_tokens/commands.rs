//! Descriptions of the commands that manage join tokens.

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::approval::v1 as approval;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{Actor, CreateJoinToken, RevokeJoinToken};

use super::join_token_leaf_subject;
use crate::State;
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{FORMAT_FIRST, FORMAT_GUARDS, FORMAT_NON_VOTERS};
use crate::core::refusals::Decision;
use crate::entries::commands::entries_format;

impl ReplicatedCommand for CreateJoinToken {
    const APPLY: Apply<Self> = State::create_join_token;

    fn rules(&self) -> Rules<'_> {
        let min_format = match self.token.as_ref().is_some_and(|token| token.non_voter) {
            true => FORMAT_NON_VOTERS,
            false => FORMAT_FIRST,
        };
        Rules {
            min_format: min_format.max(entries_format(self.alias_entry.iter())),
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::Register),
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let token = self.token.as_ref();
        let subject = token.map(|token| join_token_leaf_subject(&token.token_sha256));
        leaf_with_subject(context, "token.create", subject.unwrap_or_default())
    }
}

impl ReviewedCommand for CreateJoinToken {
    const CRITICAL: When<Self> = When::If(|body, state| {
        let token = body.token.clone().unwrap_or_default();
        state.entries_give_privileges(body.alias_entry.iter())
            || state.token_gives_privileges(&token.alias_spiffe_id, &token.token_sha256)
    });
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, state: &State, actor: &Actor) -> Vec<Change> {
        let token = self.token.clone().unwrap_or_default();
        let life_ms = token.expires_at_ms.saturating_sub(token.created_at_ms);
        let ttl_seconds = u64::try_from(life_ms / 1_000).unwrap_or_default();
        let derived = match SpiffeId::parse(&token.alias_spiffe_id) {
            Ok(alias) if alias.is_server() => Allowed::AdmitServer(approval::AdmitServer {
                ttl_seconds,
                non_voter: token.non_voter,
            }),
            _ => Allowed::JoinNode(approval::JoinNode {
                alias_spiffe_id: token.alias_spiffe_id,
                ttl_seconds,
                token_sha256: token.token_sha256,
            }),
        };
        let mut changes = state.carried_out_changes(actor, derived);
        changes.extend(state.entry_changes(actor, "entry.create", &self.alias_entry));
        changes
    }
}

impl ReplicatedCommand for RevokeJoinToken {
    const APPLY: Apply<Self> = State::revoke_join_token;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_GUARDS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::Unregister),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::EntryDeletion]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(
            context,
            "token.revoke",
            join_token_leaf_subject(&self.token_sha256),
        )
    }
}
