//! From nothing to a cluster: `mintmark init`, `mintmark agent init`, and the findings of `mintmark doctor`.
//!
//! Always: everything lies in a folder of the test, and whatever was started there ends with it.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod checking;
mod doctor;
mod notify;
mod outage;
mod systemd;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use chaos_tests::real_processes::dev::send_signal;
use chaos_tests::real_processes::operator::{code, complaint};
use chaos_tests::real_processes::setup_folder::SetupFolder;
use chaos_tests::real_processes::{binary, free_address, wait};
use serde_json::Value;

use crate::processes::operators::without_root;

const PATIENCE: Duration = Duration::from_secs(90);

/// Asserts that a command fails so, and says all of this.
pub fn refused(output: &Output, exit: i32, says: &[&str]) {
    let said = complaint(output);
    assert_eq!(code(output), exit, "{said}");
    for part in says {
        assert!(said.contains(part), "no {part:?} in: {said}");
    }
    assert!(said.contains("  next: "), "no next step: {said}");
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value}"))
}

#[test]
fn the_printed_lines_make_three_servers_and_an_agent_of_one() {
    let site = SetupFolder::create();
    let first = site.first("a");
    assert_eq!(first["trust_domain"], "setup.test");
    let lines = first["join_server"].as_array().unwrap();
    assert_eq!(lines.len(), 2, "{first}");
    let missing: Vec<&str> = first["not_yet_safe"]
        .as_array()
        .unwrap()
        .iter()
        .map(|finding| text(&finding["id"]))
        // The disk may be slow while tests run.
        .filter(|id| !id.starts_with("disk"))
        .collect();
    assert_eq!(missing, ["kek", "servers", "backup"], "{first}");
    let disk = |field: &str| first["audit_disk"][field].as_u64().unwrap();
    let days = disk("free_bytes") / 170_000_000;
    assert_eq!(disk("days_with_1000_agents"), days, "{first}");

    for (name, line) in ["b", "c"].iter().zip(lines) {
        let joined = site.paste(name, text(&line["command"]));
        assert_eq!(joined["fingerprint"], first["fingerprint"]);
    }
    let agent = &first["join_agent"][0];
    assert_eq!(agent["spiffe_id"], "spiffe://setup.test/node/agent-1");
    let joined = site.paste("d", text(&agent["command"]));
    assert!(
        text(&joined["id"]).starts_with("spiffe://setup.test/"),
        "{joined}"
    );

    let status = site.json("a", &["cluster", "status"]);
    assert_eq!(status["members"].as_array().unwrap().len(), 3, "{status}");
    let parent = text(&agent["spiffe_id"]);
    let user = format!("unix:uid:{}", own_user());
    let entry = [
        "entry",
        "create",
        "--parent-id",
        parent,
        "--selector",
        &user,
    ];
    site.json(
        "a",
        &[&entry[..], &["--spiffe-id", "spiffe://setup.test/me"]].concat(),
    );
    wait::wait_until("this user has the identity", PATIENCE, || {
        let fetched = site.run("d", &["x509", "fetch"]);
        String::from_utf8_lossy(&fetched.stdout)
            .contains("spiffe://setup.test/me")
            .then_some(())
    });

    // Lines that are asked for later do the same, without showing the token among the processes.
    site.paste_both("e", "c", &["token", "server"]);
    site.paste_both("f", "c", &["token", "generate"]);
}

