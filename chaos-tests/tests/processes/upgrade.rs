//! Compatibility with the data of earlier releases. The slow tests upgrade clusters under load.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stderr,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::path::{Path, PathBuf};
use std::process::Command;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::release;
use serde_json::Value;

/// A directory of `mintmark dev --dir` as an earlier release left it.
fn unpacked(samples: &Path, name: &str, to: &Path) -> PathBuf {
    let archive = samples.join(format!("{name}.tar.gz"));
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

/// Checks that `now` has every field of `before`, except those that change with time or with a partner's availability.
fn has_fields_of(now: &Value, before: &Value) -> bool {
    let volatile = ["state", "duties", "problem", "failing_since"];
    let mut fields = before.as_object().unwrap().iter();
    fields.all(|(key, value)| now[key] == *value || volatile.contains(&key.as_str()))
}

/// Starts the sample clusters of a format, and compares them with the recorded output of `mintmark KIND list`.
fn check_samples_open(format: u32, kinds: &[&str]) {
    let samples = release::shared_path(&format!("fixtures/format-{format}"));
    if !samples.exists() {
        // Other tests generate data with each release and upgrade it.
        eprintln!("skipped: {} is missing", samples.display());
        return;
    }
    for (name, number) in [("one-server", 1), ("three-servers", 3)] {
        let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
        let dev = DevCluster::start_in(&unpacked(&samples, name, temporary.path()), &[]);
        let read = |file: String| std::fs::read(samples.join(file)).unwrap();

        for &kind in kinds {
            let file = if format == 1 { "entries" } else { kind };
            let recorded: Vec<Value> =
                serde_json::from_slice(&read(format!("{file}-{number}.json"))).unwrap();
            let listed = dev.json(&[kind, "list"]);
            for before in recorded {
                let mut now = listed.as_array().unwrap().iter();
                let is_kept = now.any(|now| has_fields_of(now, &before));
                assert!(is_kept, "{name} lost {before}: {listed}");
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

        assert_eq!(dev.json(&["cluster", "status"])["format"], format);
        let changed = dev.json(&["cluster", "settings", "--ttl-jwt-svid", "4m"]);
        assert_eq!(changed["jwt_svid_ttl"], 240, "{name}: {changed}");
        if format > 1 {
            let path = |file: String| samples.join(file).display().to_string();
            let backup = path(format!("cluster-{number}.backup"));
            let key = path(format!("backup-{number}.key"));
            let verified = dev.run(&["backup", "verify", &backup, "--identity", &key]);
            assert!(verified.status.success(), "{name}: {verified:?}");
        }
        assert!(dev.stop().success());
    }
}

#[test]
fn data_of_the_first_release_open_with_all_they_hold() {
    check_samples_open(1, &["entry"]);
}

#[test]
fn data_of_release_0_2_open_with_all_they_hold() {
    check_samples_open(4, &["entry", "grant"]);
}

#[test]
fn data_of_release_0_3_open_with_all_they_hold() {
    check_samples_open(
        5,
        &[
            "entry",
            "grant",
            "secret",
            "issuer",
            "federation",
            "incident",
        ],
    );
}

#[test]
fn data_of_release_0_4_open_with_all_they_hold() {
    check_samples_open(
        7,
        &[
            "entry",
            "grant",
            "secret",
            "issuer",
            "federation",
            "incident",
            "tpm",
            "kubernetes",
        ],
    );
}
