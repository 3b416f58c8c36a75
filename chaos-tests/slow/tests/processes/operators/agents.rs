//! How the records of agents that are gone are removed.

use chaos_tests::real_processes::daemon::Daemon;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{PATIENCE, code, complaint, mintmark};
use chaos_tests::real_processes::remote_user::{RemoteUser, invitation_arguments};
use chaos_tests::real_processes::wait;
use serde_json::{Value, json};

use super::settings::answer;

/// Prepares a user who can list every agent but cannot delete one. Returns the path of their API key.
fn invite_developer(dev: &DevCluster, user: &RemoteUser) -> String {
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    let line = invitation_arguments(dev, "prod");
    user.json(&line.iter().map(String::as_str).collect::<Vec<_>>());
    let file = user.home().join("lab.key").display().to_string();
    let key = dev.json(&["key", "create", "lab", "--ttl", "1d", "--write", &file]);
    let who = key["selector"].as_str().unwrap();
    let grant = ["grant", "create", "--who", who, "--role"];
    dev.json(&[&grant[..], &["auditor"]].concat());
    // A dry run does not check the permissions of a user whose roles are all read-only.
    dev.json(&[&grant[..], &["developer", "--scope", "/lab"]].concat());
    file
}

#[test]
fn agents_whose_svids_expired_are_removed_once_and_the_others_stay() {
    let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let directory = temporary.path();
    let dev = DevCluster::start_in(directory, &["--x509-ttl", "4s", "--ca-ttl", "10m"]);
    let agent = dev.json(&["agent", "list"])[0]["id"].clone();
    let gone = dev.json(&["agent", "prune", "--expired-for", "1h"]);
    assert_eq!(gone, json!([]), "it is here");
    let developer = RemoteUser::create();
    let key = invite_developer(&dev, &developer);
    assert!(dev.stop().success());

    let _server = Daemon::start(directory, "server-1");
    let prune = ["agent", "prune", "--expired-for", "1s"];
    let found = wait::wait_until("the agent's SVID expires", PATIENCE, || {
        let found = mintmark(directory, &[&prune[..], &["--dry-run"]].concat()).stdout;
        let found: Value = serde_json::from_slice(&found).ok()?;
        (found != json!([])).then_some(found)
    });
    assert_eq!(found[0]["id"], agent);

    developer.json(&["login", "--api-key-file", &key]);
    let dry_run = developer.run(&[&prune[..], &["--dry-run"]].concat());
    let real_run = developer.run(&prune);
    let refusal = complaint(&real_run);
    assert!(refusal.contains("remove an agent"), "{refusal}");
    assert_eq!(complaint(&dry_run), refusal);
    assert_eq!((code(&dry_run), code(&real_run)), (4, 4));
    assert!(dry_run.stdout.is_empty(), "{dry_run:?}");

    assert_eq!(answer(directory, &["agent", "list"])[0]["id"], agent);
    assert_eq!(answer(directory, &prune)[0]["id"], agent);
    assert_eq!(answer(directory, &prune), json!([]), "it is gone");
    assert_eq!(answer(directory, &["agent", "list"]), json!([]));
}

#[test]
fn the_expiry_that_a_ban_reports_covers_the_svid_of_a_deleted_entry() {
    let dev = DevCluster::start(&["--ca-ttl", "720h"]);
    let (id, entry) = dev.register("web", &["--x509-svid-ttl", "100h"]);
    let fetch = ["x509", "fetch", "--spiffe-id", &id];
    wait::wait_until("the SVID is issued", PATIENCE, || {
        dev.run(&fetch).status.success().then_some(())
    });
    let expiry = dev.json(&fetch)[0]["not_after_unix"].as_i64().unwrap();
    dev.json(&["entry", "delete", &entry]);
    let ban = dev.json(&["agent", "ban", &dev.endpoints().node_alias()]);
    assert_eq!(ban["svids_expire_by_unix"], expiry);
}