#[test]
fn a_machine_that_takes_the_name_of_another_learns_how_to_get_its_own() {
    let site = SetupFolder::create();
    let first = site.first("a");
    let name = text(&first["join_agent"][0]["spiffe_id"]);
    let agent = site.paste("b", text(&first["join_agent"][0]["command"]));
    assert_eq!(agent["names"], serde_json::json!([name]));
    assert_eq!(agent["namesakes"], Value::Null);

    // The name is in use: the server has no line for it any more.
    let again = site.json("a", &["init", "--dir", &site.folder("a")]);
    assert_eq!(again["join_agent"], serde_json::json!([]), "{again}");
    assert_eq!(again["named_agents"][0]["agent"], agent["id"]);

    let token = |name: &str| site.json("a", &["token", "generate", "--spiffe-id", name]);
    let second = site.paste("c", text(&token(name)["command"]));
    assert_eq!(second["namesakes"], serde_json::json!([agent["id"]]));
    let log = std::fs::read_to_string(site.path().join("a/server/log")).unwrap();
    assert!(log.contains("MM-1361"), "{log}");

    // What the warnings say.
    let evict = format!("`mintmark agent delete {}`", text(&second["id"]));
    let listed = complaint(&site.run("a", &["agent", "list"]));
    assert!(listed.contains("2 nodes joined as node/agent-1"));
    assert!(listed.contains(&evict), "{listed}");
    let found = doctor::finding(&site, "a", "agent-names");
    assert!(text(&found["fix"]).contains(&evict), "{found}");
    site.json("a", &["agent", "evict", text(&second["id"])]);
    let findings = doctor::findings(&site, "a");
    assert!(findings.iter().all(|one| one["id"] != "agent-names"));
    let process = format!("/proc/{}/cmdline", second["pid"]);
    wait::wait_until("the evicted agent ends", PATIENCE, || {
        let line = std::fs::read(&process).unwrap_or_default();
        line.is_empty().then_some(())
    });
    let own = name.replace("agent-1", "agent-2");
    let named = site.paste("c", text(&token(&own)["command"]));
    assert_eq!(named["names"], serde_json::json!([own]));
    assert_eq!(named["namesakes"], Value::Null);
}

fn own_user() -> String {
    let id = Command::new("id").arg("-u").output().unwrap();
    String::from_utf8(id.stdout).unwrap().trim().to_owned()
}

#[test]
fn a_second_run_destroys_nothing_and_goes_on_where_the_first_one_stopped() {
    let site = SetupFolder::create();
    let folder = site.folder("a");
    let taken = std::net::TcpListener::bind(free_address::free_address()).unwrap();
    let api = taken.local_addr().unwrap().to_string();
    let peer = free_address::free_address().to_string();
    let mut init = vec!["init", "--trust-domain", "again.test", "--dir", &folder];
    init.extend(["--address", &api, "--peer-address", &peer]);
    refused(&site.run("a", &init), 1, &["MM-3511", "MM-1005", &api]);

    drop(taken);
    let made = site.json("a", &["init", "--dir", &folder]);
    assert_eq!(made["trust_domain"], "again.test");
    let config = std::fs::read(site.path().join("a/server.toml")).unwrap();

    let again = site.json("a", &init);
    assert_eq!(again["fingerprint"], made["fingerprint"]);
    assert_ne!(
        again["join_server"][0]["command"],
        made["join_server"][0]["command"]
    );
    let other = ["init", "--trust-domain", "other.test", "--dir", &folder];
    refused(
        &site.run("a", &other),
        6,
        &["MM-3514", "again.test", "--trust-domain"],
    );
    assert!(std::fs::read(site.path().join("a/server.toml")).unwrap() == config);

    site.stop();
    let started = site.json("a", &["init", "--dir", &folder]);
    assert_eq!(started["fingerprint"], made["fingerprint"]);
}

