//! The product with one bug at a time, and the property of the simulation that finds it.
//!
//! `chaos-tests/bugs/bugs.patch` puts the bugs into a copy of the sources, where `MINTMARK_BUG`
//! chooses one. For every bug, [`BUGS`] lists the properties that may detect it and a seed that is
//! known to trigger it. The test fails if no seed reveals a bug, or if another property reports it.
//! Each of the [`GUARD_BUGS`] must fail a named test instead.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

#[path = "../../tests/bugs/list.rs"]
mod list;
#[allow(dead_code, reason = "nothing is only checked here")]
#[path = "../../tests/bugs/patch.rs"]
mod patch;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};

use chaos_tests::panics::EXIT_UNDECIDED;
use chaos_tests::real_processes::binary;

use self::list::{BUGS, Bug, GUARD_BUGS};
use self::patch::{Work, patch};

/// A bug that so many seeds do not show is not found.
const SEEDS_MAX: u64 = 500;
/// Simulations at a time; each is one busy thread.
const JOBS: usize = 2;

/// How a bug was found.
struct Found {
    property: String,
    seeds: u64,
}

/// Mirrors one source directory to another. Unchanged files are not touched, so that they are not
/// rebuilt.
fn copy_if_changed(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(to).unwrap() {
        let old = entry.unwrap().path();
        if !from.join(old.file_name().unwrap()).exists() {
            let removed = std::fs::remove_file(&old).or_else(|_| std::fs::remove_dir_all(&old));
            removed.unwrap();
        }
    }
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        let name = entry.file_name();
        // The configuration of cargo above the copy holds for the copy.
        if name == "target" || name.to_string_lossy().starts_with('.') {
            continue;
        }
        if source.is_dir() {
            copy_if_changed(&source, &target);
        } else if std::fs::read(&target).ok() != Some(std::fs::read(&source).unwrap()) {
            std::fs::copy(&source, &target).unwrap();
        }
    }
}

/// Returns the simulator and the test executables, built from a copy of the sources with the bugs in it.
fn executables() -> &'static (PathBuf, [PathBuf; 2]) {
    static BUILT: OnceLock<(PathBuf, [PathBuf; 2])> = OnceLock::new();
    BUILT.get_or_init(build)
}

fn build() -> (PathBuf, [PathBuf; 2]) {
    let folder = binary::build_directory().join("bugs");
    let (fresh, tree) = (folder.join("fresh"), folder.join("tree"));
    let _ = std::fs::remove_dir_all(&fresh);
    copy_if_changed(binary::workspace_root(), &fresh);
    patch(&fresh, Work::Apply).unwrap();
    copy_if_changed(&fresh, &tree);
    binary::build_simulator_and_tests(&tree, &folder.join("target"))
}

/// Runs one seed; the property that it broke, if it did.
fn run(fuzz: &Path, bug: &Bug, seed: u64) -> Option<String> {
    let name = bug.name;
    let output = Command::new(fuzz)
        .args(["--json", "--seed", &seed.to_string()])
        .args(bug.scenario.unwrap_or("--script=faults").split(' '))
        .env("MINTMARK_BUG", name)
        .stdin(Stdio::null())
        .output()
        .expect("the simulation starts");
    let text = String::from_utf8_lossy(&output.stdout);
    let report: Option<serde_json::Value> = text
        .lines()
        .last()
        .and_then(|line| serde_json::from_str(line).ok());
    if output.status.code() == Some(EXIT_UNDECIDED) {
        return None;
    }
    let Some(report) = report else {
        panic!("{name}, seed {seed}: {output:?}");
    };
    report["property"].as_str().map(str::to_owned)
}

/// Runs seeds until one finds the bug.
fn find(fuzz: &Path, bug: &Bug) -> Option<Found> {
    (0..SEEDS_MAX).find_map(|n| {
        let property = run(fuzz, bug, bug.seed + n)?;
        let seeds = n + 1;
        Some(Found { property, seeds })
    })
}

/// `.ci/full` relies on this, and runs its simulations with the same binary.
#[test]
fn no_bug_is_active_by_default() {
    let (fuzz, _) = executables();
    let output = Command::new(fuzz).args(["--seed", "2"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn every_scenario_passes_without_its_bug() {
    for bug in BUGS.iter().filter(|bug| bug.scenario.is_some()) {
        let property = run(&executables().0, &Bug { name: "", ..*bug }, bug.seed);
        assert_eq!(property, None, "{:?}", bug.scenario);
    }
}

#[test]
fn every_bug_is_found_by_a_property_that_forbids_it() {
    let (fuzz, _) = executables();
    let next = AtomicUsize::new(0);
    let missed = Mutex::new(Vec::new());
    let work = || {
        while let Some(bug) = BUGS.get(next.fetch_add(1, Ordering::Relaxed)) {
            let found = find(fuzz, bug);
            let Bug {
                name,
                meaning,
                seed,
                ..
            } = bug;
            let Some(Found { property, seeds }) = found else {
                println!("{name} | {meaning} | nothing | {SEEDS_MAX} from {seed}");
                missed.lock().unwrap().push(format!("{name} is not found"));
                continue;
            };
            println!("{name} | {meaning} | {property} | {seeds} from {seed}");
            if !bug.properties.contains(&&*property) {
                let missed = &mut missed.lock().unwrap();
                missed.push(format!("{name} is found by \"{property}\""));
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..JOBS {
            scope.spawn(work);
        }
    });
    let missed = missed.into_inner().unwrap();
    assert!(missed.is_empty(), "{missed:#?}");
}

/// Runs the tests that match the filter with this bug, and returns true if they all pass.
fn passes(filter: &str, bug: &str) -> bool {
    let outputs = executables().1.each_ref().map(|tests| {
        Command::new(tests)
            .arg(filter)
            .env("MINTMARK_BUG", bug)
            // A sample of the cases may miss the bug.
            .env("MINTMARK_EXHAUSTIVE", "1")
            .env("PROPTEST_MAX_SHRINK_ITERS", "0")
            .env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1")
            .output()
            .expect("the tests start")
    });
    let is_empty =
        |output: &Output| String::from_utf8_lossy(&output.stdout).contains("running 0 tests");
    assert!(!outputs.iter().all(is_empty), "no test matches {filter}");
    outputs.iter().all(|output| output.status.success())
}

#[test]
fn every_missing_guard_fails_its_test() {
    let tests: BTreeSet<&str> = GUARD_BUGS.iter().map(|bug| bug.test).collect();
    for test in tests {
        assert!(passes(test, ""), "{test} fails without a bug");
    }
    let missed = GUARD_BUGS.iter().filter(|bug| passes(bug.test, bug.name));
    let missed: Vec<_> = missed.map(|bug| (bug.name, bug.meaning)).collect();
    assert!(missed.is_empty(), "{missed:#?}");
}
