//! The lists of the SPIFFE specifications' rules (`conformance.txt`) and of those for tokens (`token-rules.txt`) agree with the
//! tests of the workspace.
//!
//! Every rule of the specifications is in the list, every test that the list names exists, and every test whose
//! name begins with a rule's id is listed below that rule.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "tests"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const LIST: &str = include_str!("../conformance.txt");
const TOKEN_RULES: &str = include_str!("../token-rules.txt");
/// Each specification: the prefix of its rules, and how many there are with a keyword and without.
const SPECIFICATIONS: [(&str, u32, u32); 10] = [
    ("ID", 20, 6),
    ("X509", 30, 6),
    ("JWT", 20, 7),
    ("WIT", 46, 5),
    ("WLE", 25, 3),
    ("WLA", 55, 11),
    ("TDB", 21, 5),
    ("FED", 55, 6),
    ("BRE", 17, 4),
    ("BRA", 81, 5),
];
/// Decisions are numbered from A-1 to this.
const DECISIONS: u32 = 30;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn expected_ids() -> Vec<String> {
    let mut ids = Vec::new();
    for (name, numbered, extra) in SPECIFICATIONS {
        ids.extend((1..=numbered).map(|n| format!("{name}-{n:02}")));
        ids.extend((1..=extra).map(|n| format!("{name}-N{n}")));
    }
    ids
}

/// One rule of the list, with its tests or the reason why it does not apply.
#[derive(Default)]
struct Rule {
    id: String,
    tests: BTreeSet<String>,
    reason: Option<String>,
}

/// The rules in the order of a list.
fn rules_of(list: &str) -> Vec<Rule> {
    let mut rules: Vec<Rule> = Vec::new();
    for line in list.lines() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some(below) = line.strip_prefix("    ") else {
            let (id, text) = line.split_once("  ").expect("an id and what it says");
            assert!(!text.is_empty(), "{id}: say what the rule is");
            rules.push(Rule {
                id: id.to_owned(),
                ..Rule::default()
            });
            continue;
        };
        let rule = rules.last_mut().expect("a rule stands above");
        let is_new = match below.strip_prefix("- ") {
            Some(reason) => rule.reason.replace(reason.to_owned()).is_none(),
            None => rule.tests.insert(below.to_owned()),
        };
        assert!(is_new, "{}: `{below}` stands there twice", rule.id);
    }
    rules
}

fn rules() -> Vec<Rule> {
    rules_of(LIST)
}

/// The rules that a test claims by how its name begins: `wle_n2_wla_42_the_wit…` claims WLE-N2 and
/// WLA-42.
fn claims(test: &str) -> BTreeSet<String> {
    let mut family = None;
    let mut rules = BTreeSet::new();
    for word in test.split('_') {
        let upper = word.to_uppercase();
        let digits = word.strip_prefix('n').unwrap_or(word);
        let number = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
        match family {
            _ if SPECIFICATIONS.iter().any(|(name, _, _)| *name == upper) => family = Some(upper),
            Some(ref family) if number => {
                rules.insert(format!("{family}-{upper}"));
            }
            _ => break,
        }
    }
    rules
}

/// Names of the tests in a source: functions that follow a `test` attribute.
fn tests_in(source: &str, found: &mut BTreeSet<String>) {
    let mut marked = false;
    for line in source.lines().map(str::trim) {
        let name = line
            .strip_prefix("async fn ")
            .or_else(|| line.strip_prefix("fn "))
            .and_then(|rest| rest.split(['(', '<']).next());
        if let Some(name) = name {
            if marked {
                found.insert(name.to_owned());
            }
            marked = false;
        } else if line == "#[test]" || line.starts_with("#[tokio::test") {
            marked = true;
        } else if !line.starts_with("#[") && !line.starts_with("//") {
            marked = false;
        }
    }
}

