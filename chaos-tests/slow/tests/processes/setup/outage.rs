//! Outages in a three-server cluster: `mintmark doctor` on one server names the others, and its
//! advice is sufficient to recover.
//!
//! Each directory represents a machine. A command that a finding recommends running "there" is run
//! in that machine's directory, exactly as printed.

use std::process::{Child, Command, Stdio};

use chaos_tests::real_processes::dev::send_signal;
use chaos_tests::real_processes::fault::clock::FakeClock;
use chaos_tests::real_processes::fault::require;
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::operator::{code, complaint};
use chaos_tests::real_processes::{binary, free_address, wait};
use serde_json::Value;

use super::doctor::{finding, findings, follow};
use super::{PATIENCE, SetupFolder, refused, text};

const SERVERS: [&str; 3] = ["a", "b", "c"];

/// Three voting servers, each named after its directory.
fn three() -> SetupFolder {
    let site = SetupFolder::create();
    let (api, peer) = (
        free_address::free_address().to_string(),
        free_address::free_address().to_string(),
    );
    let folder = site.folder("a");
    let mut init = vec!["init", "--trust-domain", "outage.test", "--name", "a"];
    init.extend(["--dir", &folder, "--address", &api, "--peer-address", &peer]);
    let first = site.json("a", &init);
    for (name, line) in ["b", "c"]
        .iter()
        .zip(first["join_server"].as_array().unwrap())
    {
        let line = format!("{} --name {name}", text(&line["command"]));
        site.paste(name, &line);
    }
    all_vote(&site);
    site
}

fn all_vote(site: &SetupFolder) {
    wait::wait_until("three servers vote and answer", PATIENCE, || {
        let status = site.run("a", &["cluster", "status"]);
        let status: Value = serde_json::from_slice(&status.stdout).ok()?;
        let members = status["members"].as_array()?.iter();
        let well = members.filter(|one| one["voter"] == true && one["issuing"] == true);
        (well.count() == SERVERS.len()).then_some(())
    });
}

/// Waits until `doctor` on a machine finds this point so bad, about whomever.
fn found(site: &SetupFolder, on: &str, id: &str, severity: &str) -> Value {
    wait::wait_until(&format!("{id} is {severity} on {on}"), PATIENCE, || {
        let mut findings = findings(site, on).into_iter();
        findings.find(|one| one["id"] == id && one["severity"] == severity)
    })
}

/// Waits until nothing is wrong with this point any more, neither here nor elsewhere.
fn cleared(site: &SetupFolder, on: &str, id: &str) {
    Machine::at(&site.path().join(on)).is_rid_of(id);
}

/// Power goes.
fn power_off(site: &SetupFolder, name: &str) {
    for pid in site.daemons_of(name) {
        send_signal(pid, "KILL");
    }
}

/// Follows the advice for servers that are down: on each machine, `mintmark doctor` prints the
/// start command.
fn start_as_advised(site: &SetupFolder, advice: &Value, names: &[&str]) -> Vec<Child> {
    let fix = text(&advice["fix"]);
    assert!(fix.contains("`mintmark doctor` there"), "{fix}");
    let start = |name: &&str| {
        assert!(fix.contains(*name), "{fix}");
        let down = finding(site, name, "running");
        assert_eq!(down["severity"], "critical", "{down}");
        follow(site, name, &down)
    };
    names.iter().map(start).collect()
}

fn ends(site: &SetupFolder, started: Vec<Child>) {
    site.stop();
    for mut server in started {
        server.wait().unwrap();
    }
}

#[test]
fn after_a_power_cut_nothing_is_removed_and_the_advice_brings_all_servers_back() {
    let site = three();
    power_off(&site, "b");
    power_off(&site, "c");
    let lost = found(&site, "a", "quorum", "critical");
    let what = text(&lost["what"]);
    assert!(what.starts_with("nothing is issued"), "{lost}");
    refused(&site.run("a", &["doctor"]), 8, &["MM-3520"]);
    for more in [&[][..], &["--force"]] {
        let remove = [&["cluster", "remove", "2"], more].concat();
        refused(&site.run("a", &remove), 5, &["MM-1320", "b", "c"]);
    }

    let started = start_as_advised(&site, &lost, &["b", "c"]);
    cleared(&site, "a", "quorum");
    all_vote(&site);
    let log = site.run("a", &["audit", "tail", "--from", "0"]);
    let log = String::from_utf8(log.stdout).unwrap();
    assert!(!log.contains("server.remove"), "it was done later: {log}");
    ends(&site, started);
}

