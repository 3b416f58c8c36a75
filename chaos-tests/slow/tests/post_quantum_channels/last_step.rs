//! `cluster settings --require-post-quantum`: whom it locks out, and how each caller returns.

use super::*;

const REQUIRE: &str = "cluster settings --require-post-quantum";
const FORCE: &str = "cluster settings --require-post-quantum --force";
const UNDO: &str = "cluster settings --require-post-quantum=false";

fn assert_locks_out(cluster: &DaemonCluster, expected: &str) {
    let refused = mintmark(cluster.directory(), &words(REQUIRE));
    assert_eq!(refused.status.code(), Some(6));
    assert!(
        complaint(&refused).contains(expected),
        "{}",
        complaint(&refused)
    );
}

fn prints(cluster: &DaemonCluster, line: &str, expected: &str) -> bool {
    String::from_utf8_lossy(&mintmark(cluster.directory(), &words(line)).stdout).contains(expected)
}

fn wait_for_output(cluster: &DaemonCluster, line: &str, expected: &str) {
    wait_until(expected, WAIT_MAX, || {
        prints(cluster, line, expected).then_some(())
    });
}

fn wait_for_log(cluster: &DaemonCluster, daemon: &str, expected: &str) {
    wait_until(expected, WAIT_MAX, || {
        cluster.log_of(daemon).contains(expected).then_some(())
    });
}

#[test]
fn classical_operators_are_refused_until_they_have_ml_dsa_keys() {
    let (cluster, agent) = start("off", "1h");
    let operator = Operator::create(&cluster);
    assert!(!operator.signs_in_with_ml_dsa());
    assert_locks_out(&cluster, "needs --pq full");
    set_mode(&cluster, "full");
    wait_for_agent(&cluster, &agent, true);
    let (at, endpoints) = (cluster.directory().display(), cluster.endpoints());
    let id = format!("spiffe://{}/deployer", endpoints.trust_domain);
    let parent = endpoints.node_alias();
    run(
        &cluster,
        &format!(
            "entry create --entry-id deployer --spiffe-id {id} --parent-id {parent} --selector unix:uid:4242 --admin"
        ),
    );
    let [classical, ml_dsa] = ["ec-p256", "ml-dsa-65"].map(|key| {
        run(
            &cluster,
            &format!("x509 mint --spiffe-id {id} --key-type {key} --write {at}/{key}"),
        );
        format!(
            "agent list --server {} --identity {at}/{key}",
            endpoints.servers[0].api
        )
    });
    assert_locks_out(&cluster, &id);
    run(&cluster, "entry update deployer --key-type ml-dsa-65");
    run(&cluster, REQUIRE);

    let tool = RemoteUser::create();
    tool.run_refused(&words(&classical), 4, &["MM-1109"]);
    tool.json(&words(&ml_dsa));
    operator
        .user
        .run_refused(&["agent", "list"], 4, &["MM-1109", "mintmark login"]);
    assert!(operator.signs_in_with_ml_dsa());
    operator.user.run_refused(&words(UNDO), 4, &[]);
    wait_for_output(&cluster, "audit tail --from 0", "classical_key");

    run(&cluster, UNDO);
    tool.json(&words(&classical));
    run(&cluster, "entry update deployer --require-post-quantum");
    tool.run_refused(&words(&classical), 4, &["MM-1109"]);
}

#[test]
fn an_offline_node_is_listed_and_locked_out_until_it_enrols_again() {
    let (mut cluster, agent) = start("off", "10s");
    wait_for_agent(&cluster, &agent, false);
    let banned = cluster.start_new_agent("agent-2");
    let offline = cluster.start_new_agent("agent-3");
    for (name, id) in [("agent-2", &banned), ("agent-3", &offline)] {
        wait_for_agent(&cluster, id, false);
        cluster.kill(name);
    }
    set_mode(&cluster, "full");
    wait_for_agent(&cluster, &agent, true);
    assert_locks_out(&cluster, "(2 in total)");
    wait_for_output(
        &cluster,
        "report crypto",
        "can resume with its classical key",
    );
    run(&cluster, FORCE);
    for name in ["agent-2", "agent-3"] {
        cluster.start(name);
        wait_for_log(&cluster, name, "MM-1109");
    }
    run(&cluster, &format!("agent ban {banned}"));
    wait_for_log(&cluster, "agent-2", "has banned the agent");

    // The node keeps its data, and gets a new token.
    cluster.kill("agent-3");
    let new = cluster.start_new_agent("agent-3");
    wait_for_agent(&cluster, &new, true);
}

