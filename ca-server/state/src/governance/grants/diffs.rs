//! Describes changes to grants for approvers, the site policy and the audit log.

use mintmark_governance::operator::PERSON_SELECTOR_PREFIX;
use mintmark_proto::mintmark::audit::v1::Change;
use mintmark_proto::mintmark::state::v1::{Grant, Role, Selector};

use crate::State;
use crate::audit::changes::objects::selector_text;
use crate::audit::changes::{Fields, diff};
use crate::governance::grants::grant_leaf_subject;
use crate::governance::operators::{Operators, operator_leaf_subject};

impl Operators {
    pub(super) fn grant_fields(&self, grant: &Grant) -> Fields {
        let Grant {
            // The ID is the subject of the change, and `apply()` assigns the creation time.
            id: _,
            created_at_ms: _,
            who,
            role,
            scope,
            until_ms,
            review_by_ms,
            basis,
        } = grant;
        let role = Role::try_from(*role).unwrap_or_default().as_str_name();
        Fields::default()
            .list("who", who.iter().map(|one| self.holder_text(one)))
            .text("role", &role.trim_start_matches("ROLE_").to_lowercase())
            .text("scope", scope)
            .time("until", *until_ms)
            .time("review_by", *review_by_ms)
            .text("basis", basis)
    }

    /// Identifies a user by operator ID only. The user's selector is derived from their name at the identity provider,
    /// and could never be erased from the log.
    fn holder_text(&self, selector: &Selector) -> String {
        let text = selector_text(selector);
        if !selector.value.starts_with(PERSON_SELECTOR_PREFIX) {
            return text;
        }
        let mut operators = self.iter();
        let known = operators.find(|one| {
            one.person_selector()
                .is_some_and(|own| own.kind() == selector.kind && own.value() == selector.value)
        });
        match known {
            Some(operator) => operator_leaf_subject(&operator.id.to_string()),
            None => operator_leaf_subject("unknown"),
        }
    }
}

impl State {
    /// Compares a grant with the stored grant that has the same ID.
    pub(super) fn grant_change(&self, action: &str, after: &Grant) -> Change {
        let before = after.id.parse().ok().and_then(|id| self.grant(&id));
        let before = before.map(|old| self.operators.grant_fields(&Grant::from(old)));
        let after_fields = Some(self.operators.grant_fields(after));
        diff(action, grant_leaf_subject(&after.id), before, after_fields)
    }
}
