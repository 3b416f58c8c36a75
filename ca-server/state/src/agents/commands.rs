//! Descriptions of the commands that attest, ban and evict agents, and record their acknowledgements.

use mintmark_governance::role::Permission;
use mintmark_proto::key_binding::is_binding_method;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::acknowledge_bundle::Acknowledgement;
use mintmark_proto::mintmark::raft::v1::{
    AcknowledgeBundle, AttestNode, BanAgent, EvictAgent, RecordResume,
};

use super::attestation_leaf;
use crate::State;
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::format::{
    FORMAT_AUTHORITY_REPLACEMENT, FORMAT_FIRST, FORMAT_POST_QUANTUM, FORMAT_RELEASE_0_3,
    FORMAT_RENEWAL_PROGRESS, FORMAT_TOKENLESS_JOINS,
};

pub(super) fn attestation_format(body: &AttestNode) -> u32 {
    let has_new_fields = !body.instance.is_empty()
        || !body.ek_sha256.is_empty()
        || !body.presented_key_sha256.is_empty();
    match has_new_fields || is_binding_method(&body.attestation_type) {
        true => FORMAT_TOKENLESS_JOINS,
        false => FORMAT_FIRST,
    }
}

impl ReplicatedCommand for AttestNode {
    const APPLY: Apply<Self> = State::attest_node;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: attestation_format(self),
            senders: vec![
                Sender::Server,
                Sender::Agent(&self.agent_id),
                Sender::Unauthenticated,
            ],
            permission: Needs::NoRole,
            review: Review::Exempt,
            // Join tokens are valid only within their epoch.
            after_restore: AfterRestore::Replayed(&[
                Withdrawal::InstanceJoin,
                Withdrawal::AgentKeyReplacement,
            ]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        attestation_leaf(context, self)
    }
}

impl ReplicatedCommand for RecordResume {
    const APPLY: Apply<Self> = State::record_resume;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![
                Sender::Server,
                Sender::Agent(&self.agent_id),
                Sender::Unauthenticated,
            ],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "agent.resume", self.agent_id.clone())
    }
}

impl ReplicatedCommand for BanAgent {
    const APPLY: Apply<Self> = State::ban_agent;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::RevokeAccess),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::AgentBan]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "agent.ban", self.agent_id.clone())
    }
}

impl ReplicatedCommand for EvictAgent {
    const APPLY: Apply<Self> = State::evict_agent;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::RevokeAccess),
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[
                Withdrawal::AgentEviction,
                Withdrawal::EntryDeletion,
            ]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "agent.evict", self.agent_id.clone())
    }
}

impl ReplicatedCommand for AcknowledgeBundle {
    const APPLY: Apply<Self> = |state, context, body| state.acknowledge_bundle(body, context.now);

    fn rules(&self) -> Rules<'_> {
        let senders = match self.acknowledgements.as_slice() {
            [] => vec![Sender::Server, Sender::AnyAgent],
            [first, rest @ ..] if rest.iter().all(|item| item.agent_id == first.agent_id) => {
                vec![Sender::Server, Sender::Agent(&first.agent_id)]
            }
            _ => vec![Sender::Server],
        };
        let formats = self.acknowledgements.iter().map(acknowledgement_format);
        Rules {
            min_format: formats.max().unwrap_or(FORMAT_FIRST),
            senders,
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "bundle.acknowledge", String::new())
    }
}

fn acknowledgement_format(item: &Acknowledgement) -> u32 {
    if item.awaits_capacity {
        return FORMAT_RENEWAL_PROGRESS;
    }
    if item.post_quantum {
        return FORMAT_POST_QUANTUM;
    }
    if !item.host.is_empty() {
        FORMAT_RELEASE_0_3
    } else if item.replaced_sequence != 0 || !item.configured_pin.is_empty() {
        FORMAT_AUTHORITY_REPLACEMENT
    } else {
        FORMAT_FIRST
    }
}
