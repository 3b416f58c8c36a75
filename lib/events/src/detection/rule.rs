//! Parses detection rules in the Sigma format, so that the same files work in existing SIEM systems.
//!
//! Unsupported Sigma features are never ignored. They cause an error that names the feature, because a rule that
//! silently matches nothing would look like an absence of suspicious activity. If only part of a rule can never match,
//! the rule still runs, with a warning.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mintmark_identity::text::decode_text;
use mintmark_runtime::config::DurationText;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use thiserror::Error;

use super::event::{AuditEvent, scalar_text};
use super::lint::{field_problem, value_problem};
use super::pattern::matches_pattern;

/// An error for a file that contains no rules or an invalid rule.
#[derive(Debug, Error)]
#[error("{file}: {problem}")]
pub struct RuleError {
    pub file: String,
    pub problem: String,
}

/// A Sigma severity level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Informational,
    Low,
    Medium,
    High,
    Critical,
}

impl Level {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Informational => "informational",
            Self::Low => "low",
            Self::Medium => "medium",
            Self::High => "high",
            Self::Critical => "critical",
        }
    }
}

/// A compiled rule.
#[derive(Debug, Clone)]
pub struct DetectionRule {
    pub name: String,
    pub title: String,
    pub level: Level,
    /// An event matches if any of these patterns does.
    events: Vec<EventPattern>,
    /// The fields that identify the party.
    pub subject_fields: Vec<String>,
    /// The number of events required for a finding; `None` means one.
    pub threshold: Option<Threshold>,
    /// Whether a finding locks the operator out for an hour.
    pub locks_out_operator: bool,
    /// The parts of the rule that can never match.
    pub warnings: Vec<String>,
}

/// The number of events for one party that must occur within a time window.
#[derive(Debug, Clone)]
pub struct Threshold {
    pub count: usize,
    pub window: Duration,
    /// If set, only distinct values of this field are counted.
    pub distinct_field: Option<String>,
}

/// The `detection` of one document: its selections and their condition.
#[derive(Debug, Clone)]
struct EventPattern {
    selections: BTreeMap<String, Vec<Vec<FieldPattern>>>,
    /// The terms of the condition, as `(must match, selection name)`.
    all_of: Vec<(bool, String)>,
}

#[derive(Debug, Clone)]
struct FieldPattern {
    field: String,
    /// The field matches if any of these does.
    values: Vec<ValuePattern>,
}

#[derive(Debug, Clone)]
enum ValuePattern {
    Absent,
    Text(String),
    /// A numeric comparison, consisting of a predicate on the ordering and the value to compare against.
    Number(fn(Ordering) -> bool, i64),
}

impl DetectionRule {
    /// Returns true if the event matches the rule's patterns.
    #[must_use]
    pub fn matches(&self, event: &impl AuditEvent) -> bool {
        self.events.iter().any(|pattern| pattern.matches(event))
    }

    fn with_warnings(mut self, file: &str) -> Self {
        let distinct = self.threshold.iter().flat_map(|one| &one.distinct_field);
        let fields = self.subject_fields.iter().chain(distinct);
        let mut problems = BTreeSet::from_iter(fields.filter_map(|field| field_problem(field)));
        if self.events.is_empty() {
            problems.insert("its list of `rules` is empty".to_owned());
        }
        for pattern in &self.events {
            for (name, alternatives) in &pattern.selections {
                if pattern.all_of.iter().all(|(_, used)| used != name) {
                    problems.insert(format!("the condition does not use `{name}`"));
                }
                if alternatives.is_empty() {
                    problems.insert(format!("the selection `{name}` is empty"));
                }
                problems.extend(
                    alternatives
                        .iter()
                        .flatten()
                        .flat_map(FieldPattern::problems),
                );
            }
        }
        let located = problems
            .iter()
            .map(|problem| format!("{file}: {}: {problem}", self.name));
        self.warnings = located.collect();
        self
    }
}

impl EventPattern {
    fn matches(&self, event: &impl AuditEvent) -> bool {
        self.all_of.iter().all(|(is_wanted, name)| {
            let alternatives = self.selections.get(name).into_iter().flatten();
            let mut fitting =
                alternatives.filter(|fields| fields.iter().all(|one| one.matches(event)));
            fitting.next().is_some() == *is_wanted
        })
    }
}

impl FieldPattern {
    fn matches(&self, event: &impl AuditEvent) -> bool {
        let found = event.field(&self.field);
        self.values.iter().any(|value| match (value, &found) {
            (ValuePattern::Absent, found) => found.is_none(),
            (ValuePattern::Text(pattern), Some(found)) => matches_pattern(pattern, found),
            (ValuePattern::Number(holds, bound), Some(found)) => found
                .parse()
                .is_ok_and(|found: i64| holds(found.cmp(bound))),
            (_, None) => false,
        })
    }

