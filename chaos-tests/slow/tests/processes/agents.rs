//! Finding and starting an agent that is down.

use std::process::Command;

use chaos_tests::real_processes::daemon::Daemon;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{PATIENCE, mintmark};
use chaos_tests::real_processes::{binary, wait};
use serde_json::{Value, json};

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
