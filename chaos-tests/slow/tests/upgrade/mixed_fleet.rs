//! Rotations while the workloads of a current agent call those of an older agent, or of SPIRE's.

use std::path::Path;
use std::time::Duration;

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::release::{RELEASE_0_4, RELEASE_0_5, RELEASE_0_6};
use chaos_tests::real_processes::spire::{SpireAgent, SpireAgentTarget};
use chaos_tests::real_processes::wait::wait_until;

use crate::upstreams::traffic::{Traffic, go_peer};

/// Shorter than a step's deadline, so the rotation cannot finish by skipping an agent.
const ROTATION_TIME_MAX: Duration = Duration::from_secs(110);

/// Starts a server of this release, and a current agent.
fn start_cluster(server: &Path, svid_ttl: &str) -> DaemonCluster {
    go_peer();
    let mut cluster = DaemonCluster::create(server, &["--x509-ttl", svid_ttl, "--ca-ttl", "24h"]);
    cluster.set_daemon_binary("agent", mintmark_binary());
    cluster.start("server-1");
    cluster.start("agent");
    cluster
}

fn rotate_under_traffic(cluster: &DaemonCluster) -> Traffic {
    let authorities = || {
        ["agent", "agent-2"].map(|agent| {
            let socket = format!("unix://{}", cluster.socket(agent).display());
            let svids =
                cluster.run_json_until_success(None, &["x509", "fetch", "--socket", &socket]);
            svids[0]["authority_id"].as_str().unwrap().to_owned()
        })
    };
    let before = authorities();
    let traffic = Traffic::start(cluster);
    cluster.run_json_until_success(None, &["authority", "rotate", "--kind", "x509"]);
    wait_until("the rotation finishes", ROTATION_TIME_MAX, || {
        std::thread::sleep(Duration::from_millis(500));
        let status = cluster.run_json(&["authority", "rotate", "--status"])?;
        (status["state"] == "finished").then_some(())
    });
    assert!(authorities().iter().all(|id| !before.contains(id)));
    traffic
}

#[test]
fn servers_and_agents_of_release_0_4_and_this_one_rotate_together() {
    rotate_with_old_and_new_servers(RELEASE_0_4.binary());
}

#[test]
fn servers_and_agents_of_release_0_5_and_this_one_rotate_together() {
    rotate_with_old_and_new_servers(RELEASE_0_5.binary());
}

#[test]
fn servers_and_agents_of_release_0_6_and_this_one_rotate_together() {
    rotate_with_old_and_new_servers(RELEASE_0_6.binary());
}

fn rotate_with_old_and_new_servers(old: &Path) {
    for server in [mintmark_binary(), old] {
        let mut cluster = start_cluster(server, "1h");
        cluster.set_daemon_binary("agent-2", old);
        cluster.start_new_agent("agent-2");
        rotate_under_traffic(&cluster).assert_unbroken("the rotation");
    }
}

#[test]
fn spires_agent_follows_a_rotation() {
    // It cannot report its renewals, so the rotation lasts until the old SVIDs expire.
    let cluster = start_cluster(mintmark_binary(), "40s");
    let (endpoints, folder) = (cluster.endpoints(), tempfile::tempdir().unwrap());
    let target = SpireAgentTarget {
        address: endpoints.servers[0].api.parse().unwrap(),
        trust_domain: endpoints.trust_domain.clone(),
        bundle: endpoints.bundle.clone(),
    };
    let alias = endpoints.node_alias();
    let token = cluster.run_json_until_success(None, &["token", "generate", "--spiffe-id", &alias]);
    let _agent = SpireAgent::start(
        folder.path(),
        &cluster.socket("agent-2"),
        &target,
        r#"NodeAttestor "join_token" { plugin_data {} }"#,
        &["-joinToken", token["token"].as_str().unwrap()],
    );
    let mut traffic = rotate_under_traffic(&cluster);
    // SPIRE's agent deletes a tainted SVID before it renews it. Five seconds of traffic are 100 handshakes.
    assert!(traffic.take_failures("no identity issued") <= 100);
    traffic.assert_unbroken("the rotation");
}
