//! Upgrades the cluster format, which determines what servers write and how they apply commands. The format is never
//! downgraded.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{Actor, CommandResult, RaiseFormat};

use crate::State;
use crate::audit::changes::{Fields, created};
use crate::cluster::settings::ClusterRecord;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{
    FORMAT_FIRST, FORMAT_GUARDS, FORMAT_MACHINE_BANS, FORMAT_PENDING_AGENTS, FORMAT_RELEASE_0_3,
};
use crate::core::refusals::{CommandRefusal, Decision, not_initialized_refusal};

impl State {
    /// Returns the cluster's current format version.
    #[must_use]
    pub fn format_version(&self) -> u32 {
        self.cluster
            .as_ref()
            .map_or(FORMAT_FIRST, ClusterRecord::format)
    }

    /// Refuses a feature that the cluster's format does not support yet.
    pub(crate) fn check_format(&self, min_format: u32) -> Decision<()> {
        if self.format_version() >= min_format {
            return Ok(());
        }
        Err(CommandRefusal::needs_format(
            self.format_version(),
            min_format,
        ))
    }

    fn raise_format(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RaiseFormat,
    ) -> Decision<CommandResult> {
        let cluster = self.cluster.as_mut().ok_or_else(not_initialized_refusal)?;
        let before = cluster.raise_format(body.format)?;
        if before < FORMAT_PENDING_AGENTS && body.format >= FORMAT_PENDING_AGENTS {
            self.hide_all_join_tokens(context);
        }
        if before < FORMAT_RELEASE_0_3 && body.format >= FORMAT_RELEASE_0_3 {
            self.start_recording_evictions(context.now);
            self.announce_cluster_trust(context);
            self.detection.start_at(self.audit_size());
        }
        if before < FORMAT_GUARDS && body.format >= FORMAT_GUARDS {
            self.bind_delegations_to_entries(context.now);
        }
        if before < FORMAT_MACHINE_BANS && body.format >= FORMAT_MACHINE_BANS {
            self.extend_all_bans(context);
        }
        let subject = format!("format/{}", body.format);
        self.append_leaf(
            context,
            leaf_with_subject(context, "cluster.format", subject),
        );
        Ok(CommandResult::default())
    }
}

impl ReplicatedCommand for RaiseFormat {
    const APPLY: Apply<Self> = State::raise_format;

    fn rules(&self) -> Rules<'_> {
        // `ca_server_api::cluster::format` checks that every server understands the new format.
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "cluster.format", format!("format/{}", self.format))
    }
}

impl ReviewedCommand for RaiseFormat {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        let subject = format!("format/{}", self.format);
        vec![created("cluster.format", subject, Fields::default())]
    }
}
