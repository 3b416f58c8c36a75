//! Removes everything that has expired from the state.

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{CommandResult, PruneExpired};

use crate::State;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::format::FORMAT_FIRST;
use crate::core::refusals::Decision;

/// Maximum number of entries pruned per run, since each entry appends an audit event. Any remaining entries are pruned
/// in the next run.
const PRUNED_ENTRIES_MAX: usize = 1_000;

impl State {
    fn prune_expired(&mut self, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        self.tokens.prune(context.now);
        self.idempotency.prune(context.now);
        self.serials.prune(context.now);
        self.remember_expired_revocations(context.now);
        self.authorities.prune(context.now);
        if self.authorities.prune_foreign(context.now) {
            self.refresh_bundle(context);
        }
        self.token_exchanges.prune(context.now);
        if let Some(evictions) = &mut self.evictions {
            evictions.prune(context.now);
        }
        self.prune_departed_agents(context);
        self.prune_grants(context);
        self.operators.prune(context.now);
        self.prune_delegations(context.now);
        self.prune_tokens_of_former_operators(context.now);
        self.api_keys.prune(context.now);
        self.prune_authenticators();
        self.prune_bundle_pollers(context.now);
        self.prune_operator_names();
        self.prune_requests(context);
        self.detection.prune(context.now);
        for id in self.entries.expired(context.now, PRUNED_ENTRIES_MAX) {
            self.delete_entry(context, id.as_str(), "expired");
        }
        Ok(CommandResult::default())
    }
}

impl ReplicatedCommand for PruneExpired {
    const APPLY: Apply<Self> = |state, context, _| state.prune_expired(context);

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "state.prune", String::new())
    }
}
