//! A witness that has gone away.

use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::machine::{Machine, commands};
use chaos_tests::real_processes::wait;
use chaos_tests::real_processes::witness::WitnessProcess;

use crate::advice::{advised_commands, next_commands};

const PATIENCE: Duration = Duration::from_secs(90);

#[test]
fn a_lost_witness_is_replaced_or_done_without() {
    let dev = DevCluster::start(&[]);
    let machine = Machine::at(dev.directory());
    let log = wait::wait_until("a checkpoint is signed", PATIENCE, || {
        let verified = dev.run(&["audit", "verify", "-o", "json"]);
        let verified: serde_json::Value = serde_json::from_slice(&verified.stdout).ok()?;
        verified["vkey"].as_str().map(str::to_owned)
    });
    let folder = tempfile::tempdir().unwrap();
    let wrong = "mintmark witness run --dir witness --vkey key";
    let show = next_commands(&machine, wrong, "MM-3560").remove(0);
    assert!(machine.runs(&show).contains(&log));
    let policy = folder.path().join("policy");
    let witness = |name: &str| {
        let witness = WitnessProcess::start(&folder.path().join(name), &log, "127.0.0.1:0");
        let text = format!("log {log}\n{}quorum {name}\n", witness.policy_line(name));
        std::fs::write(&policy, text).unwrap();
        witness
    };
    let replace = format!("--policy {}", policy.display());
    let strict = format!("mintmark cluster witnesses {replace} --timeout 10s");
    let lost = witness("one");
    machine.runs(&strict);
    wait::wait_until("it can be strict", PATIENCE, || {
        let mut strict = machine.shell("mintmark cluster witnesses --mode strict");
        strict.output().unwrap().status.success().then_some(())
    });
    drop(lost);

    let endpoints = dev.endpoints();
    let create = |name: usize| {
        format!(
            "mintmark entry create --parent-id {} --spiffe-id spiffe://{}/{name} --selector unix:uid:4242",
            endpoints.node_alias(),
            endpoints.trust_domain
        )
    };
    let mut made = 0;
    let refused = wait::wait_until("new identities are refused", PATIENCE, || {
        made += 1;
        let output = machine.shell(&create(made)).output().unwrap();
        let said = String::from_utf8(output.stderr).unwrap();
        said.contains("MM-1330").then_some(said)
    });
    let next = advised_commands(&refused, "MM-1330");
    assert!(machine.runs(&next[0]).contains("one"));
    let _other = witness("two");
    let advice = machine.is_told("witnesses", "critical");
    assert_eq!(commands(&advice), [&next[1]]);
    machine.runs(&next[1].replace("--policy FILE", &replace));
    machine.is_rid_of("witnesses");
    machine.runs(&create(made));
    machine.runs(&next[2]);
}
