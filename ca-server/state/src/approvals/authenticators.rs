//! Security keys, phones and computers with which people approve.
//!
//! Responsible for: whose authenticators they are, and withdrawing them.
//! Always holds: who adds one has shown that it signs; one that was withdrawn stays so, for everybody, and whatever it has
//! approved counts no more unless the action is done; no other page than the cluster's counts.
//! Not here: what an authenticator signs (`mintmark_identity::webauthn`), and whether an approval counts (`signatures`).

use std::collections::BTreeMap;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::operator::Operator;
use mintmark_identity::role::Permission;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::webauthn::{self, ApprovalPageOrigin, registration_challenge};
use mintmark_proto::mintmark::approval::v1::{Assertion, Authenticator};
use mintmark_proto::mintmark::raft::v1::{AddAuthenticator, CommandResult, WithdrawAuthenticator};
use sha2::{Digest as _, Sha256};

use super::super::State;
use super::super::apply_context::{ApplyContext, leaf_with_subject};
use super::super::format::FORMAT_WITHDRAWALS;
use super::super::refusals::{CommandRefusal, Decision};
use super::is_pending;

/// All authenticators, with those that were withdrawn.
pub const AUTHENTICATORS_MAX: usize = 10_000;
/// Those of one person that count.
pub const AUTHENTICATORS_PER_OPERATOR_MAX: usize = 10;
/// The longest name in bytes.
const NAME_MAX: usize = 64;
/// The longest part of what an authenticator answers. The browser's part has the address of the page in it.
const ASSERTION_FIELD_BYTES_MAX: usize = 1024;
/// Bytes of the hash of a key that name an authenticator.
const ID_LENGTH: usize = 16;

/// All authenticators, by their ids.
pub(super) type Authenticators = BTreeMap<String, Authenticator>;

/// What an authenticator with this key is called.
fn authenticator_id(public_key: &[u8]) -> String {
    let hash = Sha256::digest(public_key);
    hex::encode(hash.get(..ID_LENGTH).unwrap_or_default())
}

/// How a leaf names one.
pub(in super::super) fn authenticator_leaf_subject(id: &str) -> String {
    format!("authenticator/{id}")
}

