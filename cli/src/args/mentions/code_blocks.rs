//! Checks that each command in a code block of the manual is complete, and that its section has a test.

#![allow(clippy::disallowed_methods, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::{CommandMention, mentions, texts};

/// The scripts that run sections, and the list of sections that other tests cover.
const SCRIPTS: &str = "chaos-tests/slow/tests/manual";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the indented and fenced code of a page by heading, except for sample output.
fn code_by_heading(page: &str) -> BTreeMap<&str, String> {
    let mut sections = BTreeMap::<&str, String>::new();
    let (mut heading, mut fence) = ("", None::<&str>);
    for line in page.lines() {
        if let Some(language) = line.trim_start().strip_prefix("```") {
            fence = fence.is_none().then_some(language);
        } else if fence.map_or(line.starts_with("    "), |language| language != "text") {
            sections.entry(heading).or_default().extend([line, "\n"]);
        } else if fence.is_none() && line.starts_with('#') {
            heading = line.trim_start_matches(['#', ' ']);
        }
    }
    sections
}

/// Returns the commands in all code blocks. Their place is `PAGE 'HEADING'`, as in the scripts.
fn commands() -> Vec<CommandMention> {
    let (docs, mut pages, mut commands) = (root().join("docs"), Vec::new(), Vec::new());
    texts(&docs, &mut pages);
    for page in pages {
        let name = page.strip_prefix(&docs).unwrap().with_extension("");
        let text = std::fs::read_to_string(&page).unwrap();
        for (heading, code) in code_by_heading(&text) {
            let place = format!("{} '{}'", name.display(), heading.replace('\'', ""));
            commands.extend(mentions(&place, &code));
        }
    }
    assert!(commands.len() > 250, "{} were found", commands.len());
    commands
}

#[test]
fn every_command_in_a_code_block_has_its_required_arguments() {
    let commands = commands().into_iter();
    let faults: Vec<String> = commands.filter_map(|one| one.fault(true)).collect();
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn every_section_with_a_command_has_a_test() {
    let mut untested: BTreeSet<String> = commands().into_iter().map(|one| one.place).collect();
    for file in std::fs::read_dir(root().join(SCRIPTS)).unwrap() {
        let script = std::fs::read_to_string(file.unwrap().path()).unwrap();
        for line in script.lines() {
            if let Some(("follow" | "section", place)) = line.split_once(' ') {
                untested.remove(place);
            }
        }
    }
    let list = std::fs::read_to_string(root().join(SCRIPTS).join("other-tests.txt")).unwrap();
    for (place, test) in list.lines().filter_map(|line| line.split_once(" | ")) {
        assert!(root().join(test).exists(), "{test} does not exist");
        assert!(untested.remove(place), "{place} needs no line in the list");
    }
    assert!(untested.is_empty(), "add to {SCRIPTS}: {untested:#?}");
}
