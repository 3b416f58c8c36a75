//! Dry runs of the changes that `apply`, `import` and `agent prune` make to objects other than entries.

use std::collections::BTreeMap;

use mintmark_access::{Action, Caller, Permit, decide};
use mintmark_proto::mintmark::cluster::v1::other_change::{Change, Stage};
use mintmark_proto::mintmark::cluster::v1::{OtherChange, check_entries_response};
use mintmark_proto::mintmark::raft::v1::ChangeSettings;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::state::v1::Entry;
use mintmark_proto::spire::bundle::AppendBundleRequest;
use mintmark_state::decode_action;
use prost::Message;

use super::Rehearsal;
use crate::cluster::settings::{SettingsUpdate, settings_after};
use crate::request::error::ApiError;
use crate::services::bundle::foreign_authorities::append_command;

/// The changes of a request, each with its result.
pub(super) struct OtherChanges<'a> {
    pub changes: &'a [OtherChange],
    pub results: &'a mut [check_entries_response::Result],
    pub caller: &'a Caller,
    pub permit: &'a Permit,
}

impl OtherChanges<'_> {
    /// Dry-runs the changes in one stage. `accepted` contains the entries that this dry run has created or updated.
    pub(super) async fn try_stage(
        &mut self,
        stage: Stage,
        accepted: &[&Entry],
        rehearsal: &mut Rehearsal<'_>,
    ) {
        let ids = BTreeMap::from_iter(
            accepted
                .iter()
                .map(|one| (one.spiffe_id.as_str(), one.id.as_str())),
        );
        for (other, result) in self.changes.iter().zip(self.results.iter_mut()) {
            if other.stage() != stage {
                continue;
            }
            let tried = rehearsal.try_change(other.change.as_ref(), &ids, self.caller, self.permit);
            if let Err(error) = tried.await {
                let status = error.to_item_status();
                (result.code, result.message) = (status.code, status.message);
            }
            tokio::task::yield_now().await;
        }
    }
}

impl Rehearsal<'_> {
    async fn try_change(
        &mut self,
        change: Option<&Change>,
        entry_ids: &BTreeMap<&str, &str>,
        caller: &Caller,
        permit: &Permit,
    ) -> Result<(), ApiError> {
        let unsupported = || ApiError::invalid("change", "is not supported in a dry run");
        let is_read_only = self.is_read_only;
        let authorize = |action| {
            if is_read_only {
                Ok(())
            } else {
                decide(caller, action).map(drop)
            }
        };
        let body = match change.ok_or_else(unsupported)? {
            Change::Settings(request) => {
                authorize(Action::ChangeSettings)?;
                let before = self.state.settings();
                let before = before.ok_or(ApiError::NotReady("no cluster yet"))?;
                let update = SettingsUpdate::try_from(request)?;
                update.check_lockout(&self.state, self.state.last_command_time())?;
                let after = settings_after(&update, before)?;
                let is_changed = after != *before;
                is_changed.then_some(Body::ChangeSettings(ChangeSettings {
                    settings: Some(after),
                    expected_revision: before.revision,
                }))
            }
            Change::AppendBundle(bytes) => {
                authorize(Action::AppendBundle)?;
                let request = AppendBundleRequest::decode(bytes.as_slice());
                append_command(self.guard, permit, &request.map_err(|_| unsupported())?)?
            }
            Change::Action(bytes) => {
                let mut body = decode_action(bytes).ok_or_else(unsupported)?;
                authorize(action_of(&body).ok_or_else(unsupported)?)?;
                if let Body::ChangeSecretAccess(access) = &mut body
                    && let Some(id) = entry_ids.get(access.entry_id.as_str())
                {
                    access.entry_id = (*id).to_owned();
                }
                Some(body)
            }
        };
        if let Some(body) = body {
            let verdicts = self.policy_verdicts(&body).await;
            let command = self.admit(body, &verdicts)?;
            self.apply(&command)?;
        }
        Ok(())
    }
}

/// Returns the API method that proposes a command, or `None` if the command is not allowed in a dry run.
const fn action_of(body: &Body) -> Option<Action> {
    Some(match body {
        Body::PutTokenIssuer(_) => Action::PutIssuer,
        Body::RemoveTokenIssuer(_) => Action::RemoveIssuer,
        Body::PutFederation(_) => Action::BatchCreateFederationRelationship,
        Body::RemoveFederation(_) => Action::RemoveFederatedDomain,
        Body::PutGrant(_) => Action::PutGrant,
        Body::EndGrant(_) => Action::EndGrant,
        Body::ChangeSecretAccess(access) if access.allow => Action::AllowEntry,
        Body::ChangeSecretAccess(_) => Action::WithdrawEntry,
        Body::ChangePolicy(_) => Action::ChangePolicy,
        Body::EvictAgent(_) => Action::DeleteAgent,
        Body::RevokeAuthority(_) => Action::RevokeAuthority,
        _ => return None,
    })
}