    fn problems(&self) -> Vec<String> {
        let field = &self.field;
        if let Some(problem) = field_problem(field) {
            return vec![problem];
        }
        if self.values.is_empty() {
            return vec![format!("the list of values for `{field}` is empty")];
        }
        let problems = self.values.iter().filter_map(|value| match value {
            ValuePattern::Text(pattern) => value_problem(field, pattern),
            ValuePattern::Absent | ValuePattern::Number(..) => None,
        });
        problems.collect()
    }
}

/// One YAML document of a rule file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct RuleDocument {
    title: String,
    name: Option<String>,
    #[serde(default)]
    fields: Vec<String>,
    detection: Option<BTreeMap<String, Value>>,
    correlation: Option<Correlation>,
    #[serde(default = "medium")]
    level: Level,
    /// Mintmark's extension to Sigma.
    #[serde(rename = "mintmark_response")]
    response: Option<Response>,
    #[serde(rename = "id")]
    _id: Option<IgnoredAny>,
    #[serde(rename = "status")]
    _status: Option<IgnoredAny>,
    #[serde(rename = "description")]
    _description: Option<IgnoredAny>,
    #[serde(rename = "references")]
    _references: Option<IgnoredAny>,
    #[serde(rename = "author")]
    _author: Option<IgnoredAny>,
    #[serde(rename = "date")]
    _date: Option<IgnoredAny>,
    #[serde(rename = "modified")]
    _modified: Option<IgnoredAny>,
    #[serde(rename = "tags")]
    _tags: Option<IgnoredAny>,
    #[serde(rename = "license")]
    _license: Option<IgnoredAny>,
    #[serde(rename = "related")]
    _related: Option<IgnoredAny>,
    #[serde(rename = "logsource")]
    _logsource: Option<IgnoredAny>,
    #[serde(rename = "falsepositives")]
    _falsepositives: Option<IgnoredAny>,
}

