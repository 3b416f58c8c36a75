//! Compatibility with the data of earlier releases. The slow tests upgrade clusters under load.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use chaos_tests::real_processes::cluster::current_uid;
use chaos_tests::real_processes::dev::{DevCluster, START_LIMIT};
use chaos_tests::real_processes::wait;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/samples");

/// The kinds of object with a recorded `mintmark KIND list`, and the first format whose sample has one.
const KINDS: [(&str, u32); 8] = [
    ("entry", 1),
    ("grant", 4),
    ("secret", 5),
    ("issuer", 5),
    ("federation", 5),
    ("incident", 5),
    ("tpm", 7),
    ("kubernetes", 7),
];

/// A directory of `mintmark dev --dir` as an earlier release left it.
fn unpack(samples: &Path, name: &str, to: &Path) -> PathBuf {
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

/// Starts an unpacked sample. Its entries select root, so this user needs another one to get an SVID.
fn start(directory: &Path) -> DevCluster {
    let dev = DevCluster::spawn_in(directory, &[]);
    let create = format!(
        "entry create --parent-id spiffe://gold.test/node/dev --spiffe-id spiffe://gold.test/tester --selector unix:uid:{}",
        current_uid()
    );
    let socket = directory.join("admin/server-1.sock");
    let socket = ["--server-socket", socket.to_str().unwrap()];
    let create = Vec::from_iter(create.split(' ').chain(socket));
    // The first election can leave the outcome unknown, and the entry then already exists.
    wait::wait_until("the entry exists", START_LIMIT, || {
        let output = dev.run(&create);
        let error = String::from_utf8_lossy(&output.stderr);
        (output.status.success() || error.contains("MM-1204")).then_some(())
    });
    dev.wait_until_serving()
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
fn check_samples_open(format: u32) {
    let samples = Path::new(SAMPLES).join(format!("format-{format}"));
    for (name, number) in [("one-server", 1), ("three-servers", 3)] {
        let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
        let dev = start(&unpack(&samples, name, temporary.path()));
        let read = |file: String| std::fs::read(samples.join(file)).unwrap();

        for (kind, _) in KINDS.into_iter().filter(|(_, since)| *since <= format) {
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
        for (command, since) in [
            (["cluster", "settings"], 4),
            (["governance", "approvals"], 5),
        ] {
            if since <= format {
                let before = read(format!("{}-{number}.json", command[1]));
                let (before, now) = (serde_json::from_slice(&before).unwrap(), dev.json(&command));
                assert!(has_fields_of(&now, &before), "{name} lost {before}: {now}");
            }
        }
        if format >= 5 {
            let policy = dev.run(&["policy", "show"]).stdout;
            assert_eq!(policy, read(format!("policy-{number}.txt")), "{name}");
        }
        let leaves = lines(&read(format!("audit-{number}.jsonl")));
        let tail = dev.run(&["audit", "tail", "--from", "0", "-o", "json"]);
        let tail = lines(&tail.stdout);
        assert!(tail.len() > leaves.len(), "{name} lost audit events");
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

/// A cluster tolerates some damage, such as in free pages or in the agent's cache, so starting it is not enough.
#[test]
fn no_sample_is_changed_missing_or_unlisted() {
    let children = |path: &Path| {
        std::fs::read_dir(path)
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    let found: BTreeSet<String> = children(Path::new(SAMPLES))
        .filter(|path| path.is_dir())
        .flat_map(|format| children(&format))
        .map(|file| {
            let hash = hex::encode(Sha256::digest(std::fs::read(&file).unwrap()));
            format!("{hash}  {}", file.strip_prefix(SAMPLES).unwrap().display())
        })
        .collect();
    let listed = std::fs::read_to_string(Path::new(SAMPLES).join("SHA256SUMS")).unwrap();
    let listed = listed.lines().map(str::to_owned).collect();
    let differing = Vec::from_iter(found.symmetric_difference(&listed));
    assert!(
        differing.is_empty(),
        "samples differ from SHA256SUMS; restore them with `git restore chaos-tests/samples`: {differing:#?}"
    );
}

#[test]
fn data_of_release_0_1_opens_without_loss() {
    check_samples_open(1);
}

#[test]
fn data_of_release_0_2_opens_without_loss() {
    check_samples_open(4);
}

#[test]
fn data_of_release_0_3_opens_without_loss() {
    check_samples_open(5);
}

#[test]
fn data_of_release_0_4_opens_without_loss() {
    check_samples_open(7);
}

#[test]
fn data_of_release_0_5_opens_without_loss() {
    check_samples_open(8);
}

#[test]
fn data_of_release_0_6_opens_without_loss() {
    check_samples_open(9);
}
