//! The load on the servers when many agents need SVIDs at once: after an outage, and after a taint.

#![allow(clippy::panic, clippy::print_stdout, reason = "tests")]

use std::collections::BTreeMap;
use std::time::Duration;

use chaos_tests::sim::plan::scripts::Script;
use chaos_tests::sim::plan::{
    FaultTarget, OperatorAction, PlannedFault, PlannedFaultKind, SimulationPlan,
};
use chaos_tests::sim::power_cuts::power_cut_script;
use chaos_tests::sim::run::{LoggedIssuance, run};

/// Twice as long as an SVID lives.
const OUTAGE: Duration = Duration::from_secs(24);
const AGENTS: u32 = 24;
const SERVERS: u8 = 3;

/// A cluster of three with many agents, which loses all power once.
fn outage(seed: u64) -> SimulationPlan {
    let mut plan = Script::Faults.plan(seed);
    plan.shape.servers = SERVERS.into();
    plan.shape.spares = 0;
    plan.shape.agents = AGENTS;
    plan.shape.workloads = 1;
    plan.shape.racers = 0;
    plan.shape.hybrid = false;
    plan.shape.svid_ttl_seconds = 12;
    plan.shape.ca_ttl_seconds = 12 * 8;
    plan.shape.chaos = Duration::from_secs(40);
    plan.operator_actions.clear();
    plan.faults = vec![PlannedFault {
        at: Duration::from_secs(2),
        duration: OUTAGE,
        fault: PlannedFaultKind::Crash(FaultTarget::AllServers),
    }];
    plan
}

/// How long after the first issuance everybody is back.
const BACK_WITHIN_MS: i64 = 5_000;
/// SVIDs of one identity meanwhile: one that was lost, and one that counts.
const SVIDS_MAX: usize = 2;

#[test]
fn agents_that_come_back_together_ask_for_what_they_lack_and_no_more() {
    let outcome = run(&outage(1));
    if let Some(violation) = &outcome.violation {
        panic!("{violation}");
    }
    let x509: Vec<&LoggedIssuance> = outcome
        .issued
        .iter()
        .filter(|issued| issued.kind == "x509")
        // The simulator mints these itself, to find out which servers issue.
        .filter(|issued| !issued.spiffe_id.ends_with("/probe"))
        .collect();
    let gap = x509
        .windows(2)
        .max_by_key(|pair| pair[1].at_ms - pair[0].at_ms);
    let Some([before, first]) = gap else {
        panic!("nothing was issued");
    };
    let silence = Duration::from_millis((first.at_ms - before.at_ms).unsigned_abs());
    assert!(silence >= OUTAGE, "the outage lasted only {silence:?}");
    let mut back: BTreeMap<&str, Vec<i64>> = BTreeMap::new();
    for issued in &x509 {
        let after = issued.at_ms - first.at_ms;
        if (0..BACK_WITHIN_MS).contains(&after) {
            back.entry(&issued.spiffe_id).or_default().push(after);
        }
    }
    let of_agents = back.keys().filter(|id| id.contains("/agent/")).count();
    let of_workloads = back.keys().filter(|id| id.contains("/user-")).count();
    assert_eq!(
        (of_agents, of_workloads),
        (AGENTS as usize, AGENTS as usize)
    );
    let greedy = back.iter().find(|(id, times)| {
        // Servers have one identity together.
        let is_servers = id.ends_with("/spire/server");
        let holders = if is_servers { SERVERS.into() } else { 1 };
        times.len() > SVIDS_MAX * holders
    });
    assert!(greedy.is_none(), "{greedy:?}");
    let mut times: Vec<i64> = back.values().flatten().copied().collect();
    times.sort_unstable();
    let busiest = times.iter().map(|from| {
        let within = |at: &&i64| (*from..*from + 100).contains(*at);
        times.iter().filter(within).count()
    });
    let busiest = busiest.max().unwrap_or(0);
    println!(
        "{} SVIDs of {} identities within {BACK_WITHIN_MS} ms, {} in the busiest 100 ms",
        times.len(),
        back.len(),
        busiest,
    );
    assert!(busiest * 2 <= times.len(), "they came all at once");
}

#[test]
fn after_a_taint_agents_renew_each_svid_once_without_waiting_for_the_spread() {
    let mut plan = power_cut_script();
    (plan.shape.agents, plan.shape.spares) = (AGENTS, 0);
    (plan.shape.svid_ttl_seconds, plan.shape.ca_ttl_seconds) = (600, 7_200);
    plan.shape.chaos = Duration::from_secs(12);
    plan.faults.clear();
    plan.operator_actions = vec![(
        Duration::from_secs(1),
        1,
        OperatorAction::Taint { old: false },
    )];
    let outcome = run(&plan);
    if let Some(violation) = &outcome.violation {
        panic!("{violation}");
    }
    let mut times: BTreeMap<&str, Vec<i64>> = BTreeMap::new();
    for issued in outcome.issued.iter().filter(|one| one.kind == "x509") {
        times
            .entry(&issued.spiffe_id)
            .or_default()
            .push(issued.at_ms);
    }
    times.retain(|id, _| id.contains("/agent/") || id.contains("/user-"));
    assert!(times.values().all(|all| all.len() <= 2), "{times:?}");
    let mut renewed: Vec<i64> = times
        .values()
        .filter_map(|all| all.get(1).copied())
        .collect();
    renewed.sort_unstable();
    assert_eq!(renewed.len(), 2 * AGENTS as usize, "{times:?}");
    assert!(
        renewed[renewed.len() - 1] - renewed[0] < 5_000,
        "{renewed:?}"
    );
}
