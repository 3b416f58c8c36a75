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

use crate::core::event::Event;
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum skew between the issuing server's clock and command time, in either direction.
pub const ISSUANCE_CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);

/// An approval that a command uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct UsedApproval {
    pub(crate) request: RequestId,
    /// Whether the command consumes the approval.
    pub(crate) is_used_up: bool,
}

/// The inputs of the command being applied, and the outputs that it has produced so far.
pub(crate) struct ApplyContext<'a> {
    /// Command time: the greatest seen so far.
    pub(crate) now: Timestamp,
    /// Raft log index.
    pub(crate) log_index: u64,
    /// The actor on whose behalf the command was proposed.
    pub(crate) actor: &'a Actor,
    /// An operator's roles in the state before the command. Other actors are authorized by their kind alone.
    pub(crate) roles: ScopedRoles,
    /// Identities that lead to privileges, computed on first use.
    pub(crate) role_granting_ids: OnceCell<BTreeSet<SpiffeId>>,
    /// Identities that grant access to secrets that the actor is not allowed to manage. Computed on first use.
    pub(crate) secret_granting_ids: OnceCell<BTreeSet<SpiffeId>>,
    /// The approval that the command uses, if it needs one.
    pub(crate) approval: Option<UsedApproval>,
    /// The changes that have not been recorded in the command's audit events yet.
    pub(crate) changes: Vec<Change>,
    /// SHA-256 of the encoded body.
    pub(crate) request_sha256: [u8; 32],
    /// Canonical bytes of the leaves appended so far.
    pub(crate) leaves: Vec<Vec<u8>>,
    /// Events that the command has caused so far.
    pub(crate) events: Vec<Event>,
}

impl ApplyContext<'_> {
    pub(crate) fn emit(&mut self, event: Event) {
        self.events.push(event);
    }

    /// Returns true if the entry is visible to the actor.
    pub(crate) fn can_see(&self, entry: &RegistrationEntry) -> bool {
        let reach = self.roles.scopes_for(Permission::Read);
        reach.can_see_entry(&entry.spiffe_id, &entry.parent_id)
    }
}

/// Builds an audit leaf with only an action and a subject.
pub(crate) fn leaf_with_subject(context: &ApplyContext<'_>, action: &str, subject: String) -> Leaf {
    Leaf {
        action: action.to_owned(),
        subject,
        request_sha256: context.request_sha256.to_vec(),
        ..Leaf::default()
    }
}

pub(crate) fn parse_sha256(field: &str, bytes: &[u8]) -> Decision<[u8; 32]> {
    <[u8; 32]>::try_from(bytes).map_err(|_| {
        CommandRefusal::invalid(format!("{field} must have 32 bytes, not {}", bytes.len()))
    })
}
