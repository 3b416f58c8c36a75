//! Registers and revokes the WebAuthn authenticators that are used to approve requests.
//!
//! Registration requires proof of possession. Revocation is permanent and applies to all operators, and it removes the
//! authenticator's approvals from requests that have not been executed. Only assertions from the cluster's approval
//! page are accepted. `mintmark_governance::webauthn` verifies assertions, and `signatures` decides whether an approval
//! counts.

use std::collections::BTreeMap;

use mintmark_governance::operator::Operator;
use mintmark_governance::role::Permission;
use mintmark_governance::webauthn::{self, ApprovalPageOrigin, registration_challenge};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::jose::JwsAlgorithm;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::approval::v1::{Assertion, Authenticator};
use mintmark_proto::mintmark::raft::v1::{AddAuthenticator, CommandResult, WithdrawAuthenticator};
use sha2::{Digest as _, Sha256};

use super::is_pending;
use crate::State;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::format::{FORMAT_RELEASE_0_3, FORMAT_RSA_AUTHENTICATORS};
use crate::core::refusals::{CommandRefusal, Decision};
use crate::governance::approvals::Approvals;
use crate::governance::operators::Operators;

/// Maximum number of authenticators, including revoked ones.
pub const AUTHENTICATORS_MAX: usize = 10_000;
/// Maximum number of unrevoked authenticators per user.
pub const AUTHENTICATORS_PER_OPERATOR_MAX: usize = 10;
/// Maximum length of a name in bytes.
const NAME_MAX: usize = 64;
/// Maximum length of each field of an assertion. The client data includes the page's origin.
const ASSERTION_FIELD_BYTES_MAX: usize = 1024;
/// Length of the key hash prefix that serves as an authenticator's ID.
const ID_LENGTH: usize = 16;

/// All authenticators, keyed by ID.
pub(super) type Authenticators = BTreeMap<String, Authenticator>;

pub(super) fn authenticator_id(public_key: &[u8]) -> String {
    let hash = Sha256::digest(public_key);
    hex::encode(hash.get(..ID_LENGTH).unwrap_or_default())
}

pub(crate) fn authenticator_leaf_subject(id: &str) -> String {
    format!("authenticator/{id}")
}

impl Operators {
    fn owner(&self, authenticator: &Authenticator) -> Option<&Operator> {
        let id = SpiffeId::parse(&authenticator.operator).ok()?.operator()?;
        self.get(&id)
    }
}

impl Approvals {
    /// Returns true if the rule accepts approvals only from authenticators.
    pub(super) fn requires_authenticators(&self) -> bool {
        self.rule().is_some_and(|rule| rule.demands_authenticators)
    }

    /// Returns true if the operator has an authenticator, or the rule does not require one.
    pub(super) fn meets_authenticator_requirement(&self, operator: &SpiffeId) -> bool {
        let mut all = self.authenticators.values();
        !self.requires_authenticators()
            || all.any(|one| one.withdrawn_at_ms == 0 && one.operator == operator.as_str())
    }
}

impl State {
    pub(super) fn add_authenticator(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &AddAuthenticator,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        self.check_governance_enabled()?;
        let person = self.operators.approving_person(context.actor)?;
        // Require an approval or a recent sign-in. Otherwise a stolen session key could register an authenticator.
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

    pub(super) fn withdraw_authenticator(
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

    /// Returns the authenticator that produced an assertion, if its owner is currently allowed to approve with it.
    pub(super) fn usable_authenticator(
        &self,
        assertion: &Assertion,
        now: Timestamp,
    ) -> Decision<&Authenticator> {
        let mut all = self.approvals.authenticators.values();
        let found = all.find(|one| one.credential_id == assertion.credential_id);
        let found = found.filter(|one| one.withdrawn_at_ms == 0);
        let found = found.ok_or_else(CommandRefusal::authenticator_unknown)?;
        // A former employee may still have the authenticator, but no longer has a session.
        match self
            .operators
            .owner(found)
            .is_some_and(|owner| owner.is_active(now))
        {
            true => Ok(found),
            false => Err(CommandRefusal::signed_out()),
        }
    }

    /// Verifies that this key signed the challenge on the cluster's approval page.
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
        // Servers running release 0.3 reject assertions from RSA keys as invalid, so this server must do the same while
        // the cluster uses their format.
        let is_supported = || {
            self.accepts_rsa_authenticators()
                || webauthn::key_algorithm(public_key) == JwsAlgorithm::Es256
        };
        let page = match is_short && is_supported() {
            true => signed.verify(public_key, challenge).ok(),
            false => None,
        };
        match page.is_some_and(|page| Some(page) == self.approval_page()) {
            true => Ok(()),
            false => Err(CommandRefusal::wrong_assertion()),
        }
    }

    /// Removes the authenticators of pruned operators. Revoked ones are kept so that they cannot be registered again.
    pub(crate) fn prune_authenticators(&mut self) {
        let mut all = std::mem::take(&mut self.approvals.authenticators);
        all.retain(|_, one| one.withdrawn_at_ms != 0 || self.operators.owner(one).is_some());
        self.approvals.authenticators = all;
    }
}

/// Read access to authenticators.
impl State {
    /// Returns the origin of the approval page, if one is configured.
    #[must_use]
    pub fn approval_page(&self) -> Option<ApprovalPageOrigin> {
        ApprovalPageOrigin::parse(&self.approvals.page).ok()
    }

    /// Returns true if the cluster's format allows authenticators that sign with RS256.
    #[must_use]
    pub fn accepts_rsa_authenticators(&self) -> bool {
        self.format_version() >= FORMAT_RSA_AUTHENTICATORS
    }

    /// Iterates over all authenticators, including revoked ones, ordered by ID.
    pub fn authenticators(&self) -> impl ExactSizeIterator<Item = &Authenticator> {
        self.approvals.authenticators.values()
    }
}
