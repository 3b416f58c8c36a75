//! Searches the audit log for the holders of an identity, and for an operator's actions.

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{PATIENCE, code, complaint};
use chaos_tests::real_processes::wait;
use serde_json::Value;

/// Returns the audit events that a search prints.
fn listed(dev: &DevCluster, arguments: &[&str]) -> Vec<Value> {
    let arguments = [&["audit", "list"], arguments, &["-o", "json"]].concat();
    let output = dev.run(&arguments);
    assert!(
        output.status.success(),
        "{arguments:?}: {}",
        complaint(&output)
    );
    let text = std::str::from_utf8(&output.stdout).unwrap();
    let leaves = text.lines().map(|line| serde_json::from_str(line).unwrap());
    leaves.collect()
}

#[test]
fn leaves_are_found_by_entry_actor_action_and_time() {
    let dev = DevCluster::start(&[]);
    let (_, id) = dev.register("reports", &[]);
    let created = listed(&dev, &["--entry", &id, "--action", "entry.create"]);
    assert_eq!(created.len(), 1, "{created:?}");
    assert_eq!(created[0]["action"], "entry.create");
    assert_eq!(created[0]["actor"], "local");
    dev.json(&["entry", "delete", &id]);

    let last = listed(
        &dev,
        &[
            "--actor",
            "local",
            "--action",
            "entry.create",
            "--action",
            "entry.delete",
            "--latest",
            "2",
        ],
    );
    let actions: Vec<&Value> = last.iter().map(|leaf| &leaf["action"]).collect();
    assert_eq!(actions, ["entry.create", "entry.delete"]);
    let time = last[0]["time"].as_str().unwrap();
    assert_eq!(
        listed(&dev, &["--until", time, "--entry", &id]),
        Vec::<Value>::new()
    );
    assert!(listed(&dev, &["--since", time, "--entry", &id]).len() >= 2);

    let endpoints = dev.endpoints();
    let held = dev.json(&["audit", "who-held", &endpoints.workload_spiffe_id]);
    let held = held.as_array().unwrap();
    assert!(!held.is_empty());
    assert!(
        held[0]["holder"]
            .as_str()
            .unwrap()
            .contains("/spire/agent/"),
        "{held:?}"
    );
    let before = dev.json(&[
        "audit",
        "who-held",
        &endpoints.workload_spiffe_id,
        "--at",
        "24h",
    ]);
    assert_eq!(before, Value::Array(Vec::new()));
}

#[test]
fn how_long_leaves_are_kept_is_a_setting() {
    let dev = DevCluster::start(&[]);
    let settings = dev.json(&["cluster", "settings", "--audit-keep-issuances", "400d"]);
    assert_eq!(settings["audit_keep_issuances"], 400 * 24 * 3_600);
    assert_eq!(settings["changed"][0]["before"], "forever");
    assert_eq!(settings["changed"][0]["after"], "400d");
    let refused = dev.run(&["cluster", "settings", "--audit-keep-denials", "1h"]);
    assert!(
        complaint(&refused).contains("a day at least"),
        "{}",
        complaint(&refused)
    );
    let settings = dev.json(&["cluster", "settings", "--audit-keep-issuances", "forever"]);
    assert_eq!(settings["audit_keep_issuances"], 0);
    assert_eq!(dev.json(&["audit", "verify"])["valid"], true);
}

#[test]
fn an_old_copy_of_the_log_is_behind_and_no_fork() {
    let dev = DevCluster::start(&[]);
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (old, new, seen) = (path("old"), path("new"), path("seen"));
    let copied = |to: &str, size: Option<u64>| {
        wait::wait_until("the copy is long enough", PATIENCE, || {
            let copied = dev.run(&["audit", "copy", to, "-o", "json"]);
            let copied: Value = serde_json::from_slice(&copied.stdout).ok()?;
            (copied["leaves"].as_u64() > size).then_some(copied)
        })
    };
    let first = copied(&old, None);
    dev.register("web", &[]);
    copied(&new, first["leaves"].as_u64());

    let key = first["vkey"].as_str().unwrap();
    let verified = |copy: &str| dev.run(&["audit", "verify", copy, "--vkey", key, "--seen", &seen]);
    let good = verified(&new);
    assert!(good.status.success(), "{}", complaint(&good));
    let behind = verified(&old);
    assert_eq!(code(&behind), 5, "{}", complaint(&behind));
    assert!(complaint(&behind).contains("is behind"));
    // What was seen last is still the newer one.
    assert!(verified(&new).status.success());
}
