//! What is gone, what hangs in the wrong place, and how the cluster is named.

use std::process::{Command, Stdio};

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{PATIENCE, complaint};
use chaos_tests::real_processes::{binary, wait};

use crate::processes::operators::endpoints_uid;

#[test]
fn files_of_an_identity_that_was_taken_back_are_removed() {
    let dev = DevCluster::start(&[]);
    let (domain, parent) = (dev.endpoints().trust_domain, dev.endpoints().node_alias());
    let (uid, id) = (endpoints_uid(&dev), format!("spiffe://{domain}/second"));
    let create = ["entry", "create", "--parent-id", &parent, "--spiffe-id"];
    let made = dev.json(&[&create[..], &[&id, "--selector", &uid]].concat());
    let files = dev.directory().join("files");
    let fetch = || {
        dev.json(&["x509", "fetch", "--write", files.to_str().unwrap()]);
        let mut names: Vec<String> = std::fs::read_dir(&files)
            .unwrap()
            .map(|file| file.unwrap().file_name().into_string().unwrap())
            .filter(|name| !name.starts_with('.'))
            .collect();
        names.sort();
        names
    };
    let one = ["bundle.0.pem", "svid.0.key", "svid.0.pem"];
    let two = [
        "bundle.0.pem",
        "bundle.1.pem",
        "svid.0.key",
        "svid.0.pem",
        "svid.1.key",
        "svid.1.pem",
    ];
    wait::wait_until("two identities are written", PATIENCE, || {
        (fetch() == two).then_some(())
    });
    dev.json(&["entry", "delete", made["id"].as_str().unwrap()]);
    wait::wait_until("one identity is left", PATIENCE, || {
        (fetch() == one).then_some(())
    });
}

#[test]
fn an_entry_that_hangs_elsewhere_is_told_before_one_that_nearly_matches() {
    let dev = DevCluster::start(&[]);
    let (domain, parent) = (dev.endpoints().trust_domain, dev.endpoints().node_alias());
    let elsewhere = format!("spiffe://{domain}/node/other");
    let id = format!("spiffe://{domain}/lost");
    let create = |parent: &str, id: &str, selectors: &[&str]| {
        let mut words = vec!["entry", "create", "--parent-id", parent, "--spiffe-id", id];
        words.extend(selectors.iter().flat_map(|one| ["--selector", *one]));
        dev.json(&words);
    };
    create(&elsewhere, &id, &["unix:uid:4242"]);
    let near = format!("spiffe://{domain}/near");
    create(&parent, &near, &["unix:uid:4242", "unix:path:/no/such"]);
    let explained = wait::wait_until("the agent has the entry", PATIENCE, || {
        let explained = dev.json(&["explain", "--uid", "4242"]);
        let mut nearly = explained["near"].as_array().unwrap().iter();
        let is_there = nearly.any(|one| one["spiffe_id"] == near.as_str());
        is_there.then_some(explained)
    });
    let verdict = explained["verdict"].as_str().unwrap();
    assert!(verdict.starts_with(&id), "{verdict}");

    // Most nodes have an agent and no server.
    let mut command = dev.command(&["explain", "--uid", "77", "-o", "json"]);
    command.env("MINTMARK_SERVER_SOCKET", "/no/such/socket");
    let output = command.output().unwrap();
    let explained: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(explained["server_asked"], false);
    let verdict = explained["verdict"].as_str().unwrap();
    assert!(
        verdict.contains("no entry matches on this node"),
        "{verdict}"
    );
}

#[test]
fn a_socket_that_is_named_needs_no_directory_and_an_empty_variable_is_none() {
    let dev = DevCluster::start(&[]);
    let socket = &dev.endpoints().servers[0].admin_socket;
    for directory in ["/no/such/directory", ""] {
        let output = Command::new(binary::mintmark_binary())
            .args(["entry", "count", "--server-socket"])
            .arg(socket)
            .env("MINTMARK_DIR", directory)
            .stdin(Stdio::null())
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", complaint(&output));
    }
}

#[test]
fn an_entry_that_names_only_a_file_is_made_with_a_warning_that_says_what_to_add() {
    let dev = DevCluster::start(&[]);
    let (domain, parent) = (dev.endpoints().trust_domain, dev.endpoints().node_alias());
    let [open, closed] = ["open", "closed"].map(|name| format!("spiffe://{domain}/{name}"));
    let path = "unix:path:/usr/bin/env";
    let entries = serde_json::json!([
        {"spiffe_id": open, "parent_id": parent, "selectors": [path]},
        {"spiffe_id": closed, "parent_id": parent, "selectors": [path, "unix:uid:4242"]},
    ]);
    let file = dev.directory().join("two.json");
    std::fs::write(&file, entries.to_string()).unwrap();
    let made = |words: &[&str]| {
        let output = dev.run(&[words, &["-o", "json"]].concat());
        assert!(output.status.success(), "{}", complaint(&output));
        let made: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        (made, complaint(&output))
    };
    let (entries, warning) = made(&["entry", "create", "--file", file.to_str().unwrap()]);
    assert_eq!(warning.lines().count(), 1, "{warning}");
    assert!(
        warning.contains(&open) && warning.contains("unix:uid:"),
        "{warning}"
    );
    let id = entries[0]["id"].as_str().unwrap();
    let (entry, warning) = made(&["entry", "update", id, "--hint", "x"]);
    assert_eq!(entry["hint"], "x");
    assert!(warning.contains(id), "{warning}");
    let selectors = ["--selector", path, "--selector", "unix:user:nobody"];
    let (_, warning) = made(&[&["entry", "update", id][..], &selectors].concat());
    assert!(warning.is_empty(), "{warning}");
}
