//! An agent, killed while it attests, while it works, and while it is banned.

use chaos_tests::real_processes::binary;
use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::kill_moment::KillMoment;
use chaos_tests::real_processes::svid_collector::SvidCollector;
use chaos_tests::real_processes::wait;

use crate::kills::{AGENT, SERVER, appears};

fn cluster() -> DaemonCluster {
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--x509-ttl", "16s"]);
    cluster.start(SERVER);
    cluster.start(AGENT);
    cluster.start_workload();
    cluster.check_guarantees(&[SERVER]);
    cluster
}

#[test]
fn an_agent_that_is_killed_while_it_writes_goes_on_with_what_it_had() {
    let mut cluster = cluster();
    let agents = cluster.agents();
    for (file, is_provoked) in [
        ("data/agent/cache.sealed", true),
        // Its own SVID is renewed by itself.
        ("keys/agent/agent.next.key", false),
        ("data/agent/agent.json", false),
        ("keys/agent/agent.key", false),
    ] {
        let written = KillMoment::Changes(file.to_owned());
        cluster.kill_at(AGENT, &written, |cluster| {
            if is_provoked {
                cluster.create_own_entry(None);
            }
        });
        cluster.start(AGENT);
        wait::wait_until("the agent serves", WAIT_MAX, || cluster.fetch_svids().ok());
        cluster.check_guarantees(&[SERVER]);
        assert_eq!(cluster.agents(), agents, "attested once, after {file}");
    }
    let entry = cluster.create_own_entry(None).expect("the server runs");
    cluster.wait_until_entry_served(&entry);
}

#[test]
fn an_agent_that_is_killed_while_it_attests_does_so_with_the_same_token() {
    let mut cluster = cluster();
    for (number, file) in [
        "keys/agent-N/agent.next.key",
        "data/agent-N/agent.json",
        "keys/agent-N/agent.key",
        "data/agent-N/bundle.json",
    ]
    .into_iter()
    .enumerate()
    {
        let name = format!("agent-{number}");
        let before = cluster.agents();
        cluster.prepare_agent(&name);
        cluster.start_until(&name, &appears(&file.replace("agent-N", &name)));
        cluster.start(&name);
        let workload = SvidCollector::follow(&cluster.socket(&name));
        wait::wait_until("the new agent serves", WAIT_MAX, || {
            workload.fetch_once().ok()
        });
        assert_eq!(workload.rejected_svids(), Vec::<String>::new());
        cluster.ledger.add_svids(workload.collected_svids());
        assert_eq!(cluster.agents().len(), before.len() + 1, "after {file}");
        cluster.check_guarantees(&[SERVER]);
        cluster.kill(&name);
    }
}

#[test]
fn an_agent_that_is_killed_while_it_is_banned_serves_nothing_afterwards() {
    let mut cluster = cluster();
    let mut kills = 0;
    // A banned agent exits within milliseconds. If it does so before the signal, the next agent repeats that moment.
    for attempt in 1..=15 {
        let name = &format!("agent-{attempt}");
        let moment = match kills {
            0 => KillMoment::Vanishes(format!("data/{name}/cache.sealed")),
            1 => appears(&format!("data/{name}/denied.json")),
            2 => KillMoment::Vanishes(format!("keys/{name}/agent.key")),
            _ => break,
        };
        let id = cluster.start_new_agent(name);
        let workload = SvidCollector::follow(&cluster.socket(name));
        wait::wait_until("the workload has an SVID", WAIT_MAX, || {
            (!workload.collected_svids().is_empty()).then_some(())
        });
        let cache = format!("data/{name}/cache.sealed");
        let cache = cluster.directory().join(cache);
        wait::wait_until("the cache is kept", WAIT_MAX, || {
            cache.exists().then_some(())
        });
        let is_killed = cluster.try_kill_at(name, &moment, |cluster| {
            cluster.run_json(&["agent", "ban", &id]);
        });
        kills += u32::from(is_killed);
        cluster.ledger.banned.insert(id);
        // It may not come back, however often somebody starts it.
        for _ in 0..2 {
            cluster.start(name);
            let ended = wait::wait_until("the banned agent ends", WAIT_MAX, || {
                cluster.exit_status(name)
            });
            assert!(!ended.success());
            assert!(workload.fetch_once().is_err(), "served by a banned agent");
        }
        cluster.ledger.add_svids(workload.collected_svids());
        cluster.check_guarantees(&[SERVER]);
    }
    assert_eq!(kills, 3, "the agents kept exiting before the signal");
}
