//! Every finding of `mintmark doctor`, and every error code whose next step names a command, has a test that does what is
//! advised, or a reason why none can.
//!
//! `slow/tests/advice/register.txt` has one line for each: the name of the test, or the reason in words.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "tests"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::processes::error_codes::{root, sources, test_part};

/// The text in quotes at the beginning.
fn quoted(text: &str) -> Option<&str> {
    text.trim_start().strip_prefix('"')?.split('"').next()
}

/// The start of the paths of the sources that define the findings of `mintmark doctor`.
const CHECKS: [&str; 2] = ["cli/doctor/src", "cli/daemons/src/checks"];

/// The identifiers of findings, as the sources name them: as the first argument, or before a severity.
fn findings(sources: &[(PathBuf, String)]) -> BTreeSet<String> {
    let mut found = BTreeSet::<&str>::new();
    for (path, text) in sources {
        let text = text.split("#[cfg(test)]").next().unwrap();
        if CHECKS
            .iter()
            .any(|checks| path.to_string_lossy().starts_with(checks))
        {
            for (at, call) in ["Finding::new(", "Finding::ok("]
                .iter()
                .flat_map(|call| text.match_indices(call))
            {
                found.extend(quoted(&text[at + call.len()..]));
            }
            for (at, _) in text.match_indices("Severity::") {
                let before = text[..at].trim_end().strip_suffix("\",");
                found.extend(before.and_then(|before| before.rsplit('"').next()));
            }
        }
        // Whom an agent asks about its workloads.
        if path.starts_with("node-agent/src/workload") && text.contains("Some(AttestorDependency {")
        {
            let pod_rules = include_str!("../../../lib/k8s/src/selectors.rs");
            let text = if path.ends_with("k8s.rs") {
                pod_rules
            } else {
                text
            };
            let (_, kind) = text.split_once("const SELECTOR_KIND: &str = ").unwrap();
            found.extend(quoted(kind));
        }
    }
    found.into_iter().map(str::to_owned).collect()
}

#[test]
fn every_advice_is_followed_by_a_test_or_says_why_not() {
    let sources = sources();
    let mut advised = findings(&sources);
    assert!(advised.len() > 30, "{advised:?}");
    let with_command = mintmark_proto::code::definitions().filter(|row| {
        row.advice
            .replace("`mintmark help ", "")
            .contains("`mintmark ")
    });
    advised.extend(with_command.map(|row| row.code.to_string()));

    let register = Path::new("chaos-tests/slow/tests/advice/register.txt");
    let register = std::fs::read_to_string(root().join(register)).unwrap();
    let lines = register.lines().map(|line| line.split_once(": ").unwrap());
    let register: BTreeMap<&str, &str> = lines.collect();
    let listed: BTreeSet<String> = register.keys().map(|id| (*id).to_owned()).collect();
    let missing: Vec<_> = advised.difference(&listed).collect();
    assert!(missing.is_empty(), "not in register.txt: {missing:?}");
    let gone: Vec<_> = listed.difference(&advised).collect();
    assert!(gone.is_empty(), "nothing is advised for {gone:?}");

    for (id, test) in register.iter().filter(|(_, test)| !test.contains(' ')) {
        let definition = format!("fn {test}(");
        let mut tests = sources.iter().map(|(path, text)| test_part(path, text));
        let is_there = tests.any(|text| text.contains(&definition));
        assert!(is_there, "{id}: there is no test {test}");
    }
}
