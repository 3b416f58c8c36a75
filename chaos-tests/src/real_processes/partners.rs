//! Development clusters that federate or import from each other.

use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::real_processes::binary;
use crate::real_processes::dev::DevCluster;

pub const PATIENCE: Duration = Duration::from_secs(60);

/// Runs the line that `host` prints, at `guest`, as an operator there does.
pub fn accept(guest: &DevCluster, host: &DevCluster) {
    let invitation = host.run(&["federation", "invite"]);
    let line = String::from_utf8(invitation.stdout).unwrap();
    assert_eq!(line.lines().count(), 1, "{line}");
    let folder = binary::mintmark_binary().parent().unwrap();
    let path = std::env::var("PATH").unwrap();
    let accepted = Command::new("sh")
        .args(["-ec", &line])
        .env("PATH", format!("{}:{path}", folder.display()))
        .env("MINTMARK_DIR", guest.directory())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&accepted.stderr);
    assert!(accepted.status.success(), "{line}{said}");
}

/// Returns the finding of `doctor` with this ID.
pub fn finding(cluster: &DevCluster, id: &str) -> Option<Value> {
    let found = cluster.run(&["doctor", "-o", "json"]).stdout;
    let found: Vec<Value> = serde_json::from_slice(&found).unwrap();
    found.into_iter().find(|one| one["id"] == id)
}
pub const DOMAIN: [&str; 2] = ["--trust-domain", "example.test"];

pub fn count(report: &Value, field: &str) -> usize {
    report[field].as_array().unwrap().len()
}
