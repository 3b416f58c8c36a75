//! Commands against a cluster whose first server accepts connections and never responds.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "tests"
)]

use chaos_tests::real_processes::cluster::WAIT_MAX;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::Frozen;
use chaos_tests::real_processes::remote_user::{RemoteUser, invitation_arguments};
use chaos_tests::real_processes::wait;

#[test]
fn local_and_remote_commands_skip_a_frozen_server_and_make_their_change_once() {
    let (dev, far) = (DevCluster::start(&["--servers", "3"]), RemoteUser::create());
    let files = far.home().join("ops");
    let files = files.to_str().unwrap();
    let (id, _) = dev.register("ops", &["--admin"]);
    dev.json(&["x509", "mint", "--spiffe-id", &id, "--write", files]);
    let invitation = invitation_arguments(&dev, "prod");
    let mut add_context: Vec<&str> = invitation.iter().map(String::as_str).collect();
    add_context.extend(["--identity", files]);
    let tokens = || {
        let listed = dev.run(&["audit", "tail", "--from", "0", "-o", "json"]);
        let events = String::from_utf8(listed.stdout).unwrap();
        events.matches("\"token.create\"").count()
    };
    let before = tokens();

    let frozen = Frozen::new(dev.endpoints().servers[0].pid.unsigned_abs());
    wait::wait_until("the other servers commit", WAIT_MAX, || {
        let status = dev.json(&["cluster", "status"]);
        assert_ne!(status["node_id"], 1);
        (status["commit"]["result"] == "committed" && status["members"][0]["silent"] == true)
            .then_some(())
    });
    far.json(&add_context);
    // Creating a token is not idempotent.
    dev.json(&["token", "generate"]);
    far.json(&["token", "generate"]);

    drop(frozen);
    wait::wait_until("the first server has caught up", WAIT_MAX, || {
        let status = dev.json(&["cluster", "status"]);
        (status["node_id"] == 1 && status["commit"]["result"] == "committed").then_some(())
    });
    assert_eq!(tokens(), before + 2);
}
