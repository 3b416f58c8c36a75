//! Descriptions of the commands that record issuances.

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::approval::v1 as approval;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::intent::Subject;
use mintmark_proto::mintmark::raft::v1::{Actor, Intent, IssueBatch};

use crate::State;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{FORMAT_FIRST, FORMAT_GRANTS, FORMAT_MESH_PROXIES, FORMAT_RELEASE_0_3};
use crate::core::refusals::Decision;
use crate::governance::approvals::allowed_action;
use crate::governance::privilege::relations::Budget;

impl ReplicatedCommand for IssueBatch {
    const APPLY: Apply<Self> = State::issue_batch;

    fn rules(&self) -> Rules<'_> {
        let formats = self.intents.iter().map(intent_format);
        // Each intent is authorized individually.
        Rules {
            min_format: formats.max().unwrap_or(FORMAT_FIRST),
            senders: vec![
                Sender::Server,
                Sender::Admin,
                Sender::AnyAgent,
                Sender::Unauthenticated,
            ],
            permission: Needs::Everywhere(Permission::GrantPrivileges),
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "svid.issue", String::new())
    }
}

impl ReviewedCommand for IssueBatch {
    const CRITICAL: When<Self> = When::If(|body, _| {
        let mut intents = body.intents.iter();
        intents.any(|intent| matches!(intent.subject, Some(Subject::AdminMint(_))))
    });
    const GOVERNED_BY_POLICY: When<Self> = Self::CRITICAL;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, state: &State, actor: &Actor) -> Vec<Change> {
        let mints = self
            .intents
            .iter()
            .filter(|one| matches!(one.subject, Some(Subject::AdminMint(_))));
        let mut mints = mints.peekable();
        if mints.peek().is_none() {
            return Vec::new();
        }
        let mint = match allowed_action(actor) {
            Some(Allowed::Mint(mint)) => mint,
            _ => approval::MintSvid::default(),
        };
        let mut budget = Budget::default();
        let change = |intent: &Intent| state.mint_change(&intent.spiffe_id, &mint, &mut budget);
        mints.map(change).collect()
    }
}

/// Returns the earliest format in which the intent may be written to the log.
#[must_use]
pub fn intent_format(intent: &Intent) -> u32 {
    // Destructure exhaustively, so that adding a field causes a compile error until the field is assigned a format.
    let Intent {
        subject,
        on_behalf_of,
        kind: _,
        spiffe_id: _,
        requesting_agent: _,
        spki_sha256: _,
        serial: _,
        svid_hash: _,
        profile_version: _,
        authority_id: _,
        not_before_ms: _,
        not_after_ms: _,
        audience_sha256: _,
    } = intent;
    let subject_format = match subject {
        None
        | Some(
            Subject::Entry(_) | Subject::Agent(_) | Subject::Server(_) | Subject::AdminMint(_),
        ) => FORMAT_FIRST,
        Some(Subject::Operator(_)) => FORMAT_GRANTS,
        Some(Subject::Pod(pod)) if pod.for_proxy => FORMAT_MESH_PROXIES,
        Some(Subject::Token(_) | Subject::Pod(_)) => FORMAT_RELEASE_0_3,
    };
    match on_behalf_of.is_empty() {
        true => subject_format,
        false => subject_format.max(FORMAT_RELEASE_0_3),
    }
}
