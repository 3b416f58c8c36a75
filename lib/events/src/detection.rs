//! Detects suspicious activity in the audit log, using the rules parsed by `rule`.
//!
//! Events are processed once and in order. The detector does not read the clock, so the same events produce the same
//! findings in the CLI and on a server. Memory use is bounded regardless of the log's contents.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use serde::Serialize;

pub mod builtin;
pub mod event;
mod lint;
pub(crate) mod pattern;
pub mod rule;

use self::event::AuditEvent;
use self::rule::{DetectionRule, Threshold};

/// How long a rule suppresses further findings about the same party.
const FINDING_COOLDOWN: Duration = Duration::from_hours(1);
/// Maximum number of parties that one rule tracks.
const PARTIES_MAX: usize = 50_000;

/// A match of a detection rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Name of the rule.
    pub rule: String,
    pub title: String,
    pub level: &'static str,
    /// Time of the event that triggered the finding, as RFC 3339.
    pub time: String,
    pub leaf: u64,
    /// The subject of the finding, as it appears in audit events.
    pub party: String,
    /// Whether the rule locks the operator out for an hour.
    #[serde(skip)]
    pub locks_out_operator: bool,
}

/// Evaluates a set of rules against a stream of audit events.
#[derive(Debug, Clone)]
pub struct SuspiciousActivityDetector(Vec<RuleState>);

#[derive(Debug, Clone)]
struct RuleState {
    rule: DetectionRule,
    /// Each party's matching events within the rule's window.
    seen: BTreeMap<String, SeenEvents>,
    /// The time of each party's last finding.
    found: BTreeMap<String, Timestamp>,
}

/// The times of recent events, each with the value of the rule's distinct field, if it has one.
#[derive(Debug, Clone, Default)]
struct SeenEvents(VecDeque<(Timestamp, String)>);

impl SuspiciousActivityDetector {
    #[must_use]
    pub fn new(rules: Vec<DetectionRule>) -> Self {
        let watching = rules.into_iter().map(|rule| RuleState {
            rule,
            seen: BTreeMap::new(),
            found: BTreeMap::new(),
        });
        Self(watching.collect())
    }

    /// Returns the longest time window of any rule.
    #[must_use]
    pub fn longest_lookback(&self) -> Duration {
        let spans = self.0.iter().filter_map(|one| one.rule.threshold.as_ref());
        spans.map(|one| one.window).max().unwrap_or_default()
    }

    /// Processes the next event and returns its findings.
    pub fn observe(&mut self, event: &impl AuditEvent) -> Vec<Finding> {
        let Some(at) = event.time() else {
            return Vec::new();
        };
        let found = self.0.iter_mut().filter_map(|one| {
            let party = one.observe(at, event)?;
            Some(Finding {
                rule: one.rule.name.clone(),
                title: one.rule.title.clone(),
                level: one.rule.level.name(),
                time: event.field("time").unwrap_or_default().into_owned(),
                leaf: event
                    .field("index")
                    .and_then(|index| index.parse().ok())
                    .unwrap_or(0),
                party,
                locks_out_operator: one.rule.locks_out_operator,
            })
        });
        found.collect()
    }
}

impl RuleState {
    /// Processes an event, and returns the party if it triggers a finding.
    fn observe(&mut self, at: Timestamp, event: &impl AuditEvent) -> Option<String> {
        if !self.rule.matches(event) {
            return None;
        }
        let named = self
            .rule
            .subject_fields
            .iter()
            .map(|field| event.field(field));
        let party = named.flatten().collect::<Vec<_>>().join(" ");
        let is_silent =
            |last: &Timestamp| (*last..last.saturating_add(FINDING_COOLDOWN)).contains(&at);
        if self.found.get(&party).is_some_and(is_silent) {
            return None;
        }
        if let Some(threshold) = &self.rule.threshold {
            make_room(&mut self.seen, |events| {
                events.count_at(at, threshold.window)
            });
            let seen = self.seen.entry(party.clone()).or_default();
            if !seen.reaches(threshold, at, event) {
                return None;
            }
            self.seen.remove(&party);
        }
        make_room(&mut self.found, is_silent);
        self.found.insert(party.clone(), at);
        Some(party)
    }
}

/// Enforces `PARTIES_MAX` by dropping expired parties, and then all parties if more than half remain.
fn make_room<T>(parties: &mut BTreeMap<String, T>, counts: impl Fn(&T) -> bool) {
    if parties.len() < PARTIES_MAX {
        return;
    }
    parties.retain(|_, party| counts(party));
    // Without this, the next few new parties would each trigger another scan.
    if parties.len() > PARTIES_MAX / 2 {
        parties.clear();
    }
}

impl SeenEvents {
    /// Returns true if any event is still within the window.
    fn count_at(&self, now: Timestamp, window: Duration) -> bool {
        let last = self.0.back().map(|(last, _)| *last);
        last.is_some_and(|last| now < last.saturating_add(window))
    }

    /// Records an event, and returns true if the threshold is reached.
    fn reaches(&mut self, threshold: &Threshold, at: Timestamp, event: &impl AuditEvent) -> bool {
        let value = match &threshold.distinct_field {
            Some(field) => event.field(field).unwrap_or_default().into_owned(),
            None => String::new(),
        };
        if threshold.distinct_field.is_some() {
            self.0.retain(|(_, known)| *known != value);
        }
        // After a reset of the cluster's time, future-dated events would never leave the window.
        while self.0.back().is_some_and(|(last, _)| *last > at) {
            self.0.pop_back();
        }
        self.0.push_back((at, value));
        while let Some((first, _)) = self.0.front()
            && first.saturating_add(threshold.window) < at
        {
            self.0.pop_front();
        }
        self.0.len() >= threshold.count
    }
}

#[cfg(test)]
mod tests;
