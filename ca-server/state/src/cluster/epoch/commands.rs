//! Descriptions of the commands that back up and restore a cluster.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::approval::v1 as approval;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    Actor, AdoptAgent, BeginEpoch, CommandResult, HoldIssuing, NoteBackup,
};

use crate::State;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender};
use crate::core::format::{FORMAT_EPOCHS, FORMAT_GUARDS, FORMAT_RELEASE_0_3, server_format};
use crate::core::refusals::Decision;

impl ReplicatedCommand for BeginEpoch {
    fn rules(&self) -> Rules<'_> {
        let min_format = match self.bans.is_empty() {
            true => FORMAT_EPOCHS,
            false => FORMAT_GUARDS,
        };
        Rules {
            min_format: min_format.max(server_format(self.only_server.as_ref())),
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "cluster.epoch", format!("epoch/{}", self.epoch))
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.begin_epoch(context, self)
    }
}

impl ReviewedCommand for BeginEpoch {
    fn is_critical(&self, _: &State) -> bool {
        true
    }

    fn is_governed_by_policy(&self, _: &State) -> bool {
        true
    }

    fn is_allowed_in_emergency(&self, _: Timestamp) -> bool {
        false
    }

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, state: &State, actor: &Actor) -> Vec<Change> {
        let derived = approval::ConfirmRestore {
            epoch: self.epoch,
            ..Default::default()
        };
        state.carried_out_changes(actor, Allowed::ConfirmRestore(derived))
    }
}

impl ReplicatedCommand for HoldIssuing {
    fn rules(&self) -> Rules<'_> {
        let min_format = match (self.issued_at_ms, self.not_after_ms) {
            (0, 0) => FORMAT_EPOCHS,
            _ => FORMAT_RELEASE_0_3,
        };
        Rules {
            min_format,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "cluster.hold", self.agent_id.clone())
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.hold_issuing(context, self)
    }
}

impl ReplicatedCommand for AdoptAgent {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_EPOCHS,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "agent.adopt", self.agent_id.clone())
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.adopt_agent(context, self)
    }
}

impl ReplicatedCommand for NoteBackup {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_EPOCHS,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "backup.create", String::new())
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.record_backup(context, self)
    }
}

impl ReviewedCommand for NoteBackup {
    fn is_critical(&self, _: &State) -> bool {
        true
    }

    fn is_governed_by_policy(&self, _: &State) -> bool {
        true
    }

    fn is_allowed_in_emergency(&self, _: Timestamp) -> bool {
        false
    }

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let recipients = self.recipients.clone();
        state.allowed_changes(&Allowed::Backup(approval::CreateBackup { recipients }))
    }
}
