//! More than one disaster: a second restore, an outage longer than an SVID, a change of keys that agents missed.

use std::path::Path;

use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::dev::send_signal;
use chaos_tests::real_processes::wait;
use serde_json::Value;

use super::{
    SHORT, config, kept_statements, lose, own_user, renews, run, running, suggested_rejoin_command,
    text, wait_for_new_svid,
};
use chaos_tests::real_processes::setup_folder::SetupFolder;

/// Makes a backup. Returns the command that restores it.
fn back_up(cluster: &DaemonCluster) -> Vec<String> {
    let directory = cluster.directory();
    let [key, file] = ["key.txt", "cluster.age"].map(|name| directory.join(name));
    let made = run(&["backup", "keygen", text(&key)], directory);
    let recipient = made["recipient"].as_str().unwrap();
    let create = ["backup", "create", text(&file), "--recipient", recipient];
    let made = run(&create, directory);
    let config = config(cluster, "server-1");
    let restore = ["backup", "restore", text(&file), "--identity", text(&key)];
    let pin = made["trust_domain_key_pin"].as_str().unwrap();
    let more = [
        "--config",
        text(&config),
        "--accept-lost-denials",
        "--pin",
        pin,
    ];
    let words = restore.iter().chain(&more);
    words.map(|word| (*word).to_owned()).collect()
}

/// Loses the server's disk and restores the backup.
fn restores(cluster: &mut DaemonCluster, restore: &[String]) {
    lose(cluster, "server-1");
    let words: Vec<&str> = restore.iter().map(String::as_str).collect();
    run(&words, cluster.directory());
    cluster.start("server-1");
}

#[test]
fn agents_return_after_each_of_two_restores_from_one_back_up() {
    let mut cluster = running(&["server-1"]);
    let directory = cluster.directory().to_owned();
    let restore = back_up(&cluster);
    // Both begin epoch 2. Agents know it from the first one, so the cluster leaves it again.
    for epoch in [2, 3] {
        let before = kept_statements(&directory, &["agent"]);
        cluster.kill("server-1");
        restores(&mut cluster, &restore);
        wait::wait_until("the epoch is new to the agent", WAIT_MAX, || {
            let status = cluster.run_json(&["cluster", "status"])?;
            (status["epoch"] == epoch).then_some(())
        });
        wait_for_new_svid(&cluster);
        wait::wait_until("the agent keeps a statement of it", WAIT_MAX, || {
            (kept_statements(&directory, &["agent"]) != before).then_some(())
        });
        assert!(cluster.is_running("agent"));
    }
}

#[test]
fn without_a_copy_of_the_log_all_api_keys_are_revoked_unless_they_are_skipped() {
    let mut cluster = running(&["server-1"]);
    let directory = cluster.directory().to_owned();
    let file = directory.join("deploy.key");
    let enable = ["governance", "enable", "--who", "oidc:group:admins"];
    run(&enable, &directory);
    let create = ["key", "create", "deployments", "--ttl", "1d", "--write"];
    run(&[&create[..], &[text(&file)]].concat(), &directory);
    let revoking = back_up(&cluster);
    let mut keeping = revoking.clone();
    keeping.extend(["--skip", "keys"].map(str::to_owned));
    for (restore, left) in [(keeping, 1), (revoking, 0)] {
        cluster.kill("server-1");
        restores(&mut cluster, &restore);
        let keys = cluster.run_json_until_success(Some("server-1"), &["key", "list"]);
        assert_eq!(keys.as_array().unwrap().len(), left, "{keys}");
    }
}

#[test]
fn an_agent_whose_svid_expired_in_the_outage_returns_after_the_restore() {
    let mut cluster = running(&["server-1"]);
    let restore = back_up(&cluster);
    // The backup does not know its last SVID.
    renews(&cluster);
    let lacks_svid =
        |cluster: &DaemonCluster| cluster.log_of("agent").matches("\"own svid\"").count();
    let before = lacks_svid(&cluster);
    cluster.kill("server-1");
    wait::wait_until("its SVID expires", WAIT_MAX, || {
        (lacks_svid(&cluster) > before).then_some(())
    });
    restores(&mut cluster, &restore);
    wait_for_new_svid(&cluster);
    assert!(cluster.is_running("agent"));
}

#[test]
fn agents_follow_a_server_that_goes_on_alone_after_a_change_of_authority() {
    let servers = ["server-1", "server-2", "server-3"];
    let mut cluster = running(&servers);
    let directory = cluster.directory().to_owned();
    run(&["authority", "rotate", "--wait"], &directory);
    for server in servers {
        cluster.kill(server);
    }
    lose(&cluster, "server-1");
    lose(&cluster, "server-3");
    let config = config(&cluster, "server-2");
    let recover = ["cluster", "recover", "--config", text(&config)];
    run(
        &[&recover[..], &["--accept-lost-denials"]].concat(),
        &directory,
    );
    cluster.start("server-2");
    wait_for_new_svid(&cluster);
    renews(&cluster);
    assert!(cluster.is_running("agent"));
}

#[test]
fn an_agent_that_missed_a_new_trust_domain_key_returns_by_what_it_suggests() {
    let site = SetupFolder::create();
    let first = site.first("a");
    let line = |of: &Value| of["command"].as_str().unwrap().to_owned();
    site.paste("b", &line(&first["join_server"][0]));
    let short = ["--ttl-x509-svid", SHORT, "--ttl-agent-svid", SHORT];
    site.json("a", &[&["cluster", "settings"][..], &short].concat());
    site.paste("node", &line(&first["join_agent"][0]));
    let name = first["join_agent"][0]["spiffe_id"].as_str().unwrap();
    let user = format!("unix:uid:{}", own_user());
    let entry = ["entry", "create", "--parent-id", name, "--selector", &user];
    let id = ["--spiffe-id", "spiffe://setup.test/web"];
    site.json("a", &[&entry[..], &id].concat());
    let serves = || {
        wait::wait_until("the workload has an SVID", WAIT_MAX, || {
            let fetched = site.run("node", &["x509", "fetch"]);
            fetched.status.success().then_some(())
        });
    };
    serves();
    let agent = site.daemons_of("node");
    for pid in &agent {
        send_signal(*pid, "TERM");
    }
    wait::wait_until("the agent ends", WAIT_MAX, || {
        let gone = |pid: &u32| !Path::new(&format!("/proc/{pid}")).exists();
        agent.iter().all(gone).then_some(())
    });

    site.json("a", &["cluster", "remove", "2", "--compromised"]);
    site.json("a", &["authority", "rotate", "--wait"]);
    wait::wait_until("the trust-domain key is replaced", WAIT_MAX, || {
        let status = site.json("a", &["cluster", "status"]);
        let is_new = status["trust_domain_key_pin"] != first["fingerprint"];
        (is_new && status["trust_domain_key_outdated"] == false).then_some(())
    });
    let suggested = suggested_rejoin_command(&site);
    let words: Vec<&str> = suggested.split(' ').collect();
    assert!(suggested.ends_with(name), "{suggested}");
    site.paste("node", &line(&site.json("a", &words)));
    serves();
}
