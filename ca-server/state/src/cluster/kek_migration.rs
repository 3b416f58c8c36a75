//! Instructs the servers to reseal their vaults with either key services or a local key.
//!
//! The command specifies only the direction of the migration. Each server reads the keys from its own configuration, so
//! a caller cannot control where a key is sent. Servers that join later or start from a restore are not affected.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{Actor, CommandResult, MigrateKek};
use mintmark_proto::mintmark::state::v1::KekMigration;

use crate::State;
use crate::audit::changes::{Fields, created};
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, When};
use crate::core::event::Event;
use crate::core::format::{FORMAT_KEK_CANCELLATION, FORMAT_KEK_MIGRATION};
use crate::core::refusals::Decision;

const ACTION: &str = "cluster.migrate-kek";

const fn subject(command: &MigrateKek) -> &'static str {
    match command.to_key_services {
        _ if command.cancel => "kek/cancel",
        true => "kek/key-services",
        false => "kek/local",
    }
}

impl ReplicatedCommand for MigrateKek {
    const APPLY: Apply<Self> = State::migrate_kek;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: match self.cancel {
                true => FORMAT_KEK_CANCELLATION,
                false => FORMAT_KEK_MIGRATION,
            },
            senders: Vec::new(),
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, ACTION, subject(self).to_owned())
    }
}

impl ReviewedCommand for MigrateKek {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    /// A running server has its keys in memory, so the migration can wait for approval even if the key service is
    /// lost.
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        vec![created(ACTION, subject(self), Fields::default())]
    }
}

impl State {
    fn migrate_kek(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &MigrateKek,
    ) -> Decision<CommandResult> {
        // Servers order migrations by this timestamp, so it must be unique.
        let earlier = self.servers().filter_map(|server| server.kek_migration);
        let requested_at_ms = earlier
            .map(|migration| migration.requested_at_ms.saturating_add(1))
            .fold(context.now.unix_millis(), i64::max);
        self.servers.request_kek_migration(KekMigration {
            to_key_services: body.to_key_services,
            requested_at_ms,
            cancel: body.cancel,
        });
        let leaf = body.audit_event(context);
        self.append_leaf(context, leaf);
        context.emit(Event::ServersChanged);
        Ok(CommandResult::default())
    }
}
