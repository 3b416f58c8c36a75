//! The servers' own key after a compromise.

use chaos_tests::real_processes::cluster::WAIT_MAX;
use chaos_tests::real_processes::{binary, init_cluster, release, wait};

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

#[test]
fn a_single_server_is_replaced_and_what_it_exposed_is_reported_until_it_is_safe() {
    let mut cluster = init_cluster::start_cluster(&["server-1"]);
    let old = release::RELEASE_0_5.binary();
    cluster.stop("agent");
    cluster.set_daemon_binary("agent", old);
    cluster.start("agent");
    let stolen = machine(&cluster, "server-1");
    stolen.runs("echo old | mintmark secret create db --owner ops");
    stolen.runs("mintmark governance enable --who oidc:group:admins");
    stolen.runs("mintmark key create deploy --ttl 1d");
    let refusal = stolen.fails("mintmark cluster remove 1 --compromised");
    assert!(refusal.contains("`mintmark token server`"), "{refusal}");

    let invitation = init_cluster::join_line(&cluster, "server-1");
    init_cluster::run_join_line(&cluster, "server-2", &invitation);
    cluster.start("server-2");
    cluster.wait_until_issuing(Some("server-2"));
    wait::wait_until("the new server votes", WAIT_MAX, || {
        let status = cluster.run_json_on(Some("server-2"), &["cluster", "status"])?;
        (status["members"][1]["voter"] == true).then_some(())
    });
    let clean = machine(&cluster, "server-2");
    let output = clean.runs("mintmark cluster remove 1 --compromised --wait");
    for label in ["old agents", "voided", "secrets", "API keys", "log key"] {
        assert!(output.contains(&format!("\n{label} ")), "{output}");
    }
    assert!(!output.contains("skipped"), "{output}");

    clean.is_told("pins", "critical");
    cluster.stop("agent");
    cluster.set_daemon_binary("agent", binary::mintmark_binary());
    cluster.start("agent");
    clean.is_told("pins", "warning");

    let advice = clean.is_told("exposed", "warning");
    for command in chaos_tests::real_processes::machine::commands(&advice) {
        let command = command.replace("NAME", "db").replace("ID", "deploy");
        clean.runs(&format!("echo new | {command}"));
    }
    clean.is_rid_of("exposed");
}
