//! The `input` document of the site policy.
//!
//! The input is derived only from the change, its actor and its time. The audit log records all three, so
//! `mintmark policy try` can reproduce the input that the live policy received.

use std::collections::BTreeMap;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{FixedClaims, FixedSubject, KeyType};
use mintmark_proto::mintmark::audit::v1::{Change, FieldChange, Leaf};
use serde::{Deserialize, Serialize};

use mintmark_records::changes::{
    LEADS_TO, LEADS_TO_TRUNCATED, PRIVILEGES, REACHED_BY, RecordedChange, SECRETS, is_relation,
    values_after, values_before,
};
use mintmark_records::leaf::DECISION_ACCEPTED;

const SECONDS_OF_DAY: i64 = 24 * 60 * 60;
/// 1 January 1970 was a Thursday.
const WEEKDAYS: [&str; 7] = [
    "Thursday",
    "Friday",
    "Saturday",
    "Sunday",
    "Monday",
    "Tuesday",
    "Wednesday",
];

/// Actions that are considered governed in audit events written before format 7. Later events record this explicitly.
const GOVERNED_BEFORE_FORMAT_7: [&str; 24] = [
    "approvals.change",
    "authenticator.add",
    "authority.append",
    "authority.prepare",
    "backup.create",
    "cluster.epoch",
    "cluster.format",
    "entry.create",
    "entry.update",
    "federation.create",
    "federation.update",
    "grant.confirm",
    "grant.create",
    "grant.update",
    "issuer.create",
    "issuer.update",
    "key.rotate",
    "operator.resume",
    "secret.allow",
    "server.admit",
    "settings.change",
    "svid.mint",
    "token.create",
    "witnesses.change",
];

/// Actions that were introduced, or became subject to the policy, in format 7 or later.
const GOVERNED_SINCE_FORMAT_7: [&str; 7] = [
    "agent.unban",
    "authority.import",
    "cluster.migrate-kek",
    "instance.readmit",
    "key.create",
    "kubernetes.connect",
    "tpm.create",
];

/// Returns every value that `input.action` can have.
#[must_use]
pub fn governed_actions() -> Vec<&'static str> {
    [&GOVERNED_BEFORE_FORMAT_7[..], &GOVERNED_SINCE_FORMAT_7].concat()
}

/// Selects the version before or after a change.
type Side = for<'a> fn(&'a Change, &str) -> &'a [String];

/// An action as presented to the policy in `input`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyEvent {
    /// When the action was requested, as RFC 3339 in UTC.
    pub time: String,
    /// The weekday and hour in UTC.
    pub weekday: String,
    pub hour: i64,
    /// SPIFFE ID of the requester.
    pub actor: String,
    pub action: String,
    /// The target of the action.
    pub subject: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entry: Option<EventEntry>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_entry: Option<EventEntry>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grant: Option<EventGrant>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_grant: Option<EventGrant>,
    /// The identity that the action grants, and any further identities that its holder can obtain.
    #[serde(default)]
    pub leads_to: Vec<String>,
    /// True if `leads_to`, `secrets` and `privileges` are incomplete.
    #[serde(default)]
    pub leads_to_truncated: bool,
    /// The names of the secrets that become readable through the action.
    #[serde(default)]
    pub secrets: Vec<String>,
    /// The roles, `admin` or `downstream` flags, and delegations that become available through the action.
    #[serde(default)]
    pub privileges: Vec<String>,
    /// The node aliases, TPM enrolments, allow-lists and Kubernetes clusters that can receive the access.
    #[serde(default)]
    pub reached_by: Vec<String>,
    /// All of the object's set fields, with their values before the action.
    #[serde(default)]
    pub before: BTreeMap<String, Vec<String>>,
    /// All of the object's set fields, with their values after the action.
    #[serde(default)]
    pub after: BTreeMap<String, Vec<String>>,
}

/// One version of an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventEntry {
    pub spiffe_id: String,
    pub parent_id: String,
    pub selectors: Vec<String>,
    pub dns_names: Vec<String>,
    pub federates_with: Vec<String>,
    pub admin: bool,
    pub downstream: bool,
    /// Empty if the entry does not expire.
    pub expires_at: String,
    /// 0 for the cluster's default.
    pub x509_svid_ttl_seconds: u64,
    /// 0 for the cluster's default.
    pub jwt_svid_ttl_seconds: u64,
    #[serde(default = "default_key_type")]
    pub key_type: String,
    #[serde(default)]
    pub require_post_quantum: bool,
    #[serde(default)]
    pub jwt_claims: FixedClaims,
    #[serde(default)]
    pub subject: FixedSubject,
}

