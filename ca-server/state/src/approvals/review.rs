//! Computes a command's changes for each of their readers: the site policy, approvers and the audit log.

use mintmark_identity::entry::RegistrationEntry;
use mintmark_proto::mintmark::audit::v1::{Change, ChangeList, FieldChange};
use mintmark_proto::mintmark::raft::v1::Actor;
use mintmark_proto::mintmark::raft::v1::command::Body;
use prost::Message as _;

use super::allowed::allowed_action;
use super::is_remote;
use crate::State;
use crate::changes::{entry_from_fields, values_after};
use crate::command::reviewed;
use crate::format::FORMAT_GUARDS;

impl State {
    /// Returns what a command would change. This is the input to the site policy.
    #[must_use]
    pub fn changes_of(&self, actor: &Actor, body: &Body) -> Vec<Change> {
        let changes = reviewed(body).map(|command| command.changes(self, actor));
        let mut changes = changes.unwrap_or_default();
        for change in &mut changes {
            self.withhold_tokens(change);
        }
        changes
    }

    /// Returns the changes that the audit events of a command must record, if it is accepted.
    pub(crate) fn changes_for_audit(&self, actor: &Actor, body: &Body) -> Vec<Change> {
        if self.format_version() < FORMAT_GUARDS {
            return Vec::new();
        }
        let mut changes = self.changes_of(actor, body);
        if is_remote(actor) && !changes.is_empty() && self.is_governed_by_policy(body) {
            // The policy judges a confirmed restore as a whole, and not the withdrawals that it repeats.
            let judged = allowed_action(actor).map(|action| self.allowed_changes(&action));
            for change in &mut changes {
                let is_judged = |all: &Vec<Change>| all.iter().any(|c| c.action == change.action);
                change.governed = judged.as_ref().is_none_or(is_judged);
            }
        }
        changes.retain(|change| change.governed || !change.fields.is_empty());
        changes
    }

    /// Encodes the changes that approvers see and sign. The request is void once they differ.
    pub(super) fn changes_for_approvers(&self, actor: &Actor, action: &Body) -> Vec<u8> {
        if self.format_version() < FORMAT_GUARDS {
            return Vec::new();
        }
        let mut changes = self.changes_of(actor, action);
        for change in &mut changes {
            let sources = self.sources_of(change, action);
            change.fields.extend(sources);
        }
        ChangeList { changes }.encode_to_vec()
    }

    /// An approval of an identity is also an approval of everyone who can obtain it.
    fn sources_of(&self, change: &Change, action: &Body) -> Option<FieldChange> {
        match action {
            Body::PutGrant(body) => self.sources_of_grant(&body.grant.as_ref()?.try_into().ok()?),
            Body::ConfirmGrant(body) => self.sources_of_grant(self.grant(&body.id.parse().ok()?)?),
            _ => {
                let entry = entry_from_fields(change, values_after)?;
                self.sources_of_entry(&RegistrationEntry::try_from(&entry).ok()?)
            }
        }
    }
}
