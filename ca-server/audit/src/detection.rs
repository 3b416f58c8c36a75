//! Finds in the audit log what somebody should look at.
//!
//! Always: leaves are looked at once, in their order, and by nothing but the rules: there is no clock here, so the same
//! leaves give the same findings on the command line and in a server. Memory is bounded, whatever the log holds.
//!
//! Not here: the form of the rules (`rule`), reading leaves, and what follows from a finding.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use serde::Serialize;

pub mod builtin;
pub mod event;
pub mod job;
mod pattern;
pub mod rule;

use self::event::AuditEvent;
use self::rule::{DetectionRule, Threshold};

/// After a finding, a rule is silent about the same party for this long.
pub const FINDING_COOLDOWN: Duration = Duration::from_hours(1);
/// Parties that one rule counts for at the same time.
const PARTIES_MAX: usize = 50_000;

/// What a rule has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Name of the rule.
    pub rule: String,
    pub title: String,
    pub level: &'static str,
    /// When the leaf was written that completed it, RFC 3339.
    pub time: String,
    pub leaf: u64,
    /// Whom or what it is about, as leaves name it.
    pub party: String,
    /// Whether the rule asks to keep this operator out for an hour.
    #[serde(skip)]
    pub locks_out_operator: bool,
}

/// Rules that look at a log.
#[derive(Debug, Clone)]
pub struct SuspiciousActivityDetector(Vec<RuleState>);

#[derive(Debug, Clone)]
struct RuleState {
    rule: DetectionRule,
    /// What was seen of each party, as long as it counts.
    seen: BTreeMap<String, SeenEvents>,
    /// When the last finding about a party was.
    found: BTreeMap<String, Timestamp>,
}

/// Times of the last events, with the values that have to differ, if any have to.
#[derive(Debug, Clone, Default)]
struct SeenEvents(VecDeque<(Timestamp, String)>);

impl SuspiciousActivityDetector {
    /// Nothing seen yet.
    #[must_use]
    pub fn new(rules: Vec<DetectionRule>) -> Self {
        let watching = rules.into_iter().map(|rule| RuleState {
            rule,
            seen: BTreeMap::new(),
            found: BTreeMap::new(),
        });
        Self(watching.collect())
    }

    /// How long before a leaf a rule may have to look.
    #[must_use]
    pub fn longest_lookback(&self) -> Duration {
        let spans = self.0.iter().filter_map(|one| one.rule.threshold.as_ref());
        spans.map(|one| one.window).max().unwrap_or_default()
    }

    /// Looks at the next leaf.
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
    /// The party that the rule has found something about.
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
        let is_silent = |last: &Timestamp| at < last.saturating_add(FINDING_COOLDOWN);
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

/// Forgets parties when there are too many: first those that count no more, then all if most still do.
fn make_room<T>(parties: &mut BTreeMap<String, T>, counts: impl Fn(&T) -> bool) {
    if parties.len() < PARTIES_MAX {
        return;
    }
    parties.retain(|_, party| counts(party));
    // Otherwise the next parties would each cost such a search.
    if parties.len() > PARTIES_MAX / 2 {
        parties.clear();
    }
}

impl SeenEvents {
    /// Whether some of them still count.
    fn count_at(&self, now: Timestamp, window: Duration) -> bool {
        let last = self.0.back().map(|(last, _)| *last);
        last.is_some_and(|last| now < last.saturating_add(window))
    }

    /// Takes note of an event; true if there are enough now.
    fn reaches(&mut self, threshold: &Threshold, at: Timestamp, event: &impl AuditEvent) -> bool {
        let value = match &threshold.distinct_field {
            Some(field) => event.field(field).unwrap_or_default().into_owned(),
            None => String::new(),
        };
        if threshold.distinct_field.is_some() {
            self.0.retain(|(_, known)| *known != value);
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
