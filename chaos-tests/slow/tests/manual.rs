//! Runs the manual's commands as written, with one script per topic. `manual/reader.bash` describes the scripts.
//!
//! Each script has its own network, mount and PID namespaces, so it can use the ports and host names of the examples, and
//! its daemons exit with it.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::path::Path;
use std::process::Command;

use chaos_tests::counterparts::isolated;
use chaos_tests::real_processes::binary;

use crate::clients::{OIDC_PROVIDER, npm_folder};

fn run_script(name: &str, arguments: &[&Path]) {
    isolated(&[], || {
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/manual");
        // Socket paths must be short.
        let directory = tempfile::tempdir_in("/tmp").unwrap();
        let status = Command::new("timeout")
            .args(["--signal=KILL", "10m"])
            .args(["unshare", "--pid", "--kill-child", "--mount-proc", "bash"])
            .arg(scripts.join("reader.bash"))
            .arg(name)
            .args(arguments)
            .current_dir(&directory)
            .status()
            .unwrap();
        assert!(status.success(), "{name}.sh: {status}");
    });
}

#[test]
fn a_first_cluster_is_set_up_and_operated() {
    run_script("first-cluster", &[]);
}

#[test]
fn the_audit_log_is_searched_verified_and_witnessed() {
    run_script("audit", &[]);
}

#[test]
fn the_audit_log_is_archived_and_released() {
    run_script("audit-archive", &[]);
}

#[test]
fn access_is_granted_reviewed_and_reported() {
    run_script("governance", &[]);
}

#[test]
fn operators_sign_in_delegate_and_approve() {
    run_script("operators", &[npm_folder(OIDC_PROVIDER).as_path()]);
}

#[test]
fn two_trust_domains_federate() {
    run_script("federation", &[]);
}

#[test]
fn workloads_get_entries_and_files() {
    run_script("workloads", &[]);
}

#[test]
fn an_entry_migrates_to_ml_dsa_and_back() {
    run_script("post-quantum", &[]);
}

#[test]
fn nodes_and_clusters_are_enrolled() {
    run_script("nodes", &[]);
}

#[test]
fn the_root_moves_to_an_hsm_and_to_an_offline_ca() {
    binary::pkcs11_binary();
    run_script("keys", &[]);
}
