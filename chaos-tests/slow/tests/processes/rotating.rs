//! All authorities are replaced under workloads that notice nothing.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use chaos_tests::real_processes::dev::{DevCluster, send_signal};
use chaos_tests::real_processes::operator::refused;
use chaos_tests::real_processes::wait;
use serde_json::Value;

/// Agents spread their part over ten seconds, and a new leader takes its time.
const PATIENCE: Duration = Duration::from_secs(120);

/// A workload with an open stream, and the authorities of the SVIDs that it was sent.
struct Workload {
    child: Child,
    signed_by: Arc<Mutex<Vec<String>>>,
}

impl Workload {
    fn start(dev: &DevCluster) -> Self {
        let mut child = dev
            .command(&["x509", "fetch", "--watch", "-o", "json"])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let signed_by = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&signed_by);
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                let update: Value = serde_json::from_str(&line).unwrap();
                let authority = update["authority_id"].as_str().unwrap().to_owned();
                sink.lock().unwrap().push(authority);
            }
        });
        Self { child, signed_by }
    }

    fn last(&self) -> Option<String> {
        self.signed_by.lock().unwrap().last().cloned()
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn x509(dev: &DevCluster) -> Vec<Value> {
    let all = dev.json(&["authority", "list"]);
    let all = all.as_array().unwrap().iter();
    all.filter(|one| one["kind"] == "x509").cloned().collect()
}

fn kill_the_leader(dev: &DevCluster) {
    let status = dev.json(&["cluster", "status"]);
    let mut members = status["members"].as_array().unwrap().iter();
    let leader = members.find(|one| one["node_id"] == status["leader"]);
    let name = leader.unwrap()["name"].as_str().unwrap();
    let servers = dev.endpoints().servers;
    let server = servers.iter().find(|server| server.name == name).unwrap();
    send_signal(u32::try_from(server.pid).unwrap(), "KILL");
}

#[test]
fn a_workload_has_its_next_svid_before_the_old_key_is_revoked_although_the_leader_is_killed() {
    // Nothing is renewed because it is due.
    let dev = DevCluster::start(&["--servers", "3", "--x509-ttl", "1h"]);
    refused(&dev, &["authority", "rotate", "--status"], 3, "MM-3542");
    refused(&dev, &["authority", "rotate", "--abort"], 6, "MM-1218");
    let waiting = dev
        .command(&["authority", "rotate", "--wait"])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    wait::wait_until("the rotation can be aborted", PATIENCE, || {
        let aborted = dev.run(&["authority", "rotate", "--abort"]);
        aborted.status.success().then_some(())
    });
    let waited = waiting.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&waited.stderr);
    assert!(said.contains("MM-3541"), "{said}");

    let workload = Workload::start(&dev);
    let first = wait::wait_until("the workload has an SVID", PATIENCE, || workload.last());

    let started = dev.json(&["authority", "rotate", "--kind", "x509"]);
    assert_eq!(started["state"], "running");
    wait::wait_until("the old authority is tainted", PATIENCE, || {
        let tainted = |one: &Value| one["id"] == *first && one["tainted"] == true;
        x509(&dev).iter().any(tainted).then_some(())
    });
    kill_the_leader(&dev);

    let ended = wait::wait_until("the rotation has ended", PATIENCE, || {
        let last = workload.last();
        let status = dev.json(&["authority", "rotate", "--status"]);
        // What the workload had before the old one was revoked.
        (status["state"] == "finished").then_some(last)
    });
    let second = ended.unwrap();
    assert_ne!(second, first, "revoked before it was replaced");
    for one in x509(&dev) {
        let is_first = one["id"] == *first;
        assert_eq!(one["state"] == "revoked", is_first, "{one}");
        assert_eq!(one["state"] == "active", one["id"] == *second, "{one}");
    }
    let verified = dev.json(&["x509", "fetch"]);
    assert_eq!(verified[0]["authority_id"], *second);
}
