//! Tests every built-in rule against its attack scenario and against normal activity, and the
//! validation of rules.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use std::path::Path;

use serde_json::{Value, json};

use super::builtin::{RULE_FILES, builtin_rules};
use super::rule::parse_rules;
use super::*;

fn folder() -> &'static Path {
    Path::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../deploy/detections"
    ))
}

#[expect(
    clippy::disallowed_methods,
    reason = "a test reads files of the repository"
)]
fn read_sample_events(name: &str) -> Vec<Value> {
    let text = std::fs::read_to_string(folder().join(name)).unwrap();
    let lines = text.lines().map(|line| serde_json::from_str(line).unwrap());
    lines.collect()
}

fn found(rules: Vec<DetectionRule>, events: &[Value]) -> Vec<Finding> {
    let mut detector = SuspiciousActivityDetector::new(rules);
    let found = events.iter().flat_map(|event| detector.observe(event));
    found.collect()
}

#[test]
fn each_rule_matches_its_sample_and_no_normal_activity() {
    let normal = read_sample_events("normal-day.jsonl");
    assert!(normal.len() > 50);
    for (file, content) in RULE_FILES {
        let rules = parse_rules(file, content.as_bytes()).unwrap();
        let events = read_sample_events(&file.replace(".yaml", ".story.jsonl"));
        let found_in_story = found(rules.clone(), &events);
        for rule in &rules {
            let is_found = found_in_story.iter().any(|one| one.rule == rule.name);
            assert!(is_found, "{file}: {}", rule.name);
            assert_eq!(rule.warnings, [""; 0]);
        }
        // One event less is too few for those that count.
        if rules.iter().all(|rule| rule.threshold.is_some()) {
            let (_, shorter) = events.split_last().unwrap();
            assert_eq!(found(rules.clone(), shorter), [], "{file}");
        }
        assert_eq!(found(rules, &normal), [], "{file}");
    }
}

#[test]
fn every_rule_file_of_the_folder_is_built_in() {
    let files = std::fs::read_dir(folder()).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.filter(|name| name.ends_with(".yaml")).collect();
    names.sort();
    let built_in: Vec<_> = RULE_FILES.iter().map(|(name, _)| *name).collect();
    assert_eq!(names, built_in);
    for (name, content) in RULE_FILES {
        // Sigma tools look for `.yml`.
        let link = folder().join(name).with_extension("yml");
        assert!(
            link.is_file() && link.read_link().unwrap() == Path::new(name),
            "{name}"
        );
        // Some Sigma backends turn `?` into `*`.
        assert!(!content.contains('?'), "{name}");
    }
    let rules = builtin_rules().unwrap();
    assert!(
        rules.iter().all(|rule| !rule.locks_out_operator),
        "only sites ask for that"
    );
}

fn denied(second: u32, actor: &str) -> Value {
    json!({"index": second, "time": format!("2027-01-01T00:{:02}:{:02}Z", second / 60, second % 60),
           "actor": actor, "action": "x509.issue", "decision": "denied", "issuance": {"agent": actor}})
}

const COUNTING: &str = "\
title: Denied
name: denied
detection: {selection: {decision: denied}, condition: selection}
fields: [actor]
---
title: Denied often
name: often
correlation:
  type: event_count
  rules: [denied]
  group-by: [actor]
  timespan: 1m
  condition: {gte: 3}
mintmark_response: withhold-access
";

#[test]
fn events_count_for_each_party_and_only_within_the_time() {
    let rules = || parse_rules("a.yaml", COUNTING.as_bytes()).unwrap();
    let at = |seconds: &[u32]| seconds.iter().map(|s| denied(*s, "a")).collect::<Vec<_>>();
    let [only] = found(rules(), &at(&[0, 30, 60])).try_into().unwrap();
    assert_eq!(
        (only.rule.as_str(), only.party.as_str(), only.leaf),
        ("often", "a", 60)
    );
    assert!(only.locks_out_operator);
    assert_eq!(found(rules(), &at(&[0, 30, 61])), []);
    let of_two = [
        denied(0, "a"),
        denied(1, "b"),
        denied(2, "a"),
        denied(3, "b"),
    ];
    assert_eq!(found(rules(), &of_two), []);
    // A finding is not repeated within an hour.
    let many: Vec<u32> = (0..3_599).step_by(5).collect();
    assert_eq!(found(rules(), &at(&many)).len(), 1);
}

#[test]
fn different_values_count_once_each() {
    let text = COUNTING.replace("event_count", "value_count");
    let text = text.replace("{gte: 3}", "{gte: 3, field: issuance.agent}");
    let text = text.replace("group-by: [actor]", "group-by: [action]");
    let rules = || parse_rules("a.yaml", text.as_bytes()).unwrap();
    let by = |actors: &[&str]| {
        let numbered = (0..).zip(actors);
        numbered
            .map(|(second, actor)| denied(second, actor))
            .collect::<Vec<_>>()
    };
    assert_eq!(found(rules(), &by(&["a", "b", "a", "b", "a"])), []);
    assert_eq!(found(rules(), &by(&["a", "b", "a", "c"])).len(), 1);
}

