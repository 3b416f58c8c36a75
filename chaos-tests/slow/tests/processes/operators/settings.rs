//! The settings of a cluster: an operator changes them, the files of its servers do not.

use std::path::Path;

use chaos_tests::real_processes::daemon::Daemon;
use chaos_tests::real_processes::operator::{PATIENCE, code, complaint, mintmark};
use chaos_tests::real_processes::wait;
use serde_json::{Value, json};

use super::starting::{set, stopped};

/// What a command prints that must succeed.
pub fn answer(directory: &Path, arguments: &[&str]) -> Value {
    let output = mintmark(directory, arguments);
    assert_eq!(code(&output), 0, "{arguments:?}: {}", complaint(&output));
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn a_file_that_differs_changes_nothing_but_names_the_command_that_would() {
    let temporary = stopped("settings.test");
    let directory = temporary.path();
    set(directory, "server-1", "ttl.x509_svid", "3m");
    let _server = Daemon::start(directory, "server-1");
    let command = wait::wait_until("the server says what differs", PATIENCE, || {
        let log = std::fs::read_to_string(directory.join("log/server-1.log")).unwrap();
        let (_, command) = log.split_once("command=\"mintmark ")?;
        command.split_once('"').map(|(words, _)| words.to_owned())
    });
    let settings = answer(directory, &["cluster", "settings"]);
    assert_eq!(settings["x509_svid_ttl"], 120, "{settings}");
    assert_eq!(settings["changed"], json!([]));

    let words: Vec<&str> = command.split(' ').collect();
    let change = json!({"key": "ttl.x509_svid", "before": "2m", "after": "3m"});
    assert_eq!(answer(directory, &words)["changed"], json!([change]));
    let status = answer(directory, &["cluster", "status"]);
    assert_eq!(status["settings"]["x509_svid_ttl"], 180, "{status}");
    let log = mintmark(directory, &["audit", "tail", "--from", "0"]).stdout;
    let log = String::from_utf8(log).unwrap();
    assert!(log.contains("settings.change"), "{log}");

    let refused = mintmark(directory, &["cluster", "settings", "--ttl-ca", "10m"]);
    let said = complaint(&refused);
    assert_eq!(code(&refused), 2, "{said}");
    assert!(said.contains("ttl.x509_svid to at most 1m40s"), "{said}");
}
