//! Every stable code in `docs/errors.md` is produced by a test, or is listed here with the reason
//! why it cannot be.
//!
//! A code counts as produced when a test's source names it: as text (`MM-1203`) or by its constant
//! (`code::NOT_FOUND`). Comments do not count, and neither do this file and those that make codes up.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "tests"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use mintmark_proto::code::{self, Code};

/// Codes that no test produces, and why.
const NOT_PRODUCED: [(&str, &str); 14] = [
    ("MM-3438", "key generation would have to fail"),
    (
        "MM-3753",
        "the machine would have to have no file system in memory",
    ),
    (
        "MM-3700",
        "every server would have to end while somebody waits for an approval",
    ),
    (
        "MM-2031",
        "the agent only logs it; its test looks at the counter",
    ),
    (
        "MM-1009",
        "nothing refuses a new cluster's first commands but a defect",
    ),
    (
        "MM-1326",
        "the disk would have to fail between two reads of a server that otherwise works",
    ),
    (
        "MM-3000",
        "the system would have to refuse threads or signal handlers",
    ),
    (
        "MM-3104",
        "every configuration that is planned can be written as TOML",
    ),
    ("MM-3110", "the system would have to refuse a process"),
    ("MM-3111", "the machine would have to have no port left"),
    (
        "MM-3120",
        "a start that hangs for its whole limit would hold up every run",
    ),
    (
        "MM-3130",
        "the parser of the command line is asked first, and says MM-3004",
    ),
    (
        "MM-3540",
        "a command that asks in vain for a minute would hold up every run",
    ),
    (
        "MM-3431",
        "the cryptographic library would have to refuse a key of the right length",
    ),
];

/// Sources whose tests make codes up: this one, a server's report, the text of failures as such, and a stand-in for servers.
const MADE_UP: [&str; 4] = [
    "cli/doctor/src/checks/backups.rs",
    "chaos-tests/tests/processes/error_codes.rs",
    "client/src/failure.rs",
    "node-agent/tests/agent/fake_server.rs",
];

pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Every Rust source of the members, with its path below the root.
pub fn sources() -> Vec<(PathBuf, String)> {
    let manifest = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let manifest: toml::Table = manifest.parse().unwrap();
    let members = manifest["workspace"]["members"].as_array().unwrap().iter();
    let mut folders: Vec<PathBuf> = members
        .map(|member| root().join(member.as_str().unwrap()))
        .flat_map(|member| [member.join("src"), member.join("tests")])
        .filter(|folder| folder.is_dir())
        .collect();
    let mut found = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = std::fs::read_to_string(&path).unwrap();
                let place = path.strip_prefix(root()).unwrap().to_owned();
                found.push((place, text));
            }
        }
    }
    found
}

/// Returns the test code of a source file: all of it under `tests`, and otherwise the part after
/// `#[cfg(test)]`.
pub fn test_part<'s>(path: &Path, text: &'s str) -> &'s str {
    let parts: Vec<_> = path.components().map(|part| part.as_os_str()).collect();
    let is_test = |part: &&std::ffi::OsStr| *part == "tests" || *part == "tests.rs";
    if MADE_UP.iter().any(|made_up| path == Path::new(made_up)) {
        return "";
    }
    if parts.iter().any(is_test) {
        return text;
    }
    text.find("#[cfg(test)]").map_or("", |at| &text[at..])
}

const TABLE: &str = "proto/src/code/table.rs";

/// Maps the name of each constant in the table to its code.
fn constants() -> BTreeMap<String, Code> {
    let table = std::fs::read_to_string(root().join(TABLE)).unwrap();
    let constant = |line: &str| {
        let (name, rest) = line.trim().split_once(" = ")?;
        Some((name.to_owned(), Code::find(&format!("MM-{rest}"))?))
    };
    table.lines().filter_map(constant).collect()
}

fn lines_without_comments(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .filter(|line| !line.trim_start().starts_with("//"))
}

/// Returns the codes that the sources name, as text or by their constants.
fn named_codes<'s>(sources: impl Iterator<Item = &'s str>) -> BTreeSet<Code> {
    let constants = constants();
    let mut found = BTreeSet::new();
    for line in sources.flat_map(lines_without_comments) {
        found.extend(Code::find_all(line));
        for rest in line.split("code::").skip(1) {
            let name = rest
                .split(|c: char| !c.is_alphanumeric() && c != '_')
                .next();
            found.extend(name.and_then(|name| constants.get(name)).copied());
        }
    }
    found
}

#[test]
fn every_code_is_produced_by_a_test_or_says_why_it_is_not() {
    let sources = sources();
    let produced = named_codes(sources.iter().map(|(path, text)| test_part(path, text)));
    let missing = code::definitions().filter(|row| !produced.contains(&row.code));
    assert_eq!(
        BTreeSet::from_iter(missing.map(|row| row.code.to_string())),
        BTreeSet::from(NOT_PRODUCED.map(|(code, _)| code.to_owned())),
        "NOT_PRODUCED must list exactly the codes that no test produces"
    );
}

#[test]
fn product_code_uses_every_code_and_only_by_its_constant() {
    const TEST_PATHS: [&str; 5] = ["tests", "tests.rs", "chaos-tests", "benches", "mentions.rs"];
    let mut sources = sources();
    sources.retain(|(path, _)| {
        let is_test = TEST_PATHS
            .iter()
            .any(|name| path.iter().any(|part| part == *name));
        !is_test && !path.ends_with(TABLE) && !path.ends_with("proto/src/code.rs")
    });
    for (path, text) in &mut sources {
        text.truncate(text.find("mod tests {").unwrap_or(text.len()));
        let literal = lines_without_comments(text).find(|line| line.contains("MM-"));
        assert_eq!(
            literal,
            None,
            "{}: use a constant of {TABLE}",
            path.display()
        );
    }
    let used = named_codes(sources.iter().map(|(_, text)| text.as_str()));
    for row in code::definitions() {
        assert!(used.contains(&row.code), "{} is never raised", row.code);
    }
}