#[test]
fn a_server_that_is_down_for_maintenance_is_to_be_started_and_no_other_can_be_removed() {
    let site = three();
    for pid in site.daemons_of("c") {
        send_signal(pid, "TERM");
    }
    let down = found(&site, "a", "quorum", "warning");
    assert!(!text(&down["fix"]).contains("remove"), "{down}");
    assert_eq!(code(&site.run("a", &["doctor"])), 0);
    // Two would be left, and one of them is down.
    refused(
        &site.run("a", &["cluster", "remove", "2"]),
        6,
        &["MM-1321", "c", "--force"],
    );
    let started = start_as_advised(&site, &down, &["c"]);
    cleared(&site, "a", "quorum");
    all_vote(&site);

    // A running server can be removed, and the output describes the remaining cluster.
    let removed = Command::new(binary::mintmark_binary())
        .args(["cluster", "remove", "3"])
        .env("MINTMARK_DIR", site.path().join("a"))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert_eq!(code(&removed), 0, "{}", complaint(&removed));
    let said = String::from_utf8(removed.stdout).unwrap();
    assert!(
        said.contains("two voting servers: if either fails"),
        "{said}"
    );
    ends(&site, started);
}

#[test]
fn a_sealed_server_is_found_from_another_and_opens_when_its_key_is_back() {
    let site = three();
    let (key, away) = (
        site.path().join("b/server/keys/kek"),
        site.path().join("kek"),
    );
    std::fs::rename(&key, &away).unwrap();
    power_off(&site, "b");
    let down = found(&site, "b", "running", "critical");
    let mut started = follow(&site, "b", &down);

    let sealed = found(&site, "a", "vault", "critical");
    assert_eq!(sealed["about"], "b", "{sealed}");
    assert!(text(&sealed["fix"]).contains("`mintmark doctor` on that machine"));
    let status = site.json("a", &["cluster", "status"]);
    let member = &status["members"][1];
    assert_eq!(
        (&member["name"], &member["issuing"]),
        (&"b".into(), &false.into())
    );

    // There it names the file.
    let own = found(&site, "b", "vault", "critical");
    assert!(text(&own["fix"]).contains(key.to_str().unwrap()), "{own}");
    std::fs::rename(&away, &key).unwrap();
    cleared(&site, "b", "vault");
    cleared(&site, "a", "vault");
    site.stop();
    started.wait().unwrap();
}

#[test]
fn a_wrong_clock_is_found_from_another_server() {
    let site = three();
    let clock = require(FakeClock::create(site.path()));
    power_off(&site, "c");
    clock.set_offset(600);
    let log = std::fs::File::create(site.path().join("log")).unwrap();
    let mut server = Command::new(binary::mintmark_binary())
        .args(["server", "run", "--config"])
        .arg(site.path().join("c/server.toml"))
        .envs(clock.environment().environment)
        .stderr(log)
        .spawn()
        .unwrap();
    let wrong = found(&site, "a", "clock", "critical");
    assert_eq!(wrong["about"], "c", "{wrong}");
    assert_eq!(wrong["fix"], "timedatectl set-ntp true # on that machine");
    // Simulate the effect of the advised command.
    clock.set_offset(0);
    cleared(&site, "a", "clock");
    site.stop();
    server.wait().unwrap();
}

#[test]
fn a_copy_of_the_audit_log_without_a_folder_is_found_everywhere_and_made_by_the_advice() {
    let site = three();
    let copy = site.path().join("copies/audit.jsonl");
    let config = site.path().join("b/server.toml");
    let text_before = std::fs::read_to_string(&config).unwrap();
    let sink = format!(
        "{text_before}\n[[audit.file]]\npath = \"{}\"\n",
        copy.display()
    );
    std::fs::write(&config, sink).unwrap();
    power_off(&site, "b");
    let down = found(&site, "b", "running", "critical");
    let mut started = follow(&site, "b", &down);

    let elsewhere = found(&site, "a", "audit sinks", "warning");
    assert_eq!(elsewhere["about"], "b", "{elsewhere}");
    assert!(
        text(&elsewhere["what"]).contains("audit.jsonl"),
        "{elsewhere}"
    );
    let here = found(&site, "b", "audit sinks", "warning");
    assert!(
        follow(&site, "b", &here).wait().unwrap().success(),
        "{here}"
    );
    cleared(&site, "b", "audit sinks");
    cleared(&site, "a", "audit sinks");
    assert!(copy.exists());
    site.stop();
    started.wait().unwrap();
}
