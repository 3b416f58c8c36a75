//! Descriptions of the commands that change registration entries.

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::EntryId;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{Actor, CreateEntries, DeleteEntries, UpdateEntries};
use mintmark_proto::mintmark::state::v1::Entry;

use crate::State;
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{
    FORMAT_ENTRY_CLAIMS, FORMAT_ENTRY_OWNERS, FORMAT_FIRST, FORMAT_POST_QUANTUM,
};
use crate::core::refusals::Decision;

impl ReplicatedCommand for CreateEntries {
    const APPLY: Apply<Self> = State::create_entries;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: entries_format(self.entries.iter()),
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::RegisterTemporarily),
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "entry.create", String::new())
    }
}

impl ReviewedCommand for CreateEntries {
    const CRITICAL: When<Self> =
        When::If(|body, state| state.entries_give_privileges(body.entries.iter()));
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, state: &State, actor: &Actor) -> Vec<Change> {
        state.entry_changes(actor, "entry.create", &self.entries)
    }
}

impl ReplicatedCommand for UpdateEntries {
    const APPLY: Apply<Self> = State::update_entries;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: entries_format(updated_entries(self)),
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::Register),
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::EntryUpdate]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "entry.update", String::new())
    }
}

impl ReviewedCommand for UpdateEntries {
    const CRITICAL: When<Self> =
        When::If(|body, state| state.entries_give_privileges(updated_entries(body)));
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        let revisions = self.updates.iter().map(|update| {
            let id = update.entry.as_ref().map_or("", |entry| &entry.id);
            let old = EntryId::parse(id).ok().and_then(|id| state.entry(&id));
            old.map_or(0, |entry| entry.revision)
        });
        Ok(revisions.flat_map(u64::to_be_bytes).collect())
    }

    fn changes(&self, state: &State, actor: &Actor) -> Vec<Change> {
        state.entry_changes(actor, "entry.update", updated_entries(self))
    }
}

impl ReplicatedCommand for DeleteEntries {
    const APPLY: Apply<Self> = State::delete_entries;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::Unregister),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::EntryDeletion]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "entry.delete", String::new())
    }
}

fn updated_entries(command: &UpdateEntries) -> impl Iterator<Item = &Entry> {
    command.updates.iter().filter_map(|one| one.entry.as_ref())
}

pub(crate) fn sets_claims_or_subject(entry: &Entry) -> bool {
    !entry.jwt_claims.is_empty() || !entry.subject.is_empty()
}

/// Returns the earliest format that supports all the fields set in these entries.
pub(crate) fn entries_format<'a>(entries: impl Iterator<Item = &'a Entry>) -> u32 {
    let formats = entries.map(|entry| {
        if sets_claims_or_subject(entry) {
            FORMAT_ENTRY_CLAIMS
        } else if !entry.owner.is_empty() {
            FORMAT_ENTRY_OWNERS
        } else if !entry.key_type.is_empty() || entry.require_post_quantum {
            FORMAT_POST_QUANTUM
        } else {
            FORMAT_FIRST
        }
    });
    formats.max().unwrap_or(FORMAT_FIRST)
}