impl State {
    pub(in super::super) fn add_authenticator(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &AddAuthenticator,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_WITHDRAWALS)?;
        self.check_governance_enabled()?;
        let person = self.approving_person(context.actor)?;
        // Others have looked at it, or a copied key could add one.
        if context.approval.is_none() && !person.is_sign_in_fresh(context.now) {
            return Err(CommandRefusal::sign_in_too_old());
        }
        let operator = context.actor.spiffe_id.clone();
        let new = body.authenticator.as_ref();
        let new = new.ok_or_else(|| CommandRefusal::invalid("the command has no authenticator"))?;
        if new.name.is_empty() || new.name.len() > NAME_MAX || new.name.contains(char::is_control) {
            let detail = format!("name must be text of at most {NAME_MAX} bytes");
            return Err(CommandRefusal::invalid(detail));
        }
        let assertion = new.assertion.as_ref();
        let assertion = assertion.ok_or_else(|| CommandRefusal::invalid("nothing is signed"))?;
        self.verify_assertion(
            assertion,
            &new.public_key,
            &registration_challenge(&operator),
        )?;
        let id = authenticator_id(&new.public_key);
        let all = &self.approvals.authenticators;
        let is_taken =
            |one: &Authenticator| one.id == id || one.credential_id == assertion.credential_id;
        if all.values().any(is_taken) {
            return Err(CommandRefusal::authenticator_known(id));
        }
        let own = all
            .values()
            .filter(|one| one.operator == operator && one.withdrawn_at_ms == 0);
        if all.len() >= AUTHENTICATORS_MAX || own.count() >= AUTHENTICATORS_PER_OPERATOR_MAX {
            return Err(CommandRefusal::authenticators_full(
                AUTHENTICATORS_PER_OPERATOR_MAX,
            ));
        }
        let authenticator = Authenticator {
            id: id.clone(),
            operator,
            name: new.name.clone(),
            public_key: new.public_key.clone(),
            added_at_ms: context.now.unix_millis(),
            withdrawn_at_ms: 0,
            credential_id: assertion.credential_id.clone(),
        };
        let subject = authenticator_leaf_subject(&id);
        self.approvals.authenticators.insert(id, authenticator);
        self.append_leaf(
            context,
            leaf_with_subject(context, "authenticator.add", subject),
        );
        Ok(CommandResult::default())
    }

    pub(in super::super) fn withdraw_authenticator(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &WithdrawAuthenticator,
    ) -> Decision<CommandResult> {
        self.check_governance_enabled()?;
        let withdraws = context
            .roles
            .scopes_for(Permission::RevokeAccess)
            .is_everywhere();
        let known = self.approvals.authenticators.get_mut(&body.id);
        let known = known.filter(|one| withdraws || one.operator == context.actor.spiffe_id);
        let Some(known) = known else {
            return Err(CommandRefusal::no_authenticator(&body.id));
        };
        if known.withdrawn_at_ms != 0 {
            return Err(CommandRefusal::authenticator_withdrawn(&body.id));
        }
        known.withdrawn_at_ms = context.now.unix_millis();
        let public_key = known.public_key.clone();
        let requests = self.approvals.requests.values_mut();
        for request in requests.filter(|one| is_pending(one)) {
            request.approvals.retain(|one| one.public_key != public_key);
        }
        let subject = authenticator_leaf_subject(&body.id);
        self.append_leaf(
            context,
            leaf_with_subject(context, "authenticator.withdraw", subject),
        );
        Ok(CommandResult::default())
    }

    /// The authenticator that has signed, if its owner can approve with it now.
    pub(super) fn usable_authenticator(
        &self,
        assertion: &Assertion,
        now: Timestamp,
    ) -> Decision<&Authenticator> {
        let mut all = self.approvals.authenticators.values();
        let found = all.find(|one| one.credential_id == assertion.credential_id);
        let found = found.filter(|one| one.withdrawn_at_ms == 0);
        let found = found.ok_or_else(CommandRefusal::authenticator_unknown)?;
        // Who has left the company has no session any more, but may still have the authenticator.
        match self.owner(found).is_some_and(|owner| owner.is_active(now)) {
            true => Ok(found),
            false => Err(CommandRefusal::signed_out()),
        }
    }

    fn owner(&self, authenticator: &Authenticator) -> Option<&Operator> {
        let id = SpiffeId::parse(&authenticator.operator).ok()?.operator()?;
        self.operator(&id)
    }

    /// Whether this key has signed the challenge on the cluster's page.
    pub(super) fn verify_assertion(
        &self,
        assertion: &Assertion,
        public_key: &[u8],
        challenge: &[u8; 32],
    ) -> Decision<()> {
        let parts = [
            &assertion.credential_id,
            &assertion.authenticator_data,
            &assertion.client_data,
            &assertion.signature,
        ];
        let is_short = public_key.len() <= ASSERTION_FIELD_BYTES_MAX
            && parts
                .iter()
                .all(|one| one.len() <= ASSERTION_FIELD_BYTES_MAX);
        let signed = webauthn::Assertion {
            authenticator_data: &assertion.authenticator_data,
            client_data: &assertion.client_data,
            signature: &assertion.signature,
        };
        let page = match is_short {
            true => signed.verify(public_key, challenge).ok(),
            false => None,
        };
        match page.is_some_and(|page| Some(page) == self.approval_page()) {
            true => Ok(()),
            false => Err(CommandRefusal::wrong_assertion()),
        }
    }

    /// Forgets the authenticators of operators who are forgotten. Those that were withdrawn stay, so that nobody adds them
    /// again.
    pub(in super::super) fn prune_authenticators(&mut self) {
        let mut all = std::mem::take(&mut self.approvals.authenticators);
        all.retain(|_, one| one.withdrawn_at_ms != 0 || self.owner(one).is_some());
        self.approvals.authenticators = all;
    }

    /// Whether only authenticators approve.
    pub(super) fn requires_authenticators(&self) -> bool {
        self.approval_rule()
            .is_some_and(|rule| rule.demands_authenticators)
    }

    /// Whether somebody can approve in the way that the rule demands.
    pub(super) fn meets_authenticator_requirement(&self, operator: &SpiffeId) -> bool {
        let mut all = self.approvals.authenticators.values();
        !self.requires_authenticators()
            || all.any(|one| one.withdrawn_at_ms == 0 && one.operator == operator.as_str())
    }
}

/// Read access to authenticators.
impl State {
    /// Where people approve with an authenticator, if there is such a page.
    #[must_use]
    pub fn approval_page(&self) -> Option<ApprovalPageOrigin> {
        ApprovalPageOrigin::parse(&self.approvals.page).ok()
    }

    /// All authenticators, in order of their ids, also those that were withdrawn.
    pub fn authenticators(&self) -> impl ExactSizeIterator<Item = &Authenticator> {
        self.approvals.authenticators.values()
    }
}
