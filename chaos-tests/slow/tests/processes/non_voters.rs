//! A non-voter serves agents without changing the quorum.

use chaos_tests::real_processes::cluster::WAIT_MAX;
use chaos_tests::real_processes::membership::{VOTER, join, machine, of_members, status};
use chaos_tests::real_processes::operator::Frozen;
use chaos_tests::real_processes::{init_cluster, wait};
use serde_json::{Value, json};

#[test]
fn a_non_voter_issues_to_an_agent_and_leaves_the_quorum_as_it_is() {
    let mut cluster = init_cluster::start_cluster(&[VOTER]);
    join(&mut cluster, "edge", &["--non-voter"]);

    // The agent is configured with the non-voter only.
    let addresses = of_members(&cluster, "api_address");
    let [voter, edge] = [0, 1].map(|member| addresses[member].as_str().unwrap().to_owned());
    cluster.stop("agent");
    cluster.edit_config("agent", |text| text.replace(&voter, &edge));
    cluster.start("agent");
    let entry = cluster.create_own_entry(Some(VOTER)).unwrap();
    cluster.wait_until_entry_served(&entry);
    let events = machine(&cluster, "edge").runs("mintmark audit tail --from 0 -o json");
    let events = events
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let mut issued = events.filter(|event| event["action"] == "x509.issue");
    let issued = issued.find(|event| event["subject"].as_str().unwrap().ends_with(&entry));
    assert_eq!(issued.unwrap()["actor"], "server/2");

    // With two voters, this would stop the cluster.
    let frozen = Frozen::new(cluster.pid("edge"));
    cluster.stop(VOTER);
    cluster.start(VOTER);
    cluster.wait_until_issuing(Some(VOTER));
    assert!(
        machine(&cluster, VOTER)
            .is_told("quorum", "warning")
            .starts_with("start edge")
    );
    assert_eq!(status(&cluster, VOTER)["commit"]["result"], "committed");
    drop(frozen);
    cluster.kill("edge");
    cluster.start("edge");
    cluster.wait_until_issuing(Some("edge"));

    // The leader promotes in the order of node IDs, so it has passed over the non-voter when the next server votes.
    assert_eq!(
        machine(&cluster, VOTER).is_told("servers", "warning"),
        "mintmark token server"
    );
    let refused = machine(&cluster, VOTER).fails("mintmark cluster remove 1");
    assert!(
        refused.contains("none of the remaining servers is a voter"),
        "{refused}"
    );
    join(&mut cluster, "server-3", &[]);
    wait::wait_until("the third server votes", WAIT_MAX, || {
        (of_members(&cluster, "voter")[2] == true).then_some(())
    });
    assert_eq!(of_members(&cluster, "voter"), json!([true, false, true]));
    assert_eq!(
        of_members(&cluster, "non_voter"),
        json!([false, true, false])
    );
    wait::wait_until("the table shows the role", WAIT_MAX, || {
        let table = machine(&cluster, "edge").runs("mintmark cluster status");
        table.contains("(non-voter, issuing)").then_some(())
    });

    wait::wait_until("a follower knows the figures of all", WAIT_MAX, || {
        let status = status(&cluster, "edge");
        let is_measured = |member: &Value| {
            let has_round_trip = member["round_trip_ms"].is_f64();
            has_round_trip != (member["node_id"] == status["leader"])
                && member["sync_latency_ms"].is_f64()
                && member["replication_lag_entries"].is_u64()
        };
        let members = status["members"].as_array()?;
        members.iter().all(is_measured).then_some(())
    });

    let removed = cluster.run_json_until_success(Some(VOTER), &["cluster", "remove", "2"]);
    assert_eq!(removed["staying_voters"], 2);
    cluster.wait_until_daemon_ends("edge", |_| {});
}
