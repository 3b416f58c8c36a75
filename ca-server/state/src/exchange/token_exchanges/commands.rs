//! Descriptions of the commands that manage token issuers and exchange their tokens.

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::exchange::v1::TokenIssuer;
use mintmark_proto::mintmark::raft::v1::{Actor, ExchangeToken, PutTokenIssuer, RemoveTokenIssuer};
use prost::Message as _;

use super::{exchange_leaf, token_issuer_leaf_subject};
use crate::State;
use crate::audit::changes::diff;
use crate::audit::changes::objects::token_issuer_fields;
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{FORMAT_FUTURE_NODES, FORMAT_RELEASE_0_3};
use crate::core::refusals::Decision;
use crate::governance::privilege::relations::Budget;

impl ReplicatedCommand for PutTokenIssuer {
    const APPLY: Apply<Self> = State::put_token_issuer;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::GrantPrivileges),
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::IssuerUpdate]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let name = self.issuer.as_ref().map_or("", |issuer| &issuer.name);
        leaf_with_subject(context, "issuer.create", token_issuer_leaf_subject(name))
    }
}

impl ReviewedCommand for PutTokenIssuer {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        // An issuer that was removed in the meantime must stay removed.
        let name = self.issuer.as_ref().map_or("", |issuer| &issuer.name);
        let old = state.token_issuers().find(|one| one.name == name);
        Ok(old
            .map(TokenIssuer::from)
            .unwrap_or_default()
            .encode_to_vec())
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let new = self.issuer.clone().unwrap_or_default();
        let old = state.token_issuers().find(|one| one.name == new.name);
        let action = match old {
            Some(_) => "issuer.update",
            None => "issuer.create",
        };
        let before = old.map(|old| token_issuer_fields(&TokenIssuer::from(old)));
        let after = Some(token_issuer_fields(&new));
        let mut change = diff(action, token_issuer_leaf_subject(&new.name), before, after);
        // Whoever has the issuer's keys can obtain every entry under it.
        if state.format_version() >= FORMAT_FUTURE_NODES
            && let Some(domain) = state.trust_domain()
            && let Ok(id) = SpiffeId::token_issuer_id(domain, &new.name)
        {
            let reach = state.reach_of_node(&id, &Selectors::new(), &mut Budget::default());
            change.fields.extend(reach);
        }
        vec![change]
    }
}

impl ReplicatedCommand for RemoveTokenIssuer {
    const APPLY: Apply<Self> = State::remove_token_issuer;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::RevokeAccess),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::IssuerRemoval]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(
            context,
            "issuer.remove",
            token_issuer_leaf_subject(&self.name),
        )
    }
}

impl ReplicatedCommand for ExchangeToken {
    const APPLY: Apply<Self> = State::exchange_token;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::Unauthenticated],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::EndsWithEpoch,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        exchange_leaf(context, self, String::new())
    }
}
