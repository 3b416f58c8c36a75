//! Descriptions of the commands that admit and remove servers.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    Actor, AdmitServer, ForgetServer, RecordSvidPrefix, RemoveServer,
};

use crate::State;
use crate::audit::changes::{Fields, created};
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{
    FORMAT_AUTHORITY_REPLACEMENT, FORMAT_FIRST, FORMAT_FUTURE_NODES, FORMAT_GUARDS,
    FORMAT_RELEASE_0_3, server_format,
};
use crate::core::refusals::{CommandRefusal, Decision};

impl ReplicatedCommand for AdmitServer {
    const APPLY: Apply<Self> = State::admit_server;

    fn rules(&self) -> Rules<'_> {
        let min_format = match self.pod.is_empty() && self.pod_token_sha256.is_empty() {
            true => FORMAT_FIRST,
            false => FORMAT_RELEASE_0_3,
        };
        Rules {
            min_format: min_format.max(server_format(self.server.as_ref())),
            senders: vec![
                Sender::Server,
                Sender::FormerlyAdmin,
                Sender::Unauthenticated,
            ],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::EndsWithEpoch,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let id = self.server.as_ref().map_or(0, |server| server.node_id);
        leaf_with_subject(context, "server.admit", format!("server/{id}"))
    }
}

impl ReplicatedCommand for RemoveServer {
    const APPLY: Apply<Self> = State::remove_server;

    fn rules(&self) -> Rules<'_> {
        let min_format = match self.compromised {
            true => FORMAT_AUTHORITY_REPLACEMENT,
            false => FORMAT_FIRST,
        };
        Rules {
            min_format,
            senders: vec![Sender::Server, Sender::FormerlyAdmin],
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[
                Withdrawal::ServerRemoval,
                Withdrawal::ServerCompromise,
            ]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "server.remove", format!("server/{}", self.node_id))
    }
}

impl ReviewedCommand for RemoveServer {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Never;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Always;

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        let server = state.server(self.node_id);
        let server = server.ok_or_else(|| CommandRefusal::no_server(self.node_id))?;
        Ok(server.incarnation.clone())
    }

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        let fields = Fields::default().flag("compromised", self.compromised);
        vec![created(
            "server.remove",
            format!("server/{}", self.node_id),
            fields,
        )]
    }
}

impl ReplicatedCommand for ForgetServer {
    const APPLY: Apply<Self> = State::forget_server;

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
        leaf_with_subject(context, "server.forget", format!("server/{}", self.node_id))
    }
}

impl ReplicatedCommand for RecordSvidPrefix {
    const APPLY: Apply<Self> = State::record_svid_prefix;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: match self.allow_list.is_empty() {
                true => FORMAT_GUARDS,
                false => FORMAT_FUTURE_NODES,
            },
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(
            context,
            "server.svid-prefix",
            format!("server/{}", context.actor.node_id),
        )
    }
}
