//! Descriptions of the commands that initialize the cluster and change its settings.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{Actor, ChangeSettings, InitializeCluster};
use mintmark_proto::mintmark::state::v1::{JwtKey, PqMode, Settings};
use mintmark_records::settings::recorded_key_values;

use super::keeps_for_a_time;
use crate::State;
use crate::audit::changes::{Fields, diff};
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{
    FORMAT_ARCHIVE_RETENTION, FORMAT_AUDIT_ARCHIVE, FORMAT_AUDIT_ERASURE, FORMAT_FIRST,
    FORMAT_GRANTS, FORMAT_POST_QUANTUM, FORMAT_POST_QUANTUM_CALLERS, FORMAT_RELEASE_0_3,
};
use crate::core::refusals::Decision;

impl ReplicatedCommand for InitializeCluster {
    const APPLY: Apply<Self> = State::initialize_cluster;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![Sender::FoundingServer],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "cluster.initialize", self.trust_domain.clone())
    }
}

impl ReplicatedCommand for ChangeSettings {
    const APPLY: Apply<Self> = State::change_settings;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: self.settings.as_ref().map_or(FORMAT_FIRST, settings_format),
            senders: vec![Sender::Server, Sender::FormerlyAdmin],
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::SettingsChange]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "settings.change", "settings".to_owned())
    }
}

impl ReviewedCommand for ChangeSettings {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        Ok(state.require_settings()?.revision.to_be_bytes().to_vec())
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let fields = |settings: &Settings| {
            let values = recorded_key_values(settings).into_iter();
            values.fold(Fields::default(), |all, (key, value)| all.text(key, &value))
        };
        let before = state.settings();
        let revision = before.map_or(0, |old| old.revision).saturating_add(1);
        let subject = format!("settings/{revision}");
        let after = self.settings.as_ref().map(fields);
        vec![diff("settings.change", subject, before.map(fields), after)]
    }
}

/// Returns the earliest format that supports all of these settings.
fn settings_format(settings: &Settings) -> u32 {
    if settings.require_post_quantum {
        FORMAT_POST_QUANTUM_CALLERS
    } else if settings.keep_archive_seconds != 0 || !settings.archive_writer.is_empty() {
        FORMAT_ARCHIVE_RETENTION
    } else if settings.pq() == PqMode::Full {
        FORMAT_POST_QUANTUM
    } else if settings.keep_local_seconds != 0 || settings.drop_unarchived {
        FORMAT_AUDIT_ARCHIVE
    } else if settings.jwt_key() != JwtKey::ShortLived || settings.jwt_key_life_seconds != 0 {
        FORMAT_RELEASE_0_3
    } else if settings.provider.is_some() {
        FORMAT_GRANTS
    } else if keeps_for_a_time(settings) {
        FORMAT_AUDIT_ERASURE
    } else {
        FORMAT_FIRST
    }
}
