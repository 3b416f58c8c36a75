//! `mintmark dev`: the state that its directory persists, the files in it while the cluster runs,
//! and running without root.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{PATIENCE, code, complaint, contents};
use chaos_tests::real_processes::{binary, wait};

use crate::processes::operators::without_root;

fn dev_in(directory: &Path, flags: &[&str]) -> Output {
    Command::new(binary::mintmark_binary())
        .args(["dev", "--dir", directory.to_str().unwrap()])
        .args(flags)
        .args([
            "--exec", "--", "mintmark", "cluster", "status", "-o", "json",
        ])
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

#[test]
fn a_directory_refuses_flags_that_differ_from_what_made_it_and_stays_as_it_is() {
    let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let directory = temporary.path().join("cluster");
    let made = ["--trust-domain", "shape.test", "--x509-ttl", "1m"];
    let output = dev_in(&directory, &made);
    assert!(output.status.success(), "{}", complaint(&output));

    let before = contents(&directory);
    for (flag, value, there) in [
        ("--servers", "3", "1"),
        ("--pq", "hybrid", "off"),
        ("--x509-svid-ttl", "2m", "60s"),
        ("--ca-ttl", "1h", "86400s"),
    ] {
        let output = dev_in(&directory, &[flag, value]);
        let said = complaint(&output);
        assert_eq!(code(&output), 6, "{flag}: {said}");
        for part in ["MM-3107", flag, there, "next:"] {
            assert!(said.contains(part), "{flag}: no {part} in {said}");
        }
        assert!(output.stdout.is_empty());
    }
    let output = dev_in(&directory, &["--trust-domain", "other.test"]);
    assert_eq!(code(&output), 6);
    assert!(
        complaint(&output).contains("MM-3105"),
        "{}",
        complaint(&output)
    );
    assert_eq!(contents(&directory), before, "a refusal changed something");

    for flags in [
        &[][..],
        &[
            "--servers",
            "1",
            "--pq",
            "off",
            "--x509-ttl",
            "60s",
            "--ca-ttl",
            "24h",
        ],
    ] {
        let output = dev_in(&directory, flags);
        assert!(output.status.success(), "{flags:?}: {}", complaint(&output));
        let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(status["trust_domain"], "shape.test");
    }
}

#[test]
fn a_cluster_describes_itself_for_programs() {
    let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let dev = DevCluster::start_in(temporary.path(), &["-o", "json"]);
    let printed = wait::wait_until("the cluster describes itself", PATIENCE, || {
        // Notes come first, for example that the directory has other files.
        let output = dev.output();
        serde_json::from_str::<serde_json::Value>(&output[output.find('{')?..]).ok()
    });
    let file = std::fs::read_to_string(dev.directory().join("endpoints.json")).unwrap();
    let file: serde_json::Value = serde_json::from_str(&file).unwrap();
    assert_eq!(printed, file);
}

/// A first start that is cut off leaves a server with a token that runs out.
#[test]
fn a_cluster_whose_first_start_was_cut_off_starts_again() {
    let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let directory = temporary.path().join("cluster");
    let mut first = Command::new(binary::mintmark_binary())
        .args(["dev", "--servers", "2", "--dir"])
        .arg(&directory)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let config = directory.join("config/server-2.toml");
    wait::wait_until("the second server is to join", PATIENCE, || {
        config.exists().then_some(())
    });
    first.kill().unwrap();
    first.wait().unwrap();
    std::fs::write(directory.join("config/server-2.token"), "worthless").unwrap();
    let again = wait::wait_until("its daemons end with it", PATIENCE, || {
        let output = dev_in(&directory, &[]);
        output.status.success().then_some(output)
    });
    let status: serde_json::Value = serde_json::from_slice(&again.stdout).unwrap();
    let members = status["members"].as_array().map_or(0, Vec::len);
    assert_eq!(members, 2, "{status}");
}

#[test]
fn p9_a_newcomer_has_a_verified_svid_with_one_command_and_without_root() {
    let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let exec = ["dev", "--exec", "--", "sh", "-c"];
    let script = "id -u && mintmark x509 fetch -o json";
    let mut command = without_root::mintmark(temporary.path());
    let output = command.args(exec).arg(script).output().unwrap();
    assert!(output.status.success(), "{}", complaint(&output));
    let printed = String::from_utf8(output.stdout).unwrap();
    let (uid, svids) = printed.split_once('\n').unwrap();
    assert_ne!(uid, "0", "the command ran as root");
    let svids: serde_json::Value = serde_json::from_str(svids).unwrap();
    assert_eq!(svids[0]["verified"], true, "{svids}");
    let left: Vec<_> = std::fs::read_dir(temporary.path().join("tmp"))
        .unwrap()
        .flatten()
        .collect();
    assert!(left.is_empty(), "the cluster left something: {left:?}");
}
