//! `mintmark doctor`: each finding can be triggered, and following its advice clears it.

use std::process::{Command, Stdio};

use chaos_tests::real_processes::dev::{DevCluster, send_signal};
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::operator::{code, complaint};
use chaos_tests::real_processes::{binary, wait};
use serde_json::Value;

use super::{PATIENCE, SetupFolder, refused, text};
use crate::processes::operators::without_root;

/// Returns the findings for the daemons in a directory.
pub fn findings(site: &SetupFolder, name: &str) -> Vec<Value> {
    Machine::at(&site.path().join(name)).findings()
}

pub fn finding(site: &SetupFolder, name: &str, id: &str) -> Value {
    let findings = findings(site, name);
    let found = findings.iter().find(|finding| finding["id"] == id);
    found
        .unwrap_or_else(|| panic!("no {id} in {findings:?}"))
        .clone()
}

/// Runs a finding's advice in a shell that has `mintmark` in its path.
pub fn follow(site: &SetupFolder, name: &str, finding: &Value) -> std::process::Child {
    Machine::at(&site.path().join(name))
        .shell(text(&finding["fix"]))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

#[test]
fn a_server_that_is_down_open_to_others_or_keeps_its_key_with_its_data_is_found_and_mended() {
    let site = SetupFolder::create();
    site.first("a");
    let is = |id: &str, severity: &str| {
        let found = finding(&site, "a", id);
        assert_eq!(found["severity"], severity, "{found}");
        found
    };
    for id in ["running", "quorum", "clock"] {
        let findings = findings(&site, "a");
        let bad = findings
            .iter()
            .find(|one| one["id"] == id && one["severity"] == "critical");
        assert!(bad.is_none(), "{bad:?}");
    }

    without_root::mode(&site.path().join("a/server/keys"), 0o755);
    let open = is("secrets", "critical");
    refused(&site.run("a", &["doctor"]), 8, &["MM-3520", "critical"]);
    assert!(follow(&site, "a", &open).wait().unwrap().success());
    is("secrets", "ok");

    let beside = is("kek", "warning");
    assert!(follow(&site, "a", &beside).wait().unwrap().success());
    is("kek", "ok");
    site.stop();

    let down = is("running", "critical");
    let mut server = follow(&site, "a", &down);
    wait::wait_until("the server answers", PATIENCE, || {
        let found = findings(&site, "a");
        found
            .iter()
            .all(|one| one["severity"] != "critical")
            .then_some(())
    });
    is("vault", "ok");
    let strict = site.run("a", &["doctor", "--fail-on", "warning"]);
    refused(&strict, 8, &["MM-3520", "warning"]);
    site.stop();
    server.wait().unwrap();

    std::fs::write(site.path().join("a/server.toml"), "listen = 7").unwrap();
    let wrong = is("configuration", "critical");
    assert_eq!(follow(&site, "a", &wrong).wait().unwrap().code(), Some(2));
}

#[test]
fn a_server_that_may_open_few_files_is_found() {
    let site = SetupFolder::create();
    site.first("a");
    site.stop();
    let config = site.path().join("a/server.toml");
    let run = format!(
        "ulimit -n 1024; exec {} server run --config {}",
        binary::mintmark_binary().display(),
        config.display()
    );
    let log = std::fs::File::create(site.path().join("log")).unwrap();
    let mut server = Command::new("sh")
        .args(["-c", &run])
        .stderr(log)
        .spawn()
        .unwrap();
    wait::wait_until("the limit is found", PATIENCE, || {
        let findings = findings(&site, "a");
        let found = findings.iter().find(|one| one["id"] == "open-files")?;
        assert_eq!(found["severity"], "warning", "{found}");
        Some(())
    });
    send_signal(server.id(), "TERM");
    server.wait().unwrap();
}

#[test]
fn a_development_cluster_and_a_tainted_authority_are_found_and_mended() {
    let dev = DevCluster::start(&[]);
    // Use the socket, because the directory would identify this as a development cluster.
    let socket = dev.directory().join("admin/server-1.sock");
    let run = |line: &str| {
        let words = line.split(' ').filter(|word| *word != "mintmark");
        Command::new(binary::mintmark_binary())
            .args(words)
            .args(["-o", "json", "--server-socket"])
            .arg(&socket)
            .output()
            .unwrap()
    };
    let found = |id: &str| -> Value {
        let output = run("doctor");
        let findings: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
        findings.into_iter().find(|one| one["id"] == id).unwrap()
    };
    let follows = |finding: &Value| {
        let output = run(text(&finding["fix"]));
        assert_eq!(code(&output), 0, "{}", complaint(&output));
    };
    let development = found("development");
    assert_eq!(development["severity"], "warning", "{development}");
    follows(&development);
    assert_eq!(found("development")["severity"], "info");

    let listed = run("authority list");
    let listed: Vec<Value> = serde_json::from_slice(&listed.stdout).unwrap();
    let is_signing = |one: &&Value| one["kind"] == "x509" && one["state"] == "active";
    let signing = listed.iter().find(is_signing).unwrap();
    let taint = run(&format!("authority taint {}", text(&signing["id"])));
    assert_eq!(code(&taint), 0, "{}", complaint(&taint));
    wait::wait_until("another authority signs", PATIENCE, || {
        (found("authorities")["severity"] == "ok").then_some(())
    });
    let tainted = wait::wait_until("its SVIDs have been replaced", PATIENCE, || {
        Some(found("tainted")).filter(|one| !text(&one["fix"]).starts_with("wait"))
    });
    assert_eq!(tainted["severity"], "warning", "{tainted}");
    follows(&tainted);
    assert_eq!(found("tainted")["severity"], "ok");
    // The revoked authority may have signed the SVIDs with which the agent and the server
    // authenticate each other.
    wait::wait_until("the agent is back", PATIENCE, || {
        (found("agents")["severity"] == "ok").then_some(())
    });
}
