//! Descriptions of the commands that back up and restore a cluster.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::approval::v1 as approval;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{Actor, AdoptAgent, BeginEpoch, HoldIssuing, NoteBackup};

use crate::State;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{
    FORMAT_EPOCHS, FORMAT_GUARDS, FORMAT_LARGE_RESTORES, FORMAT_REJOINED_NODES, FORMAT_RELEASE_0_3,
    FORMAT_TIME_RESET, server_format,
};
use crate::core::refusals::Decision;

impl ReplicatedCommand for BeginEpoch {
    const APPLY: Apply<Self> = State::begin_epoch;

    fn rules(&self) -> Rules<'_> {
        let mut node_names = self.bans.iter().map(|ban| &ban.node_name_selector);
        let min_format = if self.reset_time_ms.is_some() {
            FORMAT_TIME_RESET
        } else if self.keeps_denied_agents {
            FORMAT_LARGE_RESTORES
        } else if node_names.any(|name| !name.is_empty()) {
            FORMAT_REJOINED_NODES
        } else if self.bans.is_empty() {
            FORMAT_EPOCHS
        } else {
            FORMAT_GUARDS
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
}

impl ReviewedCommand for BeginEpoch {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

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
    const APPLY: Apply<Self> = State::hold_issuing;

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
}

impl ReplicatedCommand for AdoptAgent {
    const APPLY: Apply<Self> = State::adopt_agent;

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
}

impl ReplicatedCommand for NoteBackup {
    const APPLY: Apply<Self> = State::record_backup;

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
}

impl ReviewedCommand for NoteBackup {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let recipients = self.recipients.clone();
        state.allowed_changes(&Allowed::Backup(approval::CreateBackup { recipients }))
    }
}
