//! Compatibility with the data and the servers of earlier releases. The slow tests upgrade clusters under load.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod every_command;

use std::path::{Path, PathBuf};
use std::process::Command;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::release;
use serde_json::Value;

/// A directory of `mintmark dev --dir` as the first release left it.
fn unpacked(name: &str, to: &Path) -> PathBuf {
    let archive = release::shared_path("fixtures/format-1").join(format!("{name}.tar.gz"));
    let unpacked = Command::new("tar")
        .arg("-xzf")
        .arg(&archive)
        .arg("-C")
        .arg(to)
        .status()
        .unwrap();
    assert!(unpacked.success());
    let directory = to.join(name);
    for file in std::fs::read_dir(directory.join("config")).unwrap() {
        let file = file.unwrap().path();
        let text = std::fs::read_to_string(&file).unwrap();
        let text = text.replace("@DIR@", directory.to_str().unwrap());
        std::fs::write(&file, text).unwrap();
    }
    directory
}

fn lines(text: &[u8]) -> Vec<Value> {
    let text = std::str::from_utf8(text).unwrap();
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

#[test]
fn data_of_the_first_release_open_with_all_they_hold() {
    let samples = release::shared_path("fixtures/format-1");
    if !samples.exists() {
        // A slow test generates data with that release and upgrades it.
        eprintln!("skipped: {} is missing", samples.display());
        return;
    }
    for (name, number) in [("one-server", 1), ("three-servers", 3)] {
        let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
        let dev = DevCluster::start_in(&unpacked(name, temporary.path()), &[]);
        let read = |file: String| std::fs::read(samples.join(file)).unwrap();

        let entries: Value =
            serde_json::from_slice(&read(format!("entries-{number}.json"))).unwrap();
        let now = dev.json(&["entry", "list"]);
        let now = now.as_array().unwrap();
        for entry in entries.as_array().unwrap() {
            let found = now.iter().find(|one| one["id"] == entry["id"]);
            let found = found.unwrap_or_else(|| panic!("{name} lost {entry}"));
            for (key, value) in entry.as_object().unwrap() {
                assert_eq!(found[key], *value, "{name}: {key} of {entry}");
            }
        }
        let leaves = lines(&read(format!("audit-{number}.jsonl")));
        let tail = dev.run(&["audit", "tail", "--from", "0", "-o", "json"]);
        let tail = lines(&tail.stdout);
        assert!(tail.len() > leaves.len(), "a start is a cold start");
        for (before, now) in leaves.iter().zip(&tail) {
            for (key, value) in before.as_object().unwrap() {
                assert_eq!(now[key], *value, "{name}: {key} of {before}");
            }
        }
        assert_eq!(dev.json(&["audit", "verify"])["valid"], true);

        assert_eq!(dev.json(&["cluster", "status"])["format"], 1);
        let changed = dev.json(&["cluster", "settings", "--ttl-jwt-svid", "4m"]);
        assert_eq!(changed["jwt_svid_ttl"], 240, "{name}: {changed}");
        assert!(dev.stop().success());
    }
}