#[test]
fn a_node_whose_first_svid_was_lost_enrols_after_the_undo() {
    let (mut cluster, agent) = start("full", "1h");
    wait_for_agent(&cluster, &agent, true);
    run(&cluster, REQUIRE);
    let new = cluster.start_new_agent("agent-2");
    wait_for_agent(&cluster, &new, true);
    cluster.kill("agent-2");

    // Leave the files that the node had before the response arrived.
    let keys = cluster.directory().join("keys/agent-2");
    let record = cluster.directory().join("data/agent-2/agent.json");
    std::fs::rename(keys.join("agent.key"), keys.join("agent.next-ml-dsa.key")).unwrap();
    std::fs::remove_file(&record).unwrap();
    run(&cluster, UNDO);
    cluster.start("agent-2");
    wait_until("the agent saves an SVID", WAIT_MAX, || {
        record.exists().then_some(())
    });
    wait_for_agent(&cluster, &new, true);
}

#[test]
fn an_old_agent_serves_its_cache_while_refused_and_returns_after_the_undo() {
    let (mut cluster, agent) = start("full", "1h");
    wait_for_agent(&cluster, &agent, true);
    cluster.set_daemon_binary("agent-2", RELEASE_0_4.binary());
    let old = cluster.start_new_agent("agent-2");
    let domain = cluster.endpoints().trust_domain.clone();
    run(
        &cluster,
        &format!(
            "entry create --entry-id web --spiffe-id spiffe://{domain}/web --parent-id {old} --selector unix:uid:4242 \
             --key-type ml-dsa-65 --require-post-quantum"
        ),
    );
    wait_for_output(&cluster, "report crypto", "cannot deliver ML-DSA SVIDs");
    let fix = "entry update web --require-post-quantum=false --key-type ec-p256";
    assert!(prints(&cluster, "doctor", fix));
    run(&cluster, fix);
    assert!(!prints(&cluster, "doctor", "entry-key-types"));

    let socket = format!("--socket unix://{}", cluster.socket("agent-2").display());
    let fetch = || {
        run(&cluster, &format!("x509 fetch {socket}"));
        run(&cluster, &format!("jwt fetch --audience a {socket}"));
    };
    fetch();
    assert_locks_out(&cluster, "(1 in total)");
    run(&cluster, FORCE);
    // Its stream was open and idle.
    wait_for_log(&cluster, "agent-2", "MM-1109");
    wait_for_output(&cluster, "doctor", UNDO);
    fetch();
    wait_for_agent(&cluster, &agent, true);
    run(&cluster, UNDO);
    wait_for_agent(&cluster, &old, false);
}

#[test]
fn a_restore_keeps_the_requirement_and_migrated_agents_return() {
    for before in ["full", "off"] {
        let (mut cluster, agent) = start(before, "20s");
        wait_for_agent(&cluster, &agent, before == "full");
        let at = cluster.directory().display().to_string();
        let key = run(&cluster, &format!("backup keygen {at}/key"));
        let recipient = key["recipient"].as_str().unwrap();
        run(
            &cluster,
            &format!("backup create {at}/backup --recipient {recipient}"),
        );
        run(&cluster, "cluster settings --pq full");
        run(&cluster, REQUIRE);
        let log = mintmark(cluster.directory(), &words("audit tail --from 0"));
        std::fs::write(format!("{at}/copy.jsonl"), log.stdout).unwrap();

        cluster.kill("server-1");
        cluster.delete_data("server-1");
        run(
            &cluster,
            &format!(
                "backup restore {at}/backup --key-file {at}/key --audit {at}/copy.jsonl --config {at}/config/server-1.toml"
            ),
        );
        cluster.start("server-1");
        assert_eq!(
            run(&cluster, "cluster settings")["require_post_quantum"],
            true
        );
        wait_for_agent(&cluster, &agent, true);
    }
}
