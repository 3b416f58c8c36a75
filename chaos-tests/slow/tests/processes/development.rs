//! The bundle file of a development cluster across rotations.

use chaos_tests::real_processes::dev::{DevCluster, send_signal};
use chaos_tests::real_processes::operator::PATIENCE;
use chaos_tests::real_processes::wait;

#[test]
fn the_bundle_file_follows_the_authorities_also_without_the_first_server() {
    let flags = ["--servers", "3", "--x509-ttl", "5s", "--ca-ttl", "30s"];
    let dev = DevCluster::start(&flags);
    let endpoints = dev.endpoints();
    let at_first = std::fs::read(&endpoints.bundle).unwrap();
    let authority = dev.json(&["x509", "fetch"])[0]["authority_id"].clone();
    send_signal(u32::try_from(endpoints.servers[0].pid).unwrap(), "KILL");
    let scratch = tempfile::tempdir().unwrap();
    let files = scratch.path().to_str().unwrap();
    let svid = scratch.path().join("svid.0.pem");
    let verify = ["x509", "verify", svid.to_str().unwrap(), "--bundle"];
    let verify = [&verify[..], &[endpoints.bundle.to_str().unwrap()]].concat();
    let what = "an SVID of another authority verifies by the file";
    wait::wait_until(what, PATIENCE, || {
        let fetched = dev.run(&["x509", "fetch", "--write", files, "-o", "json"]);
        let svids: serde_json::Value = serde_json::from_slice(&fetched.stdout).ok()?;
        let verified = dev.run(&verify).status.success();
        // After a slow start, the first bundle may already have contained the next authority.
        let has_changed = std::fs::read(&endpoints.bundle).unwrap() != at_first;
        (svids[0]["authority_id"] != authority && verified && has_changed).then_some(())
    });
}
