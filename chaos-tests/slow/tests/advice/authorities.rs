//! Authorities that are not replaced, and a server without its key.

use chaos_tests::real_processes::init_cluster;
use chaos_tests::real_processes::machine::commands;
use serde_json::Value;

use crate::advice::{machine, next_commands};

#[test]
fn a_sealed_server_signs_again_with_its_key_and_a_tainted_authority_goes() {
    let mut cluster = init_cluster::start_cluster(&["server-1"]);
    let server = machine(&cluster, "server-1");
    let folder = init_cluster::machine_folder(&cluster, "server-1");
    let key = folder.join("server/keys/kek");
    cluster.kill("server-1");
    std::fs::rename(&key, folder.join("kek")).unwrap();
    cluster.start("server-1");
    let advice = server.is_told("vault", "critical");
    assert!(
        advice.starts_with(&format!("restore the key to {}", key.display())),
        "{advice}"
    );

    let all = cluster.run_json_until_success(Some("server-1"), &["authority", "list"]);
    let is_active = |one: &&Value| one["kind"] == "x509" && one["state"] == "active";
    let active = all.as_array().unwrap().iter().find(is_active).unwrap();
    let id = active["id"].as_str().unwrap().to_owned();
    // It is not tainted, nor can it be replaced without the key.
    let revoke = format!("mintmark authority revoke {id}");
    let taint = next_commands(&server, &revoke, "MM-1215").remove(0);
    server.runs(&taint.replace("AUTHORITY_ID", &id));
    let list = next_commands(&server, &revoke, "MM-1216").remove(0);
    assert!(server.runs(&list).contains("active"));
    let advice = server.is_told("authorities", "critical");
    assert!(advice.starts_with("fix the other findings"), "{advice}");

    std::fs::rename(folder.join("kek"), &key).unwrap();
    server.is_rid_of("vault");
    server.is_rid_of("authorities");
    let advice = server.is_told("tainted", "warning");
    assert!(advice.contains(&revoke), "{advice}");
    server.runs(&revoke);
    server.is_rid_of("tainted");
}

#[test]
fn a_stalled_rotation_skips_an_offline_node_which_recovers_by_itself() {
    let mut cluster = init_cluster::start_cluster(&["server-1"]);
    let server = machine(&cluster, "server-1");
    cluster.kill("agent");
    let refused = server.fails("mintmark authority rotate --deadline 0s");
    assert!(refused.contains("between 10s and 24h"), "{refused}");
    server.runs("mintmark authority rotate --kind x509 --deadline 1h");
    server.runs("mintmark authority rotate --pause");
    server.runs(&server.is_told("rotation", "warning"));
    let advice = server.is_told("rotation", "warning");
    server.runs(&format!("{} --wait", commands(&advice)[0]));
    server.is_rid_of("rotation");

    cluster.start("agent");
    let entry = cluster.create_own_entry(None).unwrap();
    cluster.wait_until_entry_served(&entry);
}
