//! Agents as operators see them: which machine each is, and how the records of those that are gone are removed.

use std::process::Command;

use chaos_tests::real_processes::daemon::Daemon;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::remote_user::{RemoteUser, invitation_arguments};
use chaos_tests::real_processes::{binary, wait};
use serde_json::{Value, json};

use super::settings::{answer, mintmark};
use crate::processes::operators::{PATIENCE, code, complaint};

/// Prepares a user who can list every agent but cannot delete one. Returns the path of their API key.
fn invite_developer(dev: &DevCluster, user: &RemoteUser) -> String {
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    let line = invitation_arguments(dev, "prod");
    user.json(&line.iter().map(String::as_str).collect::<Vec<_>>());
    let file = user.home().join("lab.key").display().to_string();
    let key = dev.json(&["key", "create", "lab", "--ttl", "1d", "--write", &file]);
    let who = key["selector"].as_str().unwrap();
    let grant = ["grant", "create", "--who", who, "--role"];
    dev.json(&[&grant[..], &["auditor"]].concat());
    // A dry run does not check the permissions of a user whose roles are all read-only.
    dev.json(&[&grant[..], &["developer", "--scope", "/lab"]].concat());
    file
}

#[test]
fn agents_whose_svids_expired_are_removed_once_and_the_others_stay() {
    let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let directory = temporary.path();
    let dev = DevCluster::start_in(directory, &["--x509-ttl", "4s", "--ca-ttl", "10m"]);
    let agent = dev.json(&["agent", "list"])[0]["id"].clone();
    let gone = dev.json(&["agent", "prune", "--expired-for", "1h"]);
    assert_eq!(gone, json!([]), "it is here");
    let developer = RemoteUser::create();
    let key = invite_developer(&dev, &developer);
    assert!(dev.stop().success());

    let _server = Daemon::start(directory, "server-1");
    let prune = ["agent", "prune", "--expired-for", "1s"];
    let found = wait::wait_until("the agent's SVID expires", PATIENCE, || {
        let found = mintmark(directory, &[&prune[..], &["--dry-run"]].concat()).stdout;
        let found: Value = serde_json::from_slice(&found).ok()?;
        (found != json!([])).then_some(found)
    });
    assert_eq!(found[0]["id"], agent);

    developer.json(&["login", "--api-key-file", &key]);
    let dry_run = developer.run(&[&prune[..], &["--dry-run"]].concat());
    let real_run = developer.run(&prune);
    let refusal = complaint(&real_run);
    assert!(refusal.contains("remove an agent"), "{refusal}");
    assert_eq!(complaint(&dry_run), refusal);
    assert_eq!((code(&dry_run), code(&real_run)), (4, 4));
    assert!(dry_run.stdout.is_empty(), "{dry_run:?}");

    assert_eq!(answer(directory, &["agent", "list"])[0]["id"], agent);
    assert_eq!(answer(directory, &prune)[0]["id"], agent);
    assert_eq!(answer(directory, &prune), json!([]), "it is gone");
    assert_eq!(answer(directory, &["agent", "list"]), json!([]));
}

#[test]
fn an_agent_that_is_down_is_known_by_its_machine_and_started_as_advised() {
    let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let directory = temporary.path();
    let dev = DevCluster::start_in(directory, &[]);
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let alias = dev.endpoints().node_alias();
    let is_known = |agent: &Value| {
        let names = agent["names"].as_array().unwrap();
        names.contains(&json!(alias)) && agent["host"] == host.trim()
    };
    let agent = &dev.json(&["agent", "list"])[0];
    assert_eq!(agent["connected"], true, "{agent}");
    assert!(is_known(agent), "{agent}");
    // A rotation waits until the agent's acknowledgement, which includes its host name, is
    // committed.
    dev.json(&["authority", "rotate", "--kind", "jwt", "--wait"]);
    assert!(dev.stop().success());

    let _server = Daemon::start(directory, "server-1");
    let listed = wait::wait_until("the server answers", PATIENCE, || {
        let listed = mintmark(directory, &["agent", "list"]).stdout;
        let listed: Value = serde_json::from_slice(&listed).ok()?;
        Some(listed[0].clone())
    });
    assert!(is_known(&listed), "{listed}");
    assert_eq!(listed["connected"], false, "{listed}");
    assert!(listed["last_seen_at"].as_i64().unwrap() > 0, "{listed}");

    let finding = |id: &str, about: &str| {
        let mut doctor = Command::new(binary::mintmark_binary());
        let doctor = doctor.args(["doctor", "-o", "json"]);
        let output = doctor.env("MINTMARK_DIR", directory).output().unwrap();
        let findings: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
        let mut findings = findings.into_iter();
        let found = findings.find(|one| one["id"] == id && one["about"] == about);
        found.unwrap_or_default()
    };
    // The agent could reconnect on its own.
    let missing = wait::wait_until("the agent is missed", PATIENCE, || {
        let missing = finding("agents", "cluster");
        (missing["severity"] == "critical").then_some(missing)
    });
    for part in ["node/dev", host.trim()] {
        assert!(
            missing["what"].as_str().unwrap().contains(part),
            "{missing}"
        );
    }
    assert!(
        missing["fix"]
            .as_str()
            .unwrap()
            .contains("`mintmark doctor` there")
    );
    let down = finding("running", "agent");
    let start = down["fix"].as_str().unwrap();
    assert!(start.starts_with("mintmark agent run --config "), "{down}");
    assert!(start.ends_with("/agent.toml"), "{down}");
    // Simulate the effect of the advice.
    let _agent = Daemon::start(directory, "agent");
    wait::wait_until("all agents are connected", PATIENCE, || {
        (finding("agents", "cluster")["severity"] == "ok").then_some(())
    });
}
