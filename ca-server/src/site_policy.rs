//! What the site's policy is asked, and who answers.
//!
//! Always: the policy runs in a process of its own, with bounds on time and memory; so an error in it denies something, and
//! never stops a server. It judges by what the audit log says of an action: before the action, and when decisions of the past
//! are tried again.
//!
//! Not here: which actions it is asked about (`state`), what follows (`request::site_policy`), and Rego itself (the command
//! `mintmark policy evaluate`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_runtime::child::run_with_input;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

/// The program that runs now, also after an upgrade has replaced its file.
pub const CURRENT_EXECUTABLE_PATH: &str = "/proc/self/exe";
/// How long an answer may take on a machine that has other work. The child bounds the time of the processor.
const EVALUATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Evaluations at the same time.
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

/// Actions that give something, as leaves name them: the policy is asked about these.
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

/// An action, as the policy sees it: its `input`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyEvent {
    /// When, RFC 3339 in UTC.
    pub time: String,
    /// The same as a day and an hour of UTC, because Rego has no calendar here.
    pub weekday: String,
    pub hour: i64,
    /// SPIFFE ID of whoever wants it.
    pub actor: String,
    pub action: String,
    /// What it is about, as the audit log names it.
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
    /// When it ends; empty: never.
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
            // Before it is signed, nobody knows its kind.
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
    /// Whether the policy is asked about such an action: it gives something, and somebody wants it from afar.
    #[must_use]
    pub fn is_subject_to_policy(&self) -> bool {
        ACTIONS_SUBJECT_TO_POLICY.contains(&self.action.as_str())
            && self.actor.starts_with("spiffe://")
    }
}

/// A policy, and what it is to judge.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PolicyQuery {
    /// In Rego.
    pub policy: String,
    pub events: Vec<PolicyEvent>,
}

/// What a policy says to one event.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyVerdict {
    /// Why it is refused; empty: it is not.
    pub deny: Vec<String>,
    /// How many other people have to approve it, besides what the cluster demands anyway.
    pub approvals: u32,
    /// What is wrong with the policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Evaluates policies in child processes: so many at a time.
#[derive(Debug, Clone)]
pub struct PolicyEvaluator {
    program: &'static Path,
    turns: Arc<Semaphore>,
}

impl PolicyEvaluator {
    /// An evaluator that runs `policy evaluate` of `program`.
    #[must_use]
    pub fn new(program: &'static Path) -> Self {
        Self {
            program,
            turns: Arc::new(Semaphore::new(EVALUATIONS_MAX)),
        }
    }

    /// Whether a policy can be used at all.
    ///
    /// # Errors
    /// What is wrong with it.
    pub async fn check(&self, policy: &str) -> Result<(), String> {
        let question = PolicyQuery {
            policy: policy.to_owned(),
            events: vec![PolicyEvent::from(&Leaf::default())],
        };
        self.evaluate(&question).await.map(drop)
    }

    /// What the policy says to each event.
    ///
    /// # Errors
    /// Why it says nothing, or what is wrong with it.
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

    /// The list of actions is for the past; the state decides about the present.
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
            // Their leaves follow from what is in them.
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