#[test]
fn what_is_not_understood_is_refused_by_name() {
    for (from, to, expected) in [
        (
            "selection: {decision:",
            "selection: {decision|re:",
            "modifier re",
        ),
        ("condition: selection", "condition: 1 of them", "1 of them"),
        ("rules: [denied]", "rules: [other]", "no rule other"),
        ("fields: [actor]", "feilds: [actor]", "feilds"),
        ("timespan: 1m", "timespan: 25h", "24 hours"),
        ("event_count", "temporal", "temporal"),
        ("{decision: denied}", "{repeats|gte: many}", "integer"),
        ("{decision: denied}", "[denied]", "keyword lists"),
        ("withhold-access", "ban-agent", "ban-agent"),
        ("{decision: denied}", "{decision: 'a\\b'}", "decision"),
    ] {
        let text = COUNTING.replacen(from, to, 1);
        assert_ne!(text, COUNTING, "{from}");
        let error = parse_rules("a.yaml", text.as_bytes())
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("a.yaml") && error.contains(expected),
            "{error}"
        );
    }
    assert!(parse_rules("a.yaml", b"").is_err());
}

#[test]
fn rules_are_read_as_people_save_them() {
    let windows = format!("\u{feff}{}", COUNTING.replace('\n', "\r\n"));
    assert_eq!(parse_rules("a.yaml", windows.as_bytes()).unwrap().len(), 1);
}

#[test]
fn a_part_that_can_never_match_is_flagged_and_the_rule_still_loads() {
    let selection = "{decision: denied}";
    for (from, to, expected) in [
        (selection, "{decison: denied}", "`decision`?"),
        (selection, "{decision: refused}", "accepted, denied"),
        (
            selection,
            "{action: [agent.ban, agent.bann]}",
            "`agent.ban`?",
        ),
        (selection, "{action|startswith: entries.}", "`entries.*`"),
        (selection, "{grant.role: administrator}", "admin, security"),
        (selection, "{spiffe_id: x}", "`entry.spiffe_id`?"),
        (selection, "{entry.selectors: 'unix:uid:0'}", "is a list"),
        (selection, "{reason: ''}", "`null`"),
        (selection, "{action: []}", "is empty"),
        (selection, "[]", "is empty"),
        (
            selection,
            "{decision: denied}, filter: {actor: local}",
            "`filter`",
        ),
        ("group-by: [actor]", "group-by: [acter]", "`actor`?"),
        ("rules: [denied]", "rules: []", "is empty"),
    ] {
        let text = COUNTING.replacen(from, to, 1);
        let rules = parse_rules("a.yaml", text.as_bytes()).unwrap();
        let [warning] = rules.last().unwrap().warnings.clone().try_into().unwrap();
        assert!(
            warning.starts_with("a.yaml: often: ") && warning.contains(expected),
            "{warning}"
        );
    }
}

#[test]
fn repeats_are_compared_as_numbers_in_the_log_and_in_old_exports() {
    use mintmark_proto::mintmark::audit::v1::Leaf;

    use crate::document::{LeafDocument, summary_reason};

    for (repeats, findings) in [(2, 0), (99, 0), (100, 1), (1_000, 1)] {
        let leaf = Leaf {
            decision: "denied".into(),
            reason: summary_reason("policy", repeats),
            ..Leaf::default()
        };
        let mut line = serde_json::to_value(LeafDocument::from(leaf.clone())).unwrap();
        let exported = line.as_object_mut().unwrap().remove("repeats");
        assert_eq!(exported, Some(json!(repeats)));
        assert_eq!(found(builtin_rules().unwrap(), &[line]).len(), findings);
        let mut detector = SuspiciousActivityDetector::new(builtin_rules().unwrap());
        assert_eq!(
            detector.observe(&event::LeafEvent::from(leaf)).len(),
            findings
        );
    }
}

#[test]
fn future_dated_events_neither_silence_a_rule_nor_count_towards_it() {
    for (file, content) in RULE_FILES {
        let rules = parse_rules(file, content.as_bytes()).unwrap();
        let events = read_sample_events(&file.replace(".yaml", ".story.jsonl"));
        let expected = found(rules.clone(), &events);
        for count in [events.len() - 1, events.len()] {
            let mut future = events[..count].to_vec();
            for event in &mut future {
                event["time"] = json!("2099-01-01T00:00:00Z");
            }
            let all = found(rules.clone(), &[future, events.clone()].concat());
            assert!(all.ends_with(&expected), "{file}");
        }
    }
}
