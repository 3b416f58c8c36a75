//! Daemons that end for good, and what their last words advise.

use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::{init_cluster, wait};
use serde_json::Value;

use crate::advice::{advised_commands, joins, machine, next_commands};

/// The node id of the server that has this name now.
fn node_id(cluster: &DaemonCluster, name: &str) -> String {
    let status = cluster.run_json_until_success(Some("server-1"), &["cluster", "status"]);
    let mut members = status["members"].as_array().unwrap().iter().rev();
    let member = members.find(|one| one["name"] == name).unwrap();
    member["node_id"].to_string()
}

/// Waits until three servers vote and answer.
fn is_whole(cluster: &DaemonCluster) {
    wait::wait_until("three servers vote", WAIT_MAX, || {
        let status = cluster.run_json_on(Some("server-1"), &["cluster", "status"])?;
        let members = status["members"].as_array()?;
        let good = |one: &Value| one["voter"] == true && one["silent"] == false;
        (members.len() == 3 && members.iter().all(good)).then_some(())
    });
}

#[test]
fn a_server_that_cannot_go_on_with_its_data_joins_again() {
    let mut cluster = init_cluster::start_cluster(&["server-1", "server-2", "server-3"]);
    let first = machine(&cluster, "server-1");
    let third = machine(&cluster, "server-3");
    let without_token = format!(
        "mintmark init --dir other --join {} --trust-domain site.test --pin {}",
        cluster.endpoints().servers[0].api,
        "0".repeat(64)
    );
    let advised = next_commands(&third, &without_token, "MM-3657");
    let invite = "mintmark token server";
    assert!(advised.contains(&invite.to_owned()), "{advised:?}");
    for is_removed in [false, true] {
        is_whole(&cluster);
        let before = cluster.log_of("server-3").len();
        let remove = format!("mintmark cluster remove {}", node_id(&cluster, "server-3"));
        if is_removed {
            first.runs(&remove);
        } else {
            cluster.kill("server-3");
            // Its key is lost, and this is another one.
            third.runs("printf %064d 7 >server/keys/kek");
            cluster.start("server-3");
        }
        cluster.wait_until_daemon_ends("server-3", |_| {});
        let log = cluster.log_of("server-3");
        let advised = |code| advised_commands(&log[before..], code);
        if is_removed {
            assert_eq!(advised("MM-1014"), [invite]);
        } else {
            let id = node_id(&cluster, "server-3");
            assert_eq!(advised("MM-1006")[0].replace("NODE_ID", &id), remove);
            first.runs(&remove);
        }
        third.runs("rm -r server/data server/keys");
        joins(&mut cluster, "server-3", invite);
    }
    is_whole(&cluster);
    cluster.wait_until_issuing(Some("server-3"));
}

#[test]
fn an_agent_that_was_evicted_banned_or_has_no_use_for_its_token_serves_its_machine_again() {
    let cluster = init_cluster::start_cluster(&["server-1"]);
    let server = machine(&cluster, "server-1");
    let folder = cluster.directory().join("web-1");
    std::fs::create_dir(&folder).unwrap();
    let web = Machine::at(&folder);
    let name = "spiffe://site.test/node/web-1";
    // The line is followed, and the agent started as `mintmark doctor` says. Returns its token.
    let joins = |command: &str| {
        let made = server.runs(&format!("{} -o json", command.replace("NAME", name)));
        let made: Value = serde_json::from_str(&made).unwrap();
        let line = made["command"].as_str().unwrap();
        web.runs(&format!("{line} --only-write --dir ."));
        let agent = web.starts(&web.is_told("running", "critical"));
        wait::wait_until("the workload is served", WAIT_MAX, || {
            let fetched = web.shell("mintmark x509 fetch").output().unwrap();
            let fetched = String::from_utf8(fetched.stdout).unwrap();
            fetched.contains("spiffe://site.test/web").then_some(())
        });
        (agent, made["token"].as_str().unwrap().to_owned())
    };
    server.runs(&format!(
        "mintmark entry create --parent-id {name} --spiffe-id spiffe://site.test/web --selector unix:uid:$(id -u)"
    ));
    let (mut agent, mut token) = joins("mintmark token create --spiffe-id NAME");
    for (code, withdraw) in [
        ("MM-2012", "mintmark agent delete"),
        ("MM-2011", "mintmark agent ban"),
        ("MM-2021", ""),
    ] {
        if withdraw.is_empty() {
            // As on a new machine, with a token that is spent.
            drop(agent);
            web.runs("rm -r agent/data agent/keys");
            agent = web.starts(&web.is_told("running", "critical"));
        } else {
            let id = format!("spiffe://site.test/spire/agent/join_token/{token}");
            server.runs(&format!("{withdraw} {id}"));
        }
        let said = wait::wait_until(code, WAIT_MAX, || {
            let log = std::fs::read_to_string(folder.join("started.log")).unwrap();
            let is_told = log.contains(&format!("error[{code}]"));
            (is_told && log.contains("  next: ")).then_some(log)
        });
        drop(agent);
        let advised = advised_commands(&said, &format!("error[{code}]"));
        let for_tokens = advised.iter().find(|one| one.contains("token create"));
        (agent, token) = joins(for_tokens.unwrap());
    }
}
