//! Describes changes to entries for approvers, the site policy and the audit log.

use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_proto::mintmark::audit::v1::Change;
use mintmark_proto::mintmark::raft::v1::Actor;
use mintmark_proto::mintmark::state::v1::Entry;

use crate::State;
use crate::audit::changes::objects::entry_diff;
use crate::governance::approvals::is_remote;
use crate::governance::privilege::relations::Budget;

impl State {
    /// Describes what `entry.create` or `entry.update` would do with these entries.
    pub(crate) fn entry_changes<'a>(
        &self,
        actor: &Actor,
        action: &str,
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> Vec<Change> {
        // Other actors are not subject to the policy or to approval, and an entry's audit event has its own diff.
        if !is_remote(actor) {
            return Vec::new();
        }
        let mut budget = Budget::default();
        let change = |wire: &Entry| {
            let parsed = RegistrationEntry::try_from(wire).ok().map(|mut entry| {
                self.use_current_agent_ids(&mut entry);
                entry
            });
            let after = parsed.as_ref().map_or_else(|| wire.clone(), Entry::from);
            let id = EntryId::parse(&*wire.id).ok();
            let before = id.and_then(|id| self.entry(&id).map(Entry::from));
            let before = before.filter(|_| action == "entry.update");
            let mut change = entry_diff(action, before.as_ref(), Some(&after));
            if let Some(entry) = &parsed {
                change
                    .fields
                    .extend(self.reach_of_entry(entry, &mut budget));
            }
            change
        };
        entries.into_iter().map(change).collect()
    }
}
