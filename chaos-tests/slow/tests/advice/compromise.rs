//! The servers' own key after a compromise.

use chaos_tests::real_processes::cluster::WAIT_MAX;
use chaos_tests::real_processes::{init_cluster, wait};

use crate::advice::machine;

#[test]
fn the_key_is_replaced_when_all_servers_run_and_the_agents_have_its_pin() {
    let servers = ["server-1", "server-2", "server-3", "server-4"];
    let mut cluster = init_cluster::start_cluster(&servers);
    let [first, .., last] = servers.map(|name| machine(&cluster, name));
    cluster.kill("server-4");
    first.runs("mintmark cluster remove 3 --compromised");
    wait::wait_until("the server is named that is down", WAIT_MAX, || {
        let advice = first.is_told("compromise", "critical");
        advice.starts_with("start server-4; ").then_some(())
    });
    let _server = last.starts(&last.is_told("running", "critical"));
    first.is_rid_of("compromise");

    let advice = first.is_told("pins", "warning");
    let (_, line) = advice.split_once("set ").unwrap();
    let (line, _) = line.split_once(" in its configuration").unwrap();
    cluster.edit_config("agent", |text| {
        let lines = text.lines().map(|old| {
            let is_it = old.starts_with("trust_domain_key");
            if is_it { line } else { old }
        });
        lines.collect::<Vec<_>>().join("\n")
    });
    cluster.stop("agent");
    cluster.start("agent");
    first.is_rid_of("pins");
}
