//! Voids the credentials that a compromised server could have created, and records which bundle makes an agent safe.

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::state::v1::{Authority, CompromiseResponse};

use crate::State;
use crate::authorities::is_in_bundle;
use crate::core::apply_context::ApplyContext;
use crate::core::format::FORMAT_KEY_REVOCATIONS;

impl State {
    /// Voids tokens, sessions and requests, whichever server they came through: a compromised one can claim any origin.
    pub(super) fn void_exposed_credentials(
        &mut self,
        context: &mut ApplyContext<'_>,
        node_id: u64,
    ) {
        if self.format_version() < FORMAT_KEY_REVOCATIONS {
            return;
        }
        self.void_exposed_tokens();
        self.keys.response = Some(CompromiseResponse::default());
        // The operator who reports the compromise has to follow the response.
        self.operators
            .end_other_sessions(&context.actor.spiffe_id, context.now);
        // These audit events must not refer to the approval that the removal used.
        let approval = context.approval.take();
        self.void_requests_for(
            context,
            |action| !matches!(action, Body::RemoveServer(body) if body.node_id == node_id),
        );
        context.approval = approval;
    }

    /// Runs again when the server has left, and when its keys are revoked: until then, its CA can sign an admin's SVID.
    pub(super) fn void_exposed_tokens(&mut self) {
        if self.format_version() >= FORMAT_KEY_REVOCATIONS {
            self.tokens.drop_unused(|_| true);
        }
    }

    /// Records the current bundle if it is the first that is free of the stolen keys.
    pub(crate) fn record_safe_bundle(&mut self, context: &ApplyContext<'_>) {
        let is_stolen = |one: &Authority| is_in_bundle(one) && self.is_authority_compromised(one);
        if self.keys.response.is_some_and(|one| one.safe_sequence == 0)
            && !self.is_pin_about_to_change()
            && !self.all_authorities().any(is_stolen)
        {
            self.keys.response = Some(CompromiseResponse {
                safe_sequence: self.bundle_sequence(),
                safe_since_ms: context.now.unix_millis(),
            });
            self.void_exposed_tokens();
        }
    }

    /// Returns `None` unless the last compromise was reported in format 9 or later.
    #[must_use]
    pub fn compromise_response(&self) -> Option<CompromiseResponse> {
        self.keys.response
    }
}