fn default_key_type() -> String {
    KeyType::default().to_string()
}

impl EventEntry {
    fn new(change: &Change, side: Side) -> Option<Self> {
        let list = |field| side(change, field).to_vec();
        let text = |field| side(change, field).first().cloned();
        let seconds = |field| text(field).and_then(|text| text.parse().ok());
        Some(Self {
            spiffe_id: text("spiffe_id")?,
            parent_id: text("parent_id")?,
            selectors: list("selectors"),
            dns_names: list("dns_names"),
            federates_with: list("federates_with"),
            admin: text("admin").is_some(),
            downstream: text("downstream").is_some(),
            expires_at: text("expires_at").unwrap_or_default(),
            x509_svid_ttl_seconds: seconds("x509_svid_ttl_seconds").unwrap_or(0),
            jwt_svid_ttl_seconds: seconds("jwt_svid_ttl_seconds").unwrap_or(0),
            key_type: text("key_type").unwrap_or_else(default_key_type),
            require_post_quantum: text("require_post_quantum").is_some(),
            jwt_claims: text("jwt_claims")
                .and_then(|json| json.parse().ok())
                .unwrap_or_default(),
            subject: text("subject")
                .and_then(|name| name.parse().ok())
                .unwrap_or_default(),
        })
    }
}

/// One version of a grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventGrant {
    pub role: String,
    pub scope: String,
    /// The expiry, or empty if there is none.
    pub until: String,
    /// The next review, or empty if there is none.
    pub review_by: String,
    pub who: Vec<String>,
}

impl EventGrant {
    fn new(change: &Change, side: Side) -> Option<Self> {
        let text = |field| side(change, field).first().cloned();
        Some(Self {
            role: text("role")?,
            scope: text("scope").unwrap_or_default(),
            until: text("until").unwrap_or_default(),
            review_by: text("review_by").unwrap_or_default(),
            who: side(change, "who").to_vec(),
        })
    }
}

fn object_fields(change: &Change, side: Side) -> BTreeMap<String, Vec<String>> {
    let names = change.fields.iter().map(|one| one.field.as_str());
    names
        .filter(|name| !is_relation(name))
        .map(|name| (name.to_owned(), side(change, name).to_vec()))
        .filter(|(_, values)| !values.is_empty())
        .collect()
}

impl PolicyEvent {
    /// Builds the input for a change requested by `actor` at the given time.
    #[must_use]
    pub fn new(change: &Change, actor: &str, at: Timestamp) -> Self {
        let day = at.unix_secs().div_euclid(SECONDS_OF_DAY);
        let weekday = usize::try_from(day.rem_euclid(7)).ok();
        let weekday = weekday.and_then(|day| WEEKDAYS.get(day));
        let own_id = match change.action.as_str() {
            "svid.mint" => std::slice::from_ref(&change.subject),
            _ => values_after(change, "spiffe_id"),
        };
        Self {
            time: at.to_string(),
            weekday: weekday.map_or_else(String::new, |day| (*day).to_owned()),
            hour: at.unix_secs().rem_euclid(SECONDS_OF_DAY) / 3_600,
            actor: actor.to_owned(),
            action: change.action.clone(),
            subject: change.subject.clone(),
            entry: EventEntry::new(change, values_after),
            old_entry: EventEntry::new(change, values_before),
            grant: EventGrant::new(change, values_after),
            old_grant: EventGrant::new(change, values_before),
            leads_to: [own_id, values_after(change, LEADS_TO)].concat(),
            leads_to_truncated: !values_after(change, LEADS_TO_TRUNCATED).is_empty(),
            secrets: values_after(change, SECRETS).to_vec(),
            privileges: values_after(change, PRIVILEGES).to_vec(),
            reached_by: values_after(change, REACHED_BY).to_vec(),
            before: object_fields(change, values_before),
            after: object_fields(change, values_after),
        }
    }

