//! Records denials that a server decided locally, without going through the log, such as failed authentications.

use mintmark_proto::mintmark::audit::v1::{EntryChange, Leaf};
use mintmark_proto::mintmark::raft::v1::{CommandResult, RecordDenial};

use crate::State;
use crate::audit::DECISION_DENIED;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::format::{FORMAT_DETAILED_DENIALS, FORMAT_FIRST};
use crate::core::refusals::Decision;

impl State {
    /// Returns true if [`RecordDenial`] may include a requester and an entry.
    #[must_use]
    pub fn records_detailed_denials(&self) -> bool {
        self.format_version() >= FORMAT_DETAILED_DENIALS
    }

    fn record_denial(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RecordDenial,
    ) -> Decision<CommandResult> {
        // Omit the parent so that only cluster-wide readers see the event, because it can mention a secret from any
        // scope.
        let entry = EntryChange {
            entry_id: body.entry_id.clone(),
            spiffe_id: body.spiffe_id.clone(),
            ..EntryChange::default()
        };
        let leaf = Leaf {
            entry: Some(entry).filter(|entry| *entry != EntryChange::default()),
            action: body.action.clone(),
            subject: body.subject.clone(),
            decision: DECISION_DENIED.to_owned(),
            reason: body.reason.clone(),
            ..Leaf::default()
        };
        let requester = Some(body.requester.as_str()).filter(|id| !id.is_empty());
        self.append_leaf_for(context, leaf, requester);
        Ok(CommandResult::default())
    }
}

impl ReplicatedCommand for RecordDenial {
    const APPLY: Apply<Self> = State::record_denial;

    fn rules(&self) -> Rules<'_> {
        let details = [&self.requester, &self.entry_id, &self.spiffe_id];
        let (min_format, senders) = match details.iter().all(|text| text.is_empty()) {
            true => (
                FORMAT_FIRST,
                vec![
                    Sender::Server,
                    Sender::FormerlyAdmin,
                    Sender::AnyAgent,
                    Sender::Unauthenticated,
                ],
            ),
            false => (FORMAT_DETAILED_DENIALS, vec![Sender::Server]),
        };
        Rules {
            min_format,
            senders,
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, &self.action, self.subject.clone())
    }
}
