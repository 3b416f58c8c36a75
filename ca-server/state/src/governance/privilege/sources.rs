//! Limits on commands whose content comes from a Kubernetes resource or an import.
//!
//! The server or operator that relays such a command has more permissions than the author of its content. The actor's
//! `source` field can only restrict permissions, never extend them. The field does not exist before format 7, so the
//! relaying code also runs these checks before proposing the command.

use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::actor::Source;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, Refusal};

use super::guards::opens_path;
use super::{Holder, Privilege};
use crate::State;
use crate::core::format::FORMAT_GUARDS;
use crate::core::refusals::{CommandRefusal, Decision, expand_refusal_reasons};
use crate::governance::approvals::{Approvals, decode_action};

impl Approvals {
    /// An operator's import can wait for approval like any other command. A Kubernetes resource cannot, because it has
    /// no requester.
    fn check_relayed_federation(&self, source: Source) -> Decision<()> {
        if source == Source::Kubernetes && self.rule().is_some() {
            Err(CommandRefusal::resource_federation_needs_approval())
        } else {
            Ok(())
        }
    }
}

impl State {
    /// Returns the actor for a command whose content comes from `source`, restricted accordingly if the cluster's
    /// format supports it.
    #[must_use]
    pub fn limited_actor(&self, actor: Actor, source: Source, allow_roles: bool) -> Actor {
        if self.format_version() < FORMAT_GUARDS {
            return actor;
        }
        Actor {
            source: source.into(),
            allow_roles,
            ..actor
        }
    }

    /// Checks that `source` may create this entry, or replace `existing` with it. `apply()` performs the same check
    /// from format 7 onwards.
    ///
    /// # Errors
    /// Returns a user-facing error message.
    pub fn check_limited_entry(
        &self,
        source: Source,
        allow_roles: bool,
        entry: &RegistrationEntry,
        existing: Option<&RegistrationEntry>,
    ) -> Result<(), String> {
        let checked = self.check_relayed_entry(source, allow_roles, entry, existing);
        checked.map_err(message)
    }

    /// Checks that `source` may create or update a federation. `apply()` performs the same check from format 7 onwards.
    ///
    /// # Errors
    /// Returns a user-facing error message.
    pub fn check_limited_federation(&self, source: Source) -> Result<(), String> {
        self.approvals
            .check_relayed_federation(source)
            .map_err(message)
    }

    /// Checks that the actor's source may send this kind of command. Entries are checked individually later.
    pub(crate) fn check_source(&self, actor: &Actor, body: &Body) -> Decision<()> {
        if actor.source == i32::from(Source::Unspecified) || self.format_version() < FORMAT_GUARDS {
            return Ok(());
        }
        self.kubernetes.check_confined_federation(actor, body)?;
        let refused = || {
            CommandRefusal::new(
                Refusal::NotAuthorized,
                "the source is not authorized for this action",
            )
        };
        match (actor.source(), body) {
            // A source that this build does not recognize.
            (Source::Unspecified, _) => Err(refused()),
            (
                _,
                Body::CreateEntries(_)
                | Body::UpdateEntries(_)
                | Body::DeleteEntries(_)
                | Body::RemoveFederation(_),
            )
            | (Source::Import, Body::AppendAuthorities(_)) => Ok(()),
            (source, Body::PutFederation(_)) => self.approvals.check_relayed_federation(source),
            (Source::Import, Body::OpenRequest(request)) => {
                let action = decode_action(&request.action);
                let action = action.filter(|action| !matches!(action, Body::OpenRequest(_)));
                self.check_source(actor, &action.ok_or_else(refused)?)
            }
            _ => Err(refused()),
        }
    }

    pub(crate) fn check_relayed_entry(
        &self,
        source: Source,
        allow_roles: bool,
        entry: &RegistrationEntry,
        existing: Option<&RegistrationEntry>,
    ) -> Decision<()> {
        if source == Source::Unspecified {
            return Ok(());
        }
        let (id, is_new_path) = (&entry.spiffe_id, opens_path(entry, existing));
        if is_new_path {
            self.check_no_foreign_delegation(None, id)?;
        }
        self.check_relays_no_claims(entry, existing)?;
        if allow_roles {
            return Ok(());
        }
        if entry.admin || entry.downstream || self.leads_to_role(id) {
            return Err(match source {
                Source::Kubernetes => CommandRefusal::resource_leads_to_role(id),
                _ => CommandRefusal::import_leads_to_role(id),
            });
        }
        let has_secret = |old: &RegistrationEntry| self.secrets.of_entry(&old.id).next().is_some();
        if is_new_path && (existing.is_some_and(has_secret) || self.leads_to_secret(id)) {
            return Err(CommandRefusal::source_leads_to_secret(id));
        }
        Ok(())
    }

    fn leads_to_secret(&self, id: &SpiffeId) -> bool {
        let is_secret = |one: &Privilege<'_>| matches!(one, Privilege::Secret(_));
        self.find_privilege(Holder::Identity(id), is_secret)
            .is_some()
    }
}

pub(crate) fn message(refusal: CommandRefusal) -> String {
    let mut result = refusal.into_command_result();
    expand_refusal_reasons(&mut result, FORMAT_GUARDS);
    result.detail
}