fn all_tests() -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    // These crates have others below them.
    let above =
        [".", "ca-server", "chaos-tests", "cli", "client", "lib"].map(|folder| root().join(folder));
    let mut folders: Vec<PathBuf> = above
        .iter()
        .flat_map(|folder| fs::read_dir(folder).unwrap())
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.join("Cargo.toml").is_file())
        .flat_map(|member| [member.join("src"), member.join("tests")])
        .filter(|folder| folder.is_dir())
        .collect();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                tests_in(&fs::read_to_string(path).unwrap(), &mut found);
            }
        }
    }
    found
}

#[test]
fn the_list_has_every_rule_once_and_in_order() {
    let found: Vec<String> = rules().into_iter().map(|rule| rule.id).collect();
    assert_eq!(found, expected_ids());
}

#[test]
fn every_rule_names_tests_that_exist_and_carry_its_id_or_says_why_it_does_not_apply() {
    let tests = all_tests();
    assert!(tests.len() > 500, "the sources were found");
    for Rule {
        id,
        tests: named,
        reason,
    } in rules()
    {
        match reason {
            Some(reason) => {
                assert!(named.is_empty(), "{id} has tests, so it applies");
                assert!(reason.len() > 10, "{id}: say why it does not apply");
            }
            None => assert!(!named.is_empty(), "{id} has no test"),
        }
        for test in &named {
            assert!(tests.contains(test), "{id}: there is no test `{test}`");
            assert!(claims(test).contains(&id), "`{test}` does not carry {id}");
        }
    }
}

#[test]
fn every_rule_about_tokens_has_tests_or_a_reason() {
    let (tests, rules) = (all_tests(), rules_of(TOKEN_RULES));
    assert!(rules.len() > 15);
    let ids: BTreeSet<&String> = rules.iter().map(|rule| &rule.id).collect();
    assert_eq!(ids.len(), rules.len(), "an id stands there twice");
    for rule in &rules {
        let id = &rule.id;
        assert!(rule.tests.is_empty() == rule.reason.is_some(), "{id}");
        for test in &rule.tests {
            assert!(tests.contains(test), "{id}: there is no test `{test}`");
        }
    }
}

#[test]
fn every_test_that_claims_a_rule_is_listed_below_it() {
    let list: BTreeMap<String, BTreeSet<String>> = rules()
        .into_iter()
        .map(|rule| (rule.id, rule.tests))
        .collect();
    for test in all_tests() {
        for id in claims(&test) {
            let named = list
                .get(&id)
                .unwrap_or_else(|| panic!("`{test}`: there is no rule {id}"));
            assert!(
                named.contains(&test),
                "lib/identity/tests/conformance.txt: {id} lacks `{test}`"
            );
        }
    }
}

#[test]
fn the_decisions_leave_no_question_open() {
    let path = root().join("docs/design/spec-ambiguities.md");
    let text = fs::read_to_string(path).unwrap();
    for number in 1..=DECISIONS {
        let rows = text
            .lines()
            .filter(|line| line.starts_with(&format!("| A-{number} |")));
        assert_eq!(rows.count(), 1, "A-{number}");
    }
}

#[test]
fn names_claim_what_they_begin_with_and_nothing_else() {
    let claimed = |test: &str| claims(test).into_iter().collect::<Vec<_>>();
    assert_eq!(
        claimed("wla_27_28_n1_tokens_for_2"),
        ["WLA-27", "WLA-28", "WLA-N1"]
    );
    assert_eq!(
        claimed("wle_n2_wla_42_the_wit_44_profile"),
        ["WLA-42", "WLE-N2"]
    );
    assert_eq!(claimed("id_13_an_id_of_2048_bytes"), ["ID-13"]);
    assert!(claimed("a_wla_27_test").is_empty() && claimed("tls_13_only").is_empty());
    let mut found = BTreeSet::new();
    let source = "#[test]\n#[cfg(unix)]\nfn one() {\n}\nfn two() {}\n#[tokio::test(x)]\nasync fn three() {}\n#[test]\nconst X: u8 = 1;\nfn four() {}";
    tests_in(source, &mut found);
    assert_eq!(found, ["one", "three"].map(str::to_owned).into());
}
