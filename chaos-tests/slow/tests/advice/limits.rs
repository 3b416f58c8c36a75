//! A listener that is full.

use chaos_tests::real_processes::init_cluster;

use crate::advice::machine;

#[test]
fn a_full_listener_is_reported_and_admits_the_agent_once_its_limit_is_raised() {
    let mut cluster = init_cluster::start_cluster(&["server-1"]);
    let server = machine(&cluster, "server-1");
    cluster.wait_until_issuing(None);
    let before = cluster.agents();
    cluster.prepare_agent("agent-2");
    cluster.stop("server-1");
    cluster.edit_config("server-1", |text| text + "\n[limits]\nconnections = 1\n");
    cluster.start("server-1");
    // Two agents compete for one connection.
    cluster.wait_until_issuing(None);
    cluster.start("agent-2");

    let advice = server.is_told("limits", "warning");
    assert!(advice.contains("raise the reported setting"), "{advice}");
    server.is_told("agents", "warning");
    let log = cluster.log_of("server-1");
    assert!(log.contains("`limits.connections`"), "{log}");

    cluster.stop("server-1");
    cluster.edit_config("server-1", |text| {
        text.replace("connections = 1\n", "connections = 100\n")
    });
    cluster.start("server-1");
    cluster.wait_for_new_agent(&before);
    server.is_rid_of("limits");
    server.is_rid_of("agents");
}
