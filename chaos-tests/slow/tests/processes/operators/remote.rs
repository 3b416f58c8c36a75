//! Remote administration: contexts, the pin, and the operations that are local only.

use std::path::Path;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{code, complaint};
use chaos_tests::real_processes::remote_user::{RemoteUser, invitation_arguments};
use serde_json::Value;

/// An SVID for an identity with an entry marked admin, in files.
fn admin(dev: &DevCluster, folder: &Path) -> String {
    let (id, _) = dev.register("ops", &["--admin"]);
    let folder = folder.to_str().unwrap();
    dev.json(&["x509", "mint", "--spiffe-id", &id, "--write", folder]);
    id
}

#[test]
fn an_admin_workload_administers_from_another_machine() {
    let (dev, far) = (DevCluster::start(&[]), RemoteUser::create());
    let files = far.home().join("ops");
    let id = admin(&dev, &files);
    let (files, server) = (files.to_str().unwrap(), &dev.endpoints().servers[0].api);
    let there = ["--server", server.as_str(), "--identity", files];
    let at = |arguments: &[&'static str]| [arguments, &there[..]].concat();
    let entries = far.json(&at(&["entry", "list"]));
    assert!(entries.as_array().unwrap().len() > 1, "{entries}");
    assert_eq!(far.json(&at(&["whoami"]))["caller"], id.as_str());
    for arguments in [
        &["cluster", "status"][..],
        &["agent", "list"],
        &["token", "generate"],
    ] {
        far.json(&at(arguments));
    }
    assert_eq!(code(&far.run(&at(&["audit", "verify"]))), 0);
    // Operations that give control of the whole cluster are available only on its servers.
    let local = ["MM-1350", "--context local"];
    far.run_refused(&at(&["token", "server"]), 4, &local);
    far.run_refused(&at(&["cluster", "settings"]), 4, &local);
    let key = dev.json(&[
        "backup",
        "keygen",
        far.home().join("backup.key").to_str().unwrap(),
    ]);
    let key = key["recipient"].as_str().unwrap().to_owned();
    let backup = far.home().join("copy.age");
    let copy = [
        "backup",
        "create",
        backup.to_str().unwrap(),
        "--recipient",
        &key,
    ];
    far.run_refused(&[&copy[..], &there].concat(), 4, &local);
    // An agent's identity on this machine is enough as well.
    let dir = dev.directory().to_str().unwrap();
    let by_agent = ["--mintmark-dir", dir, "--server", server, "--identity", &id];
    let mut command = far.command(&[&["entry", "count", "-o", "json"][..], &by_agent].concat());
    let output = command
        .env_remove("SPIFFE_ENDPOINT_SOCKET")
        .output()
        .unwrap();
    assert_eq!(code(&output), 0, "{}", complaint(&output));
}

#[test]
fn a_context_knows_its_cluster_by_the_pin() {
    let (dev, far) = (DevCluster::start(&[]), RemoteUser::create());
    let files = far.home().join("ops");
    admin(&dev, &files);
    let files = files.to_str().unwrap();
    far.run_refused(&["entry", "list", "--context", "prod"], 3, &["MM-3620"]);
    let line = invitation_arguments(&dev, "prod");
    let mut words: Vec<&str> = line.iter().map(String::as_str).collect();
    words.extend(["--identity", files]);
    far.json(&words);
    // The remote machine has no server, but still gets the findings for the cluster's servers.
    let output = far.run(&["doctor", "-o", "json"]);
    let findings: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
    let found = |id: &str| findings.iter().find(|one| one["id"] == id).unwrap();
    assert_eq!(found("quorum")["severity"], "ok");
    assert_eq!(found("vault")["about"], "server-1");
    let fix = found("development")["fix"].as_str().unwrap();
    assert!(fix.ends_with(" # on a server"), "{fix}");
    let listed = far.json(&["context", "list"]);
    assert_eq!(listed[0]["name"], "prod");
    assert_eq!(listed[0]["current"], true);
    far.json(&["entry", "list"]);

    // The cached bundle no longer verifies any server, as after a rotation, so it is fetched again.
    let trust = far.home().join("mintmark/contexts/prod/trust.json");
    let mut known: Value = serde_json::from_slice(&std::fs::read(&trust).unwrap()).unwrap();
    let other = DevCluster::start(&[]);
    let bundle = other.run(&["bundle", "show", "--format", "spiffe"]).stdout;
    known["bundle"] = String::from_utf8(bundle).unwrap().into();
    std::fs::write(&trust, known.to_string()).unwrap();
    far.json(&["entry", "list"]);

    // Another cluster of the same name has another pin, and does not accept our identity.
    let elsewhere = &other.endpoints().servers[0].api;
    far.run_refused(
        &["entry", "list", "--server", elsewhere, "--context", "prod"],
        8,
        &["MM-3623"],
    );
    let alone = ["entry", "list", "--server", elsewhere, "--identity", files];
    far.run_refused(&alone, 8, &["MM-3623"]);
    let line = invitation_arguments(&other, "other");
    let mut words: Vec<&str> = line.iter().map(String::as_str).collect();
    words.extend(["--identity", files]);
    far.json(&words);
    far.run_refused(&["entry", "list"], 4, &["MM-3625"]);
    let wrong = "00".repeat(32);
    let pinned = words.iter().position(|word| *word == "--pin").unwrap() + 1;
    words[pinned] = &wrong;
    far.run_refused(&words, 8, &["MM-3623"]);

    far.json(&["context", "use", "prod"]);
    far.json(&["entry", "list"]);
    far.json(&["context", "remove", "prod"]);
    far.run_refused(
        &["context", "use", "prod"],
        3,
        &["MM-3620", "mintmark context list"],
    );
}

#[test]
fn what_is_missing_for_the_way_to_a_server_is_named() {
    let far = RemoteUser::create();
    far.run_refused(&["context", "add", "a/b", "--server", "x"], 2, &["MM-3621"]);
    far.run_refused(
        &["context", "add", "prod"],
        2,
        &["MM-3621", "context invite"],
    );
    let nobody = ["entry", "list", "--server", "127.0.0.1:1"];
    far.run_refused(&nobody, 2, &["MM-3622", "mintmark login"]);
    let empty = ["--identity", far.home().to_str().unwrap()];
    far.run_refused(
        &[&nobody[..], &empty].concat(),
        2,
        &["MM-3622", "--identity"],
    );
    let add = [
        "context",
        "add",
        "prod",
        "--server",
        "127.0.0.1:1",
        "--trust-domain",
        "example.org",
    ];
    let pin = "00".repeat(32);
    far.run_refused(
        &[&add[..], &["--pin", &pin]].concat(),
        5,
        &["MM-3624", "127.0.0.1:1"],
    );
}
