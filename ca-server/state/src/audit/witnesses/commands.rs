//! Descriptions of the commands that configure witnesses and record their cosignatures.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{Actor, ChangeWitnesses, RecordCosignatures};
use prost::Message as _;

use crate::audit::changes::diff;
use crate::audit::changes::objects::witness_fields;
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::FORMAT_WITNESSES;
use crate::core::refusals::Decision;
use crate::{State, witness_mode_name};

impl ReplicatedCommand for ChangeWitnesses {
    const APPLY: Apply<Self> = State::change_witnesses;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_WITNESSES,
            senders: vec![Sender::Server, Sender::FormerlyAdmin],
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::WitnessesChange]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "witnesses.change", "witnesses".to_owned())
    }
}

impl ReviewedCommand for ChangeWitnesses {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        let settings = state.witness_status().and_then(|one| one.settings.clone());
        Ok(settings.unwrap_or_default().encode_to_vec())
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let (before, after) = state.witnesses.witness_settings_around(self);
        let subject = format!("witnesses/{}", witness_mode_name(after.mode()));
        let (before, after) = (witness_fields(&before), witness_fields(&after));
        vec![diff("witnesses.change", subject, Some(before), Some(after))]
    }
}

impl ReplicatedCommand for RecordCosignatures {
    const APPLY: Apply<Self> = State::record_cosignatures;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_WITNESSES,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "checkpoint.cosign", String::new())
    }
}
