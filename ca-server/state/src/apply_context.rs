//! The context of the command that is being applied: its time, actor and request hash, and the audit leaves and events
//! that it produces.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::time::Duration;

use mintmark_governance::approval::RequestId;
use mintmark_governance::permitted_scopes::ScopedRoles;
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::Actor;

use super::event::Event;
use super::refusals::{CommandRefusal, Decision};

/// Maximum skew between the issuing server's clock and command time, in either direction.
pub const ISSUANCE_CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);

/// An approval that a command uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct UsedApproval {
    pub(super) request: RequestId,
    /// Whether the command consumes the approval.
    pub(super) is_used_up: bool,
}

/// The inputs of the command being applied, and the outputs that it has produced so far.
pub(super) struct ApplyContext<'a> {
    /// Command time: the greatest seen so far.
    pub(super) now: Timestamp,
    /// Raft log index.
    pub(super) log_index: u64,
    /// The actor on whose behalf the command was proposed.
    pub(super) actor: &'a Actor,
    /// An operator's roles in the state before the command. Other actors are authorized by their kind alone.
    pub(super) roles: ScopedRoles,
    /// Identities that lead to privileges, computed on first use.
    pub(super) role_granting_ids: OnceCell<BTreeSet<SpiffeId>>,
    /// Identities that lead to secrets that the actor may not manage, computed on first use.
    pub(super) secret_granting_ids: OnceCell<BTreeSet<SpiffeId>>,
    /// The approval that the command uses, if it needs one.
    pub(super) approval: Option<UsedApproval>,
    /// The changes that the command's audit events have yet to record.
    pub(super) changes: Vec<Change>,
    /// SHA-256 of the encoded body.
    pub(super) request_sha256: [u8; 32],
    /// Canonical bytes of the leaves appended so far.
    pub(super) leaves: Vec<Vec<u8>>,
    /// Events that the command has caused so far.
    pub(super) events: Vec<Event>,
}

impl ApplyContext<'_> {
    pub(super) fn emit(&mut self, event: Event) {
        self.events.push(event);
    }

    /// Returns true if the entry is visible to the actor.
    pub(super) fn can_see(&self, entry: &RegistrationEntry) -> bool {
        let reach = self.roles.scopes_for(Permission::Read);
        reach.can_see_entry(&entry.spiffe_id, &entry.parent_id)
    }
}

/// Builds an audit leaf with only an action and a subject.
pub(super) fn leaf_with_subject(context: &ApplyContext<'_>, action: &str, subject: String) -> Leaf {
    Leaf {
        action: action.to_owned(),
        subject,
        request_sha256: context.request_sha256.to_vec(),
        ..Leaf::default()
    }
}

pub(super) fn parse_sha256(field: &str, bytes: &[u8]) -> Decision<[u8; 32]> {
    <[u8; 32]>::try_from(bytes).map_err(|_| {
        CommandRefusal::invalid(format!("{field} must have 32 bytes, not {}", bytes.len()))
    })
}