    /// Returns an input without an action, for checking that a policy can be evaluated.
    #[must_use]
    pub fn empty() -> Self {
        Self::new(&Change::default(), "", Timestamp::from_unix_millis(0))
    }

    /// Rebuilds the input for an assembled audit event. Returns `None` if the policy does not apply to it, or if the
    /// action was denied anyway.
    #[must_use]
    pub fn from_leaf(leaf: &Leaf) -> Option<Self> {
        let recorded = RecordedChange::from_leaf(leaf).unwrap_or_else(|| RecordedChange {
            requested_at: Timestamp::from_unix_millis(leaf.time_ms),
            change: change_before_format_7(leaf),
        });
        (recorded.change.governed && leaf.decision == DECISION_ACCEPTED)
            .then(|| Self::new(&recorded.change, &leaf.actor, recorded.requested_at))
    }

    /// Returns this event with the action name used in release 0.3, if that name differs. The policy must allow both
    /// forms, so that deny rules written for that release remain effective.
    #[must_use]
    pub fn under_former_action(&self) -> Option<Self> {
        let action = match self.action.as_str() {
            "federation.create" => "federation.update",
            "issuer.update" => "issuer.create",
            _ => return None,
        };
        Some(Self {
            action: action.to_owned(),
            ..self.clone()
        })
    }
}

/// Reconstructs a change as far as possible from an event in an earlier format.
fn change_before_format_7(leaf: &Leaf) -> Change {
    let action = match leaf.issuance.as_ref().map(|one| one.basis.as_str()) {
        // The SVID's kind is not part of the policy's input.
        Some("admin-mint") => "svid.mint",
        _ => &leaf.action,
    };
    let field = |name: &str, after: Vec<String>| FieldChange {
        field: name.to_owned(),
        after,
        ..FieldChange::default()
    };
    let time = |millis: i64| {
        let time = (millis != 0).then(|| Timestamp::from_unix_millis(millis).to_string());
        time.into_iter().collect()
    };
    let mut fields = Vec::new();
    if let Some(entry) = &leaf.entry {
        fields.push(field("spiffe_id", vec![entry.spiffe_id.clone()]));
        fields.push(field("parent_id", vec![entry.parent_id.clone()]));
        fields.push(field("selectors", entry.selectors.clone()));
    }
    if let Some(grant) = &leaf.grant {
        fields.push(field("role", vec![grant.role.clone()]));
        fields.push(field("scope", vec![grant.scope.clone()]));
        fields.push(field("until", time(grant.until_ms)));
        fields.push(field("review_by", time(grant.review_by_ms)));
    }
    Change {
        action: action.to_owned(),
        subject: leaf.subject.clone(),
        fields,
        governed: GOVERNED_BEFORE_FORMAT_7.contains(&action) && leaf.actor.starts_with("spiffe://"),
        ..Change::default()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_proto::mintmark::audit::v1::{EntryChange, Issuance};

    use super::*;

    #[test]
    fn an_event_from_before_format_7_has_what_the_log_has() {
        let leaf = Leaf {
            // A Wednesday.
            time_ms: 1_798_039_012_000,
            actor: "spiffe://example.org/ops".to_owned(),
            action: "entry.create".to_owned(),
            decision: DECISION_ACCEPTED.to_owned(),
            entry: Some(EntryChange {
                spiffe_id: "spiffe://example.org/web".to_owned(),
                selectors: vec!["unix:uid:33".to_owned()],
                ..EntryChange::default()
            }),
            ..Leaf::default()
        };
        let event = PolicyEvent::from_leaf(&leaf).unwrap();
        assert_eq!(event.time, "2026-12-23T15:16:52Z");
        assert_eq!((event.weekday.as_str(), event.hour), ("Wednesday", 15));
        assert_eq!(event.entry.unwrap().selectors, ["unix:uid:33"]);
        let minted = Leaf {
            action: "x509.issue".to_owned(),
            issuance: Some(Issuance {
                basis: "admin-mint".to_owned(),
                ..Issuance::default()
            }),
            ..leaf.clone()
        };
        assert_eq!(PolicyEvent::from_leaf(&minted).unwrap().action, "svid.mint");
        let local = Leaf {
            actor: "local".to_owned(),
            ..leaf
        };
        assert_eq!(PolicyEvent::from_leaf(&local), None);
    }
}
