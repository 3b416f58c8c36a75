//! The input and output of the site policy, and its evaluator.
//!
//! The policy runs in a child process (`mintmark policy evaluate`) with time and memory limits, so a faulty policy can
//! deny an action but never stop a server. Its input is derived from the action's audit events, both before the action
//! and when past decisions are re-evaluated. `request::site_policy` enforces the verdict.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_runtime::child::run_with_input;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

/// The running executable, even after an upgrade has replaced its file.
pub const CURRENT_EXECUTABLE_PATH: &str = "/proc/self/exe";
/// Wall-clock timeout, generous enough for a busy host. The child process limits its own CPU time.
const EVALUATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent evaluations.
const EVALUATIONS_MAX: usize = 4;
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

/// The audit actions that grant something, and are therefore subject to the policy.
pub const ACTIONS_SUBJECT_TO_POLICY: [&str; 22] = [
    "approvals.change",
    "authenticator.add",
    "authority.append",
    "authority.prepare",
    "backup.create",
    "cluster.epoch",
    "cluster.format",
    "entry.create",
    "entry.update",
    "federation.update",
    "grant.confirm",
    "grant.create",
    "grant.update",
    "issuer.create",
    "issuer.update",
    "key.rotate",
    "operator.resume",
    "server.admit",
    "settings.change",
    "svid.mint",
    "token.create",
    "witnesses.change",
];

/// An action as presented to the policy in `input`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyEvent {
    /// The time of the action, as RFC 3339 in UTC.
    pub time: String,
    /// The weekday and hour in UTC, provided because calendar functions are not available to the policy.
    pub weekday: String,
    pub hour: i64,
    /// SPIFFE ID of the requester.
    pub actor: String,
    pub action: String,
    /// The subject of the audit event.
    pub subject: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entry: Option<EventEntry>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grant: Option<EventGrant>,
}

/// An entry after the action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventEntry {
    pub spiffe_id: String,
    pub parent_id: String,
    pub selectors: Vec<String>,
}

/// A grant after the action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventGrant {
    pub role: String,
    pub scope: String,
    /// The expiry, or empty if there is none.
    pub until: String,
}

impl From<&Leaf> for PolicyEvent {
    fn from(leaf: &Leaf) -> Self {
        let at = Timestamp::from_unix_millis(leaf.time_ms);
        let (day, second) = (
            at.unix_secs().div_euclid(SECONDS_OF_DAY),
            at.unix_secs().rem_euclid(SECONDS_OF_DAY),
        );
        let weekday = usize::try_from(day.rem_euclid(7)).ok();
        let weekday = weekday.and_then(|day| WEEKDAYS.get(day));
        let basis = leaf.issuance.as_ref().map(|one| one.basis.as_str());
        let action = match basis {
            // The SVID's kind is not known before it is signed.
            Some("admin-mint") => "svid.mint",
            _ => &leaf.action,
        };
        let entry = leaf.entry.as_ref().map(|entry| EventEntry {
            spiffe_id: entry.spiffe_id.clone(),
            parent_id: entry.parent_id.clone(),
            selectors: entry.selectors.clone(),
        });
        let time = |ms: i64| Timestamp::from_unix_millis(ms).to_string();
        let grant = leaf.grant.as_ref().map(|grant| EventGrant {
            role: grant.role.clone(),
            scope: grant.scope.clone(),
            until: match grant.until_ms {
                0 => String::new(),
                until => time(until),
            },
        });
        Self {
            time: time(leaf.time_ms),
            weekday: weekday.map_or_else(String::new, |day| (*day).to_owned()),
            hour: second / 3_600,
            actor: leaf.actor.clone(),
            action: action.to_owned(),
            subject: leaf.subject.clone(),
            entry,
            grant,
        }
    }
}

impl PolicyEvent {
    /// Returns true if the action grants something and was requested by a remote caller.
    #[must_use]
    pub fn is_subject_to_policy(&self) -> bool {
        ACTIONS_SUBJECT_TO_POLICY.contains(&self.action.as_str())
            && self.actor.starts_with("spiffe://")
    }
}

/// A policy and the events to evaluate.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PolicyQuery {
    /// The policy's Rego source.
    pub policy: String,
    pub events: Vec<PolicyEvent>,
}

/// The policy's verdict on one event.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyVerdict {
    /// The reasons for denial; empty if the event is allowed.
    pub deny: Vec<String>,
    /// The number of approvals that the policy requires, apart from the cluster's own rule.
    pub approvals: u32,
    /// The error if evaluation failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Evaluates policies in a limited number of concurrent child processes.
#[derive(Debug, Clone)]
pub struct PolicyEvaluator {
    program: &'static Path,
    turns: Arc<Semaphore>,
}