#[test]
fn what_a_new_daemon_must_know_is_asked_for_by_its_flag() {
    let site = SetupFolder::create();
    let folder = site.folder("a");
    let dir = ["--dir", &folder];
    let run = |arguments: &[&str]| site.run("a", &[arguments, &dir].concat());
    refused(&run(&["init"]), 2, &["MM-3516", "--trust-domain"]);
    let named = ["init", "--trust-domain", "no name", "--address", "here"];
    refused(&run(&named), 2, &["MM-3516", "no name"]);
    let (token, pin) = ("ab".repeat(16), "cd".repeat(32));
    let join = ["--trust-domain", "a.test", "--token", &token, "--pin", &pin];
    // Nobody can be connected with under the address that means everybody.
    let nowhere = [&["init", "--join", "255.255.255.255:1"][..], &join].concat();
    refused(&run(&nowhere), 5, &["MM-3515", "--address"]);
    // Without a token there is nothing to join with, and a file with more is a wrong one.
    let (known, more) = (
        ["--trust-domain", "a.test", "--pin", &pin],
        site.folder("more"),
    );
    std::fs::write(&more, format!("token: {token}")).unwrap();
    let server = [&["init", "--join", "127.0.0.1:1"][..], &known].concat();
    refused(&run(&server), 2, &["MM-3657", "--token-file"]);
    refused(
        &run(&[&server[..], &["--token-file", &more]].concat()),
        2,
        &["MM-3657"],
    );
    let agent = [&["agent", "init", "--server", "127.0.0.1:1"][..], &known].concat();
    refused(&run(&agent), 2, &["MM-3657", "--token-file"]);
    assert!(!PathBuf::from(&folder).exists(), "something was written");

    let closed = free_address::free_address().to_string();
    let alone = ["agent", "init", "--wait", "1s", "--server", &closed];
    refused(&run(&[&alone[..], &join].concat()), 7, &["MM-3512", "log"]);

    let mut init = without_root::mintmark(site.path());
    let output = init.args(["init", "--trust-domain", "a.test"]).output();
    refused(&output.unwrap(), 4, &["MM-3510", "--dir"]);
}

#[test]
fn a_server_that_is_only_written_starts_with_the_command_that_is_printed() {
    let site = SetupFolder::create();
    let folder = site.folder("a");
    let (api, peer) = (
        free_address::free_address().to_string(),
        free_address::free_address().to_string(),
    );
    let mut init = vec!["init", "--trust-domain", "written.test", "--dir", &folder];
    init.extend(["--address", &api, "--peer-address", &peer, "--only-write"]);
    let written = site.json("a", &init);
    let words: Vec<&str> = text(&written["start"]).split(' ').collect();
    assert_eq!(words[0], "mintmark");
    let log = std::fs::File::create(site.path().join("log")).unwrap();
    let mut server = Command::new(binary::mintmark_binary())
        .args(&words[1..])
        .stderr(log)
        .spawn()
        .unwrap();
    wait::wait_until("the server answers", PATIENCE, || {
        (code(&site.run("a", &["cluster", "status"])) == 0).then_some(())
    });
    send_signal(server.id(), "TERM");
    assert!(server.wait().unwrap().success());
}

#[test]
fn joining_with_an_existing_configuration_recreates_the_state_directory() {
    let site = SetupFolder::create();
    let folder = site.folder("a");
    let (token, pin) = ("ab".repeat(16), "cd".repeat(32));
    let mut init = vec!["init", "--trust-domain", "a.test", "--dir", &folder];
    init.extend(["--join", "127.0.0.1:1", "--token", &token, "--pin", &pin]);
    init.extend(["--address", "127.0.0.1", "--only-write"]);
    site.json("a", &init);
    let state = site.path().join("a/server");
    std::fs::remove_dir_all(&state).unwrap();
    site.json("a", &init);
    let stored = std::fs::read_to_string(state.join("join-token")).unwrap();
    assert_eq!(stored.trim(), token);
}

#[test]
fn a_person_at_a_terminal_is_asked_for_what_is_missing() {
    let site = SetupFolder::create();
    let config = site.path().join("a/server.toml");
    let mut script = Command::new("script")
        .args(["--quiet", "--return", "--command"])
        .arg("exec \"$MINTMARK\" init --only-write --dir \"$OWN\"")
        .arg(site.path().join("shown"))
        .env("MINTMARK", binary::mintmark_binary())
        .env("OWN", site.folder("a"))
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let mut keys = script.stdin.take().unwrap();
    keys.write_all(b"asked.test\nca1.asked.test\n").unwrap();
    let status = wait::wait_until("the command ends", PATIENCE, || script.try_wait().unwrap());
    let shown = std::fs::read(site.path().join("shown")).unwrap();
    let shown = String::from_utf8_lossy(&shown);
    assert!(
        status.success() && shown.contains("What is the trust domain"),
        "{shown}"
    );
    let text = std::fs::read_to_string(config).unwrap();
    assert!(
        text.contains("advertise_api = \"ca1.asked.test:8081\""),
        "{text}"
    );
    assert!(
        text.contains("advertise_peer = \"ca1.asked.test:8082\""),
        "{text}"
    );
}
