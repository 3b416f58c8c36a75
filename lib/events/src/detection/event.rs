//! Audit events as seen by rules, with the fields that `mintmark audit tail -o json` prints.

use std::borrow::Cow;
use std::cell::OnceCell;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::Leaf;
use serde_json::Value;

use crate::document::{LeafDocument, repeats_in};

/// An event whose fields rules can query.
pub trait AuditEvent {
    /// Returns a field such as `issuance.agent`, or `None` if it is absent, a list or an object.
    fn field(&self, name: &str) -> Option<Cow<'_, str>>;

    /// Returns the time of the event.
    fn time(&self) -> Option<Timestamp> {
        self.field("time")?.parse().ok()
    }
}

/// A line of an exported log.
impl AuditEvent for Value {
    fn field(&self, name: &str) -> Option<Cow<'_, str>> {
        // Release 0.3 exported this number only as part of the reason.
        if name == "repeats" {
            return repeats(self.get("reason")?.as_str()?);
        }
        let mut path = name.split('.');
        scalar_text(path.try_fold(self, |value, part| value.get(part))?)
    }
}

fn repeats(reason: &str) -> Option<Cow<'static, str>> {
    repeats_in(reason).map(|number| number.to_string().into())
}

pub(super) fn scalar_text(value: &Value) -> Option<Cow<'_, str>> {
    match value {
        Value::String(text) => Some(text.into()),
        Value::Number(number) => Some(number.to_string().into()),
        Value::Bool(is_set) => Some(is_set.to_string().into()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// An event from the local log. Its JSON document is built lazily, because that costs more than evaluating all rules.
#[derive(Debug)]
pub struct LeafEvent {
    leaf: Leaf,
    document: OnceCell<Value>,
}

impl From<Leaf> for LeafEvent {
    fn from(leaf: Leaf) -> Self {
        Self {
            leaf,
            document: OnceCell::new(),
        }
    }
}

impl LeafEvent {
    fn document(&self) -> &Value {
        self.document.get_or_init(|| {
            // Serialization cannot fail: the document has only strings and numbers.
            serde_json::to_value(LeafDocument::from(self.leaf.clone())).unwrap_or_default()
        })
    }
}

impl AuditEvent for LeafEvent {
    fn field(&self, name: &str) -> Option<Cow<'_, str>> {
        let leaf = &self.leaf;
        // Fast path for the fields that the built-in rules read from issuance events, which make up most of the log.
        let text = match name {
            "action" => Some(&leaf.action),
            "actor" => Some(&leaf.actor),
            "decision" => Some(&leaf.decision),
            "subject" => Some(&leaf.subject),
            "reason" => non_empty(&leaf.reason),
            "repeats" => return repeats(&leaf.reason),
            "issuance.agent" => non_empty(&leaf.issuance.as_ref()?.agent),
            "issuance.basis" => Some(&leaf.issuance.as_ref()?.basis),
            _ if name.starts_with("grant.") && leaf.grant.is_none() => None,
            _ => return self.document().field(name),
        };
        text.map(Cow::from)
    }

    fn time(&self) -> Option<Timestamp> {
        Some(Timestamp::from_unix_millis(self.leaf.time_ms))
    }
}

fn non_empty(text: &String) -> Option<&String> {
    (!text.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_proto::mintmark::audit::v1::{GrantChange, Issuance};

    use super::*;
    use crate::detection::SuspiciousActivityDetector;
    use crate::detection::builtin::builtin_rules;

    fn issued() -> Leaf {
        let issuance = Issuance {
            basis: "entry".into(),
            agent: "spiffe://example.org/spire/agent/a".into(),
            entry_revision: 2,
            ..Issuance::default()
        };
        Leaf {
            time_ms: 1_500,
            actor: "server/1".into(),
            action: "x509.issue".into(),
            subject: "spiffe://example.org/web".into(),
            decision: "accepted".into(),
            issuance: Some(issuance),
            ..Leaf::default()
        }
    }

    #[test]
    fn a_leaf_has_the_same_fields_as_its_document() {
        let grant = GrantChange {
            role: "admin".into(),
            ..GrantChange::default()
        };
        let sparse = Leaf {
            reason: "expired".into(),
            issuance: Some(Issuance::default()),
            grant: Some(grant),
            ..Leaf::default()
        };
        let names = "action actor decision subject reason index time issuance issuance.agent issuance.basis \
                     issuance.entry_revision grant.role grant.until unknown";
        for leaf in [issued(), sparse, Leaf::default()] {
            let event = LeafEvent::from(leaf);
            for name in names.split_whitespace() {
                assert_eq!(event.field(name), event.document().field(name), "{name}");
            }
            assert_eq!(event.time(), event.document().time());
        }
    }

    #[test]
    fn built_in_rules_need_no_document_for_an_issued_svid() {
        let event = LeafEvent::from(issued());
        let findings = SuspiciousActivityDetector::new(builtin_rules().unwrap()).observe(&event);
        assert_eq!(findings, []);
        assert_eq!(event.document.get(), None);
    }
}