impl PolicyEvaluator {
    /// Creates an evaluator that runs `program policy evaluate`.
    #[must_use]
    pub fn new(program: &'static Path) -> Self {
        Self {
            program,
            turns: Arc::new(Semaphore::new(EVALUATIONS_MAX)),
        }
    }

    /// Validates a policy by evaluating it against an empty event.
    ///
    /// # Errors
    /// If evaluation fails.
    pub async fn check(&self, policy: &str) -> Result<(), String> {
        let question = PolicyQuery {
            policy: policy.to_owned(),
            events: vec![PolicyEvent::from(&Leaf::default())],
        };
        self.evaluate(&question).await.map(drop)
    }

    /// Returns the policy's verdict on each event.
    ///
    /// # Errors
    /// If the child process fails or the policy has an error.
    pub async fn evaluate(&self, question: &PolicyQuery) -> Result<Vec<PolicyVerdict>, String> {
        let _turn = self.turns.acquire().await;
        let input = serde_json::to_vec(question).map_err(|error| error.to_string())?;
        let arguments = ["policy", "evaluate"];
        let answer = run_with_input(self.program, &arguments, &input, EVALUATION_TIMEOUT).await;
        let answer = answer.map_err(|error| {
            format!("it cannot be evaluated within its limits of time and memory: {error}")
        })?;
        let verdicts: Vec<PolicyVerdict> =
            serde_json::from_slice(&answer).map_err(|error| error.to_string())?;
        if verdicts.len() != question.events.len() {
            return Err("it did not judge everything".to_owned());
        }
        match verdicts.iter().find_map(|one| one.error.clone()) {
            Some(error) => Err(error),
            None => Ok(verdicts),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_proto::mintmark::audit::v1::{EntryChange, Issuance};
    use mintmark_proto::mintmark::raft::v1::command::Body;
    use mintmark_proto::mintmark::raft::v1::{ChangePolicy, Command};
    use prost::Message as _;

    use super::*;
    use crate::state::testing::{TestCluster, local_actor, operator_actor};

    #[test]
    fn an_event_says_what_the_log_says() {
        let leaf = Leaf {
            // A Wednesday.
            time_ms: 1_798_039_012_000,
            actor: "spiffe://example.org/ops".to_owned(),
            action: "entry.create".to_owned(),
            entry: Some(EntryChange {
                spiffe_id: "spiffe://example.org/web".to_owned(),
                selectors: vec!["unix:uid:33".to_owned()],
                ..EntryChange::default()
            }),
            ..Leaf::default()
        };
        let event = PolicyEvent::from(&leaf);
        assert_eq!(event.time, "2026-12-23T15:16:52Z");
        assert_eq!((event.weekday.as_str(), event.hour), ("Wednesday", 15));
        assert_eq!(event.entry.as_ref().unwrap().selectors, ["unix:uid:33"]);
        assert!(event.is_subject_to_policy());
        let minted = Leaf {
            action: "x509.issue".to_owned(),
            issuance: Some(Issuance {
                basis: "admin-mint".to_owned(),
                ..Issuance::default()
            }),
            ..leaf.clone()
        };
        assert!(PolicyEvent::from(&minted).is_subject_to_policy());
        let local = Leaf {
            actor: "local".to_owned(),
            ..leaf
        };
        assert!(!PolicyEvent::from(&local).is_subject_to_policy());
    }

    /// The action list is used for past events, and must agree with the state's check of new commands.
    #[test]
    fn the_same_actions_are_judged_before_and_afterwards() {
        let mut cluster = TestCluster::with_governance();
        let text = "package mintmark".to_owned();
        cluster.accept(local_actor(), Body::ChangePolicy(ChangePolicy { text }));
        let mut judged = 0;
        for field in 1_u32..2_048 {
            let mut bytes = Vec::new();
            prost::encoding::encode_varint(u64::from(field << 3 | 2), &mut bytes);
            bytes.push(0);
            let Some(body) = Command::decode(&*bytes).ok().and_then(|one| one.body) else {
                continue;
            };
            // The audit events of these commands depend on their contents.
            if matches!(
                body,
                Body::OpenRequest(_)
                    | Body::AllowOnce(_)
                    | Body::IssueBatch(_)
                    | Body::AdmitServer(_)
            ) {
                continue;
            }
            let (state, actor) = (&cluster.state, operator_actor(1));
            let leaves = state.predicted_audit_leaves(&actor, &body, cluster.timestamp());
            let event = PolicyEvent::from(leaves.first().unwrap());
            let is_asked = state.is_subject_to_policy(&actor, &body);
            assert_eq!(event.is_subject_to_policy(), is_asked, "{body:?}");
            assert!(!state.is_subject_to_policy(&local_actor(), &body));
            judged += usize::from(is_asked);
        }
        assert!(judged > 15, "{judged}");
    }
}
