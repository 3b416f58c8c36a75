//! Whether the deliberate bugs fit the sources, and each has a property that finds it. `find_bugs` looks for them.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

#[allow(dead_code, reason = "only the names are compared here")]
mod list;
#[allow(dead_code, reason = "nothing is applied here")]
mod patch;

use std::collections::BTreeSet;

use chaos_tests::real_processes::binary::workspace_root;

use self::list::{BUGS, GUARD_BUGS};
use self::patch::{Work, patch, patch_file};

#[test]
fn the_patch_with_the_bugs_fits_the_sources() {
    if let Err(problem) = patch(workspace_root(), Work::Check) {
        panic!("{problem}\nCONTRIBUTING.md, \"Injected bugs\", explains how to update the patch");
    }
}

#[test]
fn every_bug_is_in_the_patch_and_has_a_property_that_finds_it() {
    let text = std::fs::read_to_string(patch_file()).unwrap();
    let asked = text.split("bug::is(\"").skip(1);
    let asked: BTreeSet<&str> = asked.filter_map(|rest| rest.split('"').next()).collect();
    let guards = GUARD_BUGS.iter().map(|bug| bug.name);
    let known: BTreeSet<&str> = BUGS.iter().map(|bug| bug.name).chain(guards).collect();
    assert_eq!(asked, known);
}
