//! A server is taken out of the cluster, and another takes its place.

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{PATIENCE, code, refused};
use chaos_tests::real_processes::wait;

/// Node ids of the servers that vote, as one of them says.
fn voters(dev: &DevCluster) -> Vec<u64> {
    let status = dev.json(&["cluster", "status"]);
    let members = status["members"].as_array().unwrap().iter();
    let voters = members.filter(|member| member["voter"] == true);
    voters
        .map(|member| member["node_id"].as_u64().unwrap())
        .collect()
}

fn active(dev: &DevCluster) -> Vec<String> {
    let all = dev.json(&["authority", "list"]);
    let active = all.as_array().unwrap().iter();
    let active = active.filter(|one| one["state"] == "active");
    active
        .map(|one| one["id"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn a_removed_server_ends_leaves_no_key_that_signs_and_is_replaced() {
    let directory = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let flags = ["--servers", "3"];
    let dev = DevCluster::start_in(directory.path(), &flags);
    let before = active(&dev);
    refused(&dev, &["cluster", "remove", "9"], 3, "MM-1203");
    let removed = dev.json(&["cluster", "remove", "3"]);
    assert_eq!(removed["node_id"], 3);
    // It waits for a while, and says truthfully whether the server has left.
    wait::wait_until("it votes no more", PATIENCE, || {
        (voters(&dev) == [1, 2]).then_some(())
    });
    wait::wait_until("others sign", PATIENCE, || {
        let now = active(&dev);
        (now.len() == 2 && now.iter().all(|id| !before.contains(id))).then_some(())
    });
    // It knew the key that encrypts all others. The next start shows that the servers can open everything.
    wait::wait_until("the vault has another data key", PATIENCE, || {
        let status = dev.json(&["cluster", "status"]);
        let is_next = status["data_key_version"] == 2 && status["data_key_outdated"] == false;
        is_next.then_some(())
    });
    wait::wait_until("the data key before is forgotten", PATIENCE, || {
        let log = dev.run(&["audit", "tail", "--from", "0", "-o", "json"]);
        let log = String::from_utf8(log.stdout).unwrap();
        log.contains("\"vault.drop\"").then_some(())
    });
    assert_eq!(code(&dev.run(&["x509", "fetch"])), 0);
    let log = directory.path().join("log/server-3.log");
    wait::wait_until("the server says why it ends", PATIENCE, || {
        let log = std::fs::read_to_string(&log).unwrap();
        log.contains("error[MM-1014]").then_some(())
    });
    wait::wait_until("its place is free", PATIENCE, || {
        let config = directory.path().join("config/server-3.toml");
        (!config.exists()).then_some(())
    });
    assert!(dev.stop().success());

    let dev = DevCluster::start_in(directory.path(), &flags);
    assert_eq!(voters(&dev), [1, 2, 4], "ids are never used again");
    assert!(dev.stop().success());
}
