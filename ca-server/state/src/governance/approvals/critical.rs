//! Decides whether a command needs approval.
//!
//! A command is critical if it grants privileges or has a destructive effect on the whole trust domain. Revoking a
//! single party's access never requires approval. Each command declares whether it is critical in its `ReviewedCommand`
//! implementation.

use mintmark_governance::grant::Grant;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, PutGrant};
use sha2::{Digest as _, Sha256};

use super::is_remote;
use crate::State;
use crate::core::command::reviewed;
use crate::core::refusals::Decision;
use crate::governance::grants::Grants;

impl Grants {
    /// Returns true if an update only shortens a grant or narrows its scope, which reduces its holders' access.
    pub(crate) fn only_narrows(&self, body: &PutGrant) -> bool {
        let new = body
            .grant
            .as_ref()
            .and_then(|one| Grant::try_from(one).ok());
        let old = new.as_ref().and_then(|new| self.get(&new.id));
        let (Some(new), Some(old)) = (new, old) else {
            return false;
        };
        (&new.who, new.role) == (&old.who, old.role)
            && old.scope.contains_scope(&new.scope)
            && new.ends_no_later_than(old)
    }
}

impl State {
    /// Returns true if this actor's command requires approval. Commands sent over the admin socket never require
    /// approval.
    #[must_use]
    pub fn needs_approval(&self, actor: &Actor, body: &Body) -> bool {
        is_remote(actor)
            && self.approval_rule().is_some()
            && self.is_subject_to_approval(actor, body)
    }

    /// Returns true if a command is critical, or the site policy requires approvals for it.
    pub(super) fn is_subject_to_approval(&self, actor: &Actor, body: &Body) -> bool {
        let is_demanded = || {
            let is_request = matches!(body, Body::OpenRequest(_));
            actor.policy_approvals > 0 && !is_request && self.is_governed_by_policy(body)
        };
        self.is_critical(body) || is_demanded()
    }

    /// Returns true if a command grants privileges or has a destructive effect on the whole trust domain.
    pub(super) fn is_critical(&self, body: &Body) -> bool {
        reviewed(body).is_some_and(|command| command.is_critical(self))
    }

    /// Hashes the objects that a command affects, to detect changes while its request is pending.
    pub(super) fn affected_objects_sha256(&self, body: &Body) -> Decision<Vec<u8>> {
        let objects = reviewed(body).map(|command| command.affected_objects(self));
        Ok(Sha256::digest(objects.transpose()?.unwrap_or_default()).to_vec())
    }
}
