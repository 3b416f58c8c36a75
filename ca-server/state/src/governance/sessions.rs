//! Operator sessions: session SVIDs, sign-out and name erasure. This module also audits reads through the admin socket,
//! which bypass sessions.
//!
//! An operator SVID never outlives its session, and a session cannot be renewed once it has ended. If several jobs
//! share a session, no single job can end it. Names are stored only in sealed vault records, so erasing the record
//! removes the name from the state. Sign-ins are recorded in `operators`.

use std::cmp::Ordering;
use std::time::Duration;

use mintmark_governance::operator::{Operator, OperatorId};
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::intent::OperatorSubject;
use mintmark_proto::mintmark::raft::v1::{
    CommandResult, EndSession, EraseOperatorName, Intent, RecordSocketUse,
};

use crate::State;
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::format::{FORMAT_GRANTS, FORMAT_RELEASE_0_3};
use crate::core::refusals::{CommandRefusal, Decision};
use crate::governance::operators::{Operators, operator_leaf_subject};

/// TTL of an operator's SVID. Each renewal is checked with the identity provider.
pub const OPERATOR_SVID_TTL: Duration = Duration::from_hours(1);

/// The name prefix of the sealed record that holds an operator's name.
const NAME_PREFIX: &str = "operator/";

/// Returns the name of the vault record that holds this operator's display name.
#[must_use]
pub fn operator_name_vault_record(id: &OperatorId) -> String {
    format!("{NAME_PREFIX}{id}")
}

impl Operators {
    /// Checks that a renewal, which carries its session's start time, does not extend the session. A user's session
    /// also ends when the user signs in again.
    pub(super) fn check_session_renewal(&self, operator: &Operator) -> Decision<()> {
        let Some(old) = self.get(&operator.id) else {
            return Ok(());
        };
        let is_over = match old.signed_in_at.cmp(&operator.signed_in_at) {
            Ordering::Less => false,
            Ordering::Equal => {
                old.session_until < operator.session_until
                    && old.is_session_key(operator.session_key_sha256.as_ref())
            }
            Ordering::Greater => old.session_key_sha256.is_some(),
        };
        match is_over {
            true => Err(CommandRefusal::signed_out()),
            false => Ok(()),
        }
    }
}

impl State {
    /// Checks that an SVID is for a signed-in operator. Returns its SPIFFE ID and maximum TTL.
    pub(crate) fn check_operator_svid(
        &self,
        now: Timestamp,
        intent: &Intent,
        subject: &OperatorSubject,
    ) -> Decision<(SpiffeId, Duration)> {
        let id = subject.id.parse::<OperatorId>();
        let id = id.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let operator = self.operator(&id);
        let operator = operator.filter(|operator| operator.is_active(now));
        let operator = operator.ok_or_else(CommandRefusal::signed_out)?;
        if intent.not_after_ms > operator.session_until.unix_millis() {
            return Err(CommandRefusal::invalid(
                "the SVID would outlast the session",
            ));
        }
        let domain = self.require_trust_domain()?;
        let policy = self.require_ttl_policy()?;
        let ttl_max = policy.x509_svid_ttl_for(Some(OPERATOR_SVID_TTL));
        Ok((SpiffeId::operator_id(domain, &id), ttl_max))
    }

    pub(crate) fn end_session(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &EndSession,
    ) -> Decision<CommandResult> {
        let id = body.id.parse::<OperatorId>();
        let id = id.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let key = <[u8; 32]>::try_from(context.actor.key_sha256.as_slice()).ok();
        let ends_for_all = self.format_version() < FORMAT_RELEASE_0_3;
        let operator = self.operator(&id);
        let operator = operator.filter(|operator| operator.is_session_key(key.as_ref()));
        let operator = operator.ok_or_else(CommandRefusal::signed_out)?;
        // Jobs that use the same API key share a session, so one job must not end it for the others.
        if operator.session_key_sha256.is_some() || ends_for_all {
            self.operators.end_session(&id, context.now);
        }
        let leaf = leaf_with_subject(
            context,
            "operator.sign-out",
            operator_leaf_subject(&body.id),
        );
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    fn erase_operator_name(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &EraseOperatorName,
    ) -> Decision<CommandResult> {
        self.check_governance_enabled()?;
        let id = body.id.parse::<OperatorId>();
        let id = id.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        if !self.vault.remove_record(&operator_name_vault_record(&id)) {
            return Err(CommandRefusal::no_operator_name(id));
        }
        let leaf = leaf_with_subject(
            context,
            "operator.erase-name",
            operator_leaf_subject(&body.id),
        );
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    fn record_admin_socket_use(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RecordSocketUse,
    ) -> Decision<CommandResult> {
        self.check_governance_enabled()?;
        let leaf = leaf_with_subject(context, "private-socket.read", body.action.clone());
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    /// Removes the names of operators who have been pruned.
    pub(crate) fn prune_operator_names(&mut self) {
        let is_gone = |name: &str| {
            let id = name.strip_prefix(NAME_PREFIX)?.parse().ok()?;
            Some(self.operator(&id).is_none())
        };
        let records = self.vault.records().map(|record| &record.name);
        let gone: Vec<String> = records
            .filter(|name| is_gone(name) == Some(true))
            .cloned()
            .collect();
        for name in gone {
            self.vault.remove_record(&name);
        }
    }
}

impl ReplicatedCommand for EndSession {
    const APPLY: Apply<Self> = State::end_session;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_GRANTS,
            senders: vec![Sender::Server, Sender::Operator(&self.id)],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::EndsWithEpoch,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(
            context,
            "operator.sign-out",
            operator_leaf_subject(&self.id),
        )
    }
}

impl ReplicatedCommand for EraseOperatorName {
    const APPLY: Apply<Self> = State::erase_operator_name;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_GRANTS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::GrantPrivileges),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::OperatorNameErasure]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(
            context,
            "operator.erase-name",
            operator_leaf_subject(&self.id),
        )
    }
}

impl ReplicatedCommand for RecordSocketUse {
    const APPLY: Apply<Self> = State::record_admin_socket_use;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_GRANTS,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "private-socket.read", self.action.clone())
    }
}
