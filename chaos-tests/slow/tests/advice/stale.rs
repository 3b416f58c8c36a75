//! Servers that were put back to an older copy of their data.

use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::machine::{Machine, commands};
use chaos_tests::real_processes::{binary, wait};

use crate::advice::next_commands;

#[test]
fn a_restore_is_confirmed_by_the_command_that_the_finding_names() {
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--x509-ttl", "20s"]);
    let machine = Machine::at(cluster.directory());
    let serial = |cluster: &DaemonCluster| {
        let agents = cluster.run_json(&["agent", "list"])?;
        let serial = agents[0]["x509_svid_serial_number"].as_str()?;
        (!serial.is_empty()).then(|| serial.to_owned())
    };
    cluster.start("server-1");
    cluster.start("agent");
    cluster.start_workload();
    cluster.kill("server-1");
    machine.runs("cp -a data/server-1 old");
    cluster.start("server-1");
    let before = cluster.run_json_until_success(None, &["agent", "list"]);
    wait::wait_until("the agent renews its SVID", WAIT_MAX, || {
        let now = serial(&cluster)?;
        (before[0]["x509_svid_serial_number"] != now.as_str()).then_some(())
    });
    machine.runs("mintmark audit tail --from 0 -o json >copy.jsonl");
    cluster.kill("server-1");
    machine.runs("rm -r data/server-1 && mv old data/server-1");
    cluster.start("server-1");

    let advice = machine.is_told("restore", "critical");
    let id = format!("spiffe://{}/minted", cluster.endpoints().trust_domain);
    let mint = format!("mintmark x509 mint --spiffe-id {id}");
    let next = next_commands(&machine, &mint, "MM-1325");
    assert!(
        advice.starts_with(&next[0]) && commands(&advice).contains(&next[1].as_str()),
        "{advice}"
    );
    machine.runs(&next[0].replace("FILE", "copy.jsonl"));
    machine.is_rid_of("restore");
    cluster.wait_until_issuing(None);
}
