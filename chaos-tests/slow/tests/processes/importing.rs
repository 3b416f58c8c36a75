//! A cluster imports from a SPIRE server, and the workloads of both talk to each other.

use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::partners::{DOMAIN, count};
use mintmark_workload_api::AllowedPeers;
use tokio::io::AsyncWriteExt as _;

use super::federation::{is_served, workload};

const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_cluster_takes_over_what_a_spire_server_has_and_workloads_of_both_talk() {
    let (old, new) = (DevCluster::start(&DOMAIN), DevCluster::start(&DOMAIN));
    let (web, entry) = old.register("web", &["--hint", "moved"]);
    let socket = old.endpoints().servers[0].admin_socket.clone();
    let socket = socket.to_str().unwrap();
    let import = |more: &[&str]| {
        let command = ["import", "spire", "--spire-socket", socket];
        new.json(&[&command, more].concat())
    };
    let planned = import(&["--dry-run", "--both-ways"]);
    assert!(count(&planned, "authorities") >= 2, "{planned}");
    assert!(count(&planned, "given_authorities") >= 2, "{planned}");
    assert_eq!(planned["entries"][0]["id"], entry.as_str(), "{planned}");
    let found = new.run(&["entry", "show", &entry]);
    assert_eq!(found.status.code(), Some(3), "a dry run changes nothing");

    let done = import(&["--both-ways"]);
    assert_eq!(
        done["entries"],
        new.json(&["entry", "list", "--hint", "moved"])
    );
    assert_eq!(count(&done, "authorities"), count(&planned, "authorities"));
    // The name of the other cluster's node.
    let left_out = done["left_out"].as_object().unwrap();
    assert!(
        left_out.keys().any(|why| why.contains("join_token")),
        "{done}"
    );
    let again = import(&["--both-ways"]);
    for field in [
        "authorities",
        "given_authorities",
        "federations",
        "entries",
        "different",
    ] {
        assert_eq!(count(&again, field), 0, "{field}: {again}");
    }

    // One workload has moved, the other has not.
    let (server, client) = (workload(&new, "moved").await, workload(&old, "moved").await);
    let peers = AllowedPeers::only(web.parse().unwrap());
    let mut clients = server
        .mutual_tls(peers)
        .listen("127.0.0.1:0")
        .await
        .unwrap();
    let address = clients.local_addr();
    tokio::spawn(async move {
        while let Some(mut client) = clients.accept().await {
            let _ = client.write_all(b"welcome").await;
            let _ = client.shutdown().await;
        }
    });
    let reached = async || {
        while !is_served(&client, &web, address).await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(PATIENCE, reached()).await.unwrap();

    // Taken back, it stays out, although the other server still has it.
    for id in done["authorities"].as_array().unwrap() {
        new.json(&["authority", "revoke", id.as_str().unwrap()]);
    }
    let refused = async || {
        while is_served(&client, &web, address).await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(PATIENCE, refused()).await.unwrap();
    let again = import(&["--only", "authorities"]);
    assert_eq!(count(&again, "authorities"), 0, "{again}");
}
