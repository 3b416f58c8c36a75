//! A node's problems, as every server and the node itself report them.

use std::time::Duration;

use chaos_tests::real_processes::fault::clock::FakeClock;
use chaos_tests::real_processes::fault::require;
use chaos_tests::real_processes::machine::{Machine, RunningProgram};
use chaos_tests::real_processes::setup_folder::SetupFolder;
use chaos_tests::real_processes::ui_page::UiPage;
use chaos_tests::real_processes::wait::wait_until;

pub const PATIENCE: Duration = Duration::from_secs(120);
pub const RUN_AGENT: &str = r#"mintmark agent run --config "$PWD/agent.toml""#;
const FETCH_JWT: &str = "mintmark jwt fetch --audience $$";

pub fn machine(site: &SetupFolder, name: &str) -> Machine {
    Machine::at(&site.path().join(name))
}

/// Joins a node through the server `a`, with an entry for this user.
pub fn join_node(site: &SetupFolder, name: &str) -> Machine {
    let id = format!("spiffe://setup.test/{name}");
    let token = site.json("a", &["token", "create", "--spiffe-id", &id]);
    site.paste(name, token["command"].as_str().unwrap());
    register(site, name, "web");
    let node = machine(site, name);
    wait_for_token(&node);
    node
}

pub fn register(site: &SetupFolder, node: &str, path: &str) {
    machine(site, "a").runs(&format!(
        "mintmark entry create --parent-id spiffe://setup.test/{node} --spiffe-id spiffe://setup.test/{path} \
         --selector unix:uid:$(id -u)"
    ));
}

/// The audience is new each time, so only a connected agent has such a token.
pub fn wait_for_token(node: &Machine) {
    wait_until("a JWT-SVID", PATIENCE, || {
        node.shell(FETCH_JWT)
            .output()
            .unwrap()
            .status
            .success()
            .then_some(())
    });
}

/// Returns two servers, so that one of them is not the agent's, and a node whose agent is stopped.
fn two_servers_and_a_node(site: &SetupFolder, agent_svid_ttl: &str) -> ([Machine; 2], Machine) {
    let first = site.first("a");
    let join = first["join_server"][0]["command"].as_str().unwrap();
    site.paste("b", &format!("{join} --name b"));
    site.json(
        "a",
        &["cluster", "settings", "--agent-svid-ttl", agent_svid_ttl],
    );
    let node = join_node(site, "node");
    site.stop_daemons_of("node");
    (["a", "b"].map(|name| machine(site, name)), node)
}

fn start_with(node: &Machine, clock: &FakeClock) -> RunningProgram {
    let variables = clock.environment().environment.into_iter();
    let variables = Vec::from_iter(variables.map(|(name, value)| format!("{name}='{value}'")));
    node.starts(&format!("{} {RUN_AGENT}", variables.join(" ")))
}

#[test]
fn a_wrong_node_clock_is_named_everywhere_until_it_is_corrected() {
    let site = SetupFolder::create();
    let clock = require(FakeClock::create(site.path()));
    let ([a, b], node) = two_servers_and_a_node(&site, "1h");
    let agent = start_with(&node, &clock);
    wait_for_token(&node);
    clock.set_offset(630);
    for place in [&a, &b, &node] {
        assert!(
            place
                .is_told("node-clocks", "warning")
                .starts_with("timedatectl")
        );
        let explained = place.runs("mintmark explain --spiffe-id spiffe://setup.test/web");
        assert!(explained.contains("clock is 10m"), "{explained}");
    }
    let error = node.fails(FETCH_JWT);
    assert!(error.contains("next: Correct the node's clock"), "{error}");
    let ui = UiPage::open(b.shell("exec mintmark ui --no-browser -o json"));
    let agents = site.json("a", &["agent", "list"]);
    let agent_page = format!("agent?id={}", agents[0]["id"].as_str().unwrap());
    for (path, text) in [("agents", "wrong clock"), (&agent_page, "clock is 10m")] {
        assert!(ui.fetch(path).body.contains(text), "{path}");
    }
    drop(agent);

    // With these offsets, no server's certificate is valid.
    for (offset, direction) in [(7_200, "ahead of"), (-7_200, "behind")] {
        site.stop_daemons_of("node");
        clock.set_offset(offset);
        let _agent = start_with(&node, &clock);
        node.is_told("node-clocks", "warning");
        let error = node.fails(FETCH_JWT);
        assert!(
            error.contains(&format!("{direction} the servers")),
            "{error}"
        );
        clock.set_offset(0);
        wait_for_token(&node);
        for place in [&a, &b, &node] {
            place.is_rid_of("node-clocks");
            assert!(
                place
                    .findings()
                    .iter()
                    .all(|one| one["id"] != "node-clones")
            );
        }
    }
}

#[test]
fn a_node_that_cannot_save_its_state_is_reported_until_it_can() {
    let site = SetupFolder::create();
    let ([a, b], node) = two_servers_and_a_node(&site, "1h");
    let _agent = node.starts(RUN_AGENT);
    wait_for_token(&node);
    // Unlike a change of permissions, this also stops root.
    node.runs("mv agent/data agent/moved && touch agent/data");
    for place in [&node, &a, &b] {
        place.is_told("node-storage", "warning");
    }
    node.runs("rm agent/data");
    for place in [&node, &a, &b] {
        place.is_rid_of("node-storage");
    }
}

#[test]
fn a_copied_node_is_reported_by_every_server_and_can_join_as_a_new_node() {
    let site = SetupFolder::create();
    let (servers, node) = two_servers_and_a_node(&site, "30s");
    node.runs(r#"cp -a . ../copy && sed -i "s|$PWD|${PWD%/*}/copy|" ../copy/agent.toml"#);
    let _original = node.starts(RUN_AGENT);
    wait_for_token(&node);
    // The first to renew keeps the identity.
    let serial = || site.json("a", &["agent", "list"])[0]["serial"].clone();
    let before = serial();
    wait_until("the original renews", PATIENCE, || {
        (serial() != before).then_some(())
    });
    let copy = machine(&site, "copy").starts(RUN_AGENT);
    for server in &servers {
        server.is_told("node-clones", "warning");
    }
    drop(copy);
    std::fs::remove_dir_all(site.path().join("copy")).unwrap();
    join_node(&site, "copy");
    wait_for_token(&node);
}