const fn medium() -> Level {
    Level::Medium
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Response {
    WithholdAccess,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct Correlation {
    r#type: CorrelationType,
    rules: Vec<String>,
    #[serde(default)]
    group_by: Vec<String>,
    timespan: DurationText,
    condition: CorrelationCondition,
    /// Whether the correlated rules also produce findings of their own.
    #[serde(default)]
    generate: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum CorrelationType {
    EventCount,
    ValueCount,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CorrelationCondition {
    gte: usize,
    field: Option<String>,
}

/// Parses the rules of one file.
///
/// # Errors
/// If the file is invalid or has no rules.
pub fn parse_rules(file: &str, content: &[u8]) -> Result<Vec<DetectionRule>, RuleError> {
    let wrong = |problem: String| RuleError {
        file: file.to_owned(),
        problem,
    };
    let text = decode_text(content).map_err(|error| wrong(error.to_string()))?;
    let documents: Vec<RuleDocument> =
        serde_saphyr::from_multiple(&text).map_err(|error| wrong(error.to_string()))?;
    let joined: BTreeSet<&String> = documents
        .iter()
        .filter_map(|one| one.correlation.as_ref())
        .filter(|one| !one.generate)
        .flat_map(|one| &one.rules)
        .collect();
    let mut events = BTreeMap::new();
    for document in &documents {
        if let Some(detection) = &document.detection {
            let pattern = event_pattern(detection);
            let pattern = pattern.map_err(|why| wrong(format!("{}: {why}", document.title)))?;
            events.insert(document.word(), pattern);
        }
    }
    let own = documents.iter().filter(|one| !joined.contains(&one.word()));
    let rules = own.map(|document| {
        let rule = document.rule(&events).map(|rule| rule.with_warnings(file));
        rule.map_err(|why| wrong(format!("{}: {why}", document.title)))
    });
    let rules: Vec<DetectionRule> = rules.collect::<Result<_, _>>()?;
    match rules.is_empty() {
        true => Err(wrong("it contains no rules".to_owned())),
        false => Ok(rules),
    }
}

impl RuleDocument {
    /// Returns the name that other documents use to reference this document.
    fn word(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.title.clone())
    }

    fn rule(&self, events: &BTreeMap<String, EventPattern>) -> Result<DetectionRule, String> {
        let named = |name: &String| {
            let found = events.get(name).cloned();
            found.ok_or_else(|| format!("there is no rule {name} in this file"))
        };
        let (events, subject_fields, threshold) = match (&self.detection, &self.correlation) {
            (Some(_), None) => (vec![named(&self.word())?], self.fields.clone(), None),
            (None, Some(correlation)) => {
                let events = correlation.rules.iter().map(named);
                let threshold = correlation.threshold()?;
                let subject_fields = correlation.group_by.clone();
                (
                    events.collect::<Result<_, _>>()?,
                    subject_fields,
                    Some(threshold),
                )
            }
            _ => return Err("a rule must have either a detection or a correlation".to_owned()),
        };
        if subject_fields.is_empty() {
            return Err("`fields` or `group-by` must identify the subject".to_owned());
        }
        Ok(DetectionRule {
            name: self.word(),
            title: self.title.clone(),
            level: self.level,
            events,
            subject_fields,
            threshold,
            locks_out_operator: self.response == Some(Response::WithholdAccess),
            warnings: Vec::new(),
        })
    }
}

impl Correlation {
    fn threshold(&self) -> Result<Threshold, String> {
        let distinct_field = self.condition.field.clone();
        if (self.r#type == CorrelationType::ValueCount) != distinct_field.is_some() {
            return Err("value_count requires a field, and event_count takes none".to_owned());
        }
        // The counted events are kept in memory, so both values are bounded.
        if !(1..=10_000).contains(&self.condition.gte) || self.timespan.0 > Duration::from_hours(24)
        {
            return Err(
                "a correlation can count at most 10000 events within at most 24 hours".to_owned(),
            );
        }
        Ok(Threshold {
            count: self.condition.gte,
            window: self.timespan.0,
            distinct_field,
        })
    }
}

fn event_pattern(detection: &BTreeMap<String, Value>) -> Result<EventPattern, String> {
    let condition = detection.get("condition").and_then(Value::as_str);
    let condition = condition.ok_or("the detection has no condition")?;
    let named = detection.iter().filter(|(name, _)| *name != "condition");
    let mut selections = BTreeMap::new();
    for (name, selection) in named {
        let alternatives = match selection {
            Value::Array(alternatives) => alternatives.iter().map(field_patterns).collect(),
            one => field_patterns(one).map(|one| vec![one]),
        };
        selections.insert(name.clone(), alternatives?);
    }
    let mut all_of = Vec::new();
    for term in condition.split(" and ") {
        let term = term.trim();
        let (is_wanted, name) = match term.strip_prefix("not ") {
            Some(name) => (false, name.trim()),
            None => (true, term),
        };
        if !selections.contains_key(name) {
            return Err(format!(
                "condition {condition:?} must join selections with `and` and `and not`; {name:?} is not a \
                 selection"
            ));
        }
        all_of.push((is_wanted, name.to_owned()));
    }
    Ok(EventPattern { selections, all_of })
}

/// Parses the fields of one selection, all of which must match.
fn field_patterns(selection: &Value) -> Result<Vec<FieldPattern>, String> {
    let fields = selection.as_object().filter(|fields| !fields.is_empty());
    let fields = fields.ok_or("a selection must name fields; keyword lists are not supported")?;
    let patterns = fields.iter().map(|(key, value)| {
        let (field, modifier) = key.split_once('|').unwrap_or((key, ""));
        let values = match value {
            Value::Array(values) => values.as_slice(),
            one => std::slice::from_ref(one),
        };
        let values = values
            .iter()
            .map(|value| value_pattern(field, modifier, value));
        Ok(FieldPattern {
            field: field.to_owned(),
            values: values.collect::<Result<_, String>>()?,
        })
    });
    patterns.collect()
}

fn value_pattern(field: &str, modifier: &str, value: &Value) -> Result<ValuePattern, String> {
    let text = |before: &str, after: &str| match (value, scalar_text(value)) {
        (Value::Null, _) => Ok(ValuePattern::Absent),
        (_, Some(text)) if !text.contains('\\') => {
            Ok(ValuePattern::Text(format!("{before}{text}{after}")))
        }
        _ => Err(format!("{field} has an unsupported value")),
    };
    let number = |holds: fn(Ordering) -> bool| match value.as_i64() {
        Some(bound) => Ok(ValuePattern::Number(holds, bound)),
        None => Err(format!(
            "{field}|{modifier} requires an integer, not {value}"
        )),
    };
    match modifier {
        "" => text("", ""),
        "contains" => text("*", "*"),
        "startswith" => text("", "*"),
        "endswith" => text("*", ""),
        "gt" => number(Ordering::is_gt),
        "gte" => number(Ordering::is_ge),
        "lt" => number(Ordering::is_lt),
        "lte" => number(Ordering::is_le),
        other => Err(format!(
            "modifier {other} of {field} is not supported; use contains, startswith, endswith, gt, gte, lt or lte"
        )),
    }
}
