//! Daemons that still run the release before, and an upgrade that is not finished.

use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::{binary, release, wait};

use crate::advice::next_commands;

#[test]
fn an_upgrade_is_finished_by_what_is_advised_on_the_way() {
    let old = release::RELEASE_0_1.binary();
    let mut cluster = DaemonCluster::create(old, &["--servers", "3"]);
    let daemons = ["server-1", "server-2", "server-3", "agent"];
    for name in daemons {
        cluster.start(name);
    }
    cluster.start_workload();
    cluster.set_command_binary(binary::mintmark_binary());
    let machine = Machine::at(cluster.directory());
    let mut started = Vec::new();
    for name in daemons {
        // An old server cannot test a commit, so the finding is not "ok" while that one responds.
        wait::wait_until("all servers answer", WAIT_MAX, || {
            let findings = machine.findings();
            let quorum = findings.iter().find(|one| one["id"] == "quorum")?;
            let what = quorum["what"].as_str()?;
            let is_untested = quorum["severity"] == "info" && what.contains("not tested");
            (quorum["severity"] == "ok" || is_untested).then_some(())
        });
        if name == "server-2" {
            let advice = machine.is_told("upgrade", "info");
            assert!(advice.starts_with("upgrade them"), "{advice}");
        }
        let findings = machine.findings();
        let mut of_it = findings.iter().filter(|one| one["about"] == name);
        let release = of_it.find(|one| one["id"] == "release").unwrap();
        assert_eq!(release["severity"], "warning", "{release}");
        let fix = release["fix"].as_str().unwrap();
        let (stop, start) = fix.split_once(", then: ").unwrap();
        assert!(stop.starts_with("stop the "), "{fix}");
        cluster.stop(name);
        started.push(machine.starts(start));
    }
    machine.is_rid_of("quorum");
    machine.is_rid_of("release");
    let rotate = "mintmark authority rotate --kind jwt";
    let finish = next_commands(&machine, rotate, "MM-1219").remove(0);
    wait::wait_until("no server is waited for", WAIT_MAX, || {
        (machine.is_told("upgrade", "info") == finish).then_some(())
    });
    machine.runs(&finish);
    machine.is_rid_of("upgrade");
    machine.runs(rotate);
}
