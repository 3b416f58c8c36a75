//! Evidence from a running cluster: reports, `audit export` and `incident export`.

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{PATIENCE, complaint, refused};
use chaos_tests::real_processes::remote_user::RemoteUser;
use chaos_tests::real_processes::wait;
use sha2::{Digest as _, Sha256};

#[test]
fn evidence_has_the_bundle_and_the_redacted_configuration_and_verifies_elsewhere() {
    let dev = DevCluster::start(&[]);
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let config = dev.directory().join("config/server-1.toml");
    let text = std::fs::read_to_string(config).unwrap();
    let secret = "[[audit.http]]\nurl = \"https://siem.example.org/?key=s3cret\"\n";
    std::fs::write(path("server.toml"), text + secret).unwrap();
    let made = wait::wait_until("a checkpoint covers the leaves", PATIENCE, || {
        let file = path("case.tar");
        let arguments = ["audit", "export", &file, "--since", "1h", "--config"];
        let made = dev.json(&[&arguments[..], &[&path("server.toml")]].concat());
        (made["leaves"].as_u64() > Some(0)).then_some(made)
    });

    let vkey = made["vkey"].as_str().unwrap();
    let mut verify = dev.command(&["audit", "verify", &path("case.tar"), "--vkey", vkey]);
    // Nothing leads to the cluster.
    let verified = verify
        .env("MINTMARK_DIR", path("nowhere"))
        .output()
        .unwrap();
    assert!(verified.status.success(), "{}", complaint(&verified));

    let whole = std::fs::read(path("case.tar")).unwrap();
    let whole = String::from_utf8_lossy(&whole);
    assert!(whole.contains("\"x509-svid\""), "the bundle is there");
    assert!(whole.contains(&dev.endpoints().trust_domain) && whole.contains("[hidden]"));
    assert!(!whole.contains("s3cret"));

    let opened = dev.json(&["incident", "open", "a laptop was stolen"]);
    assert_eq!(opened["duties"][0]["duty"], "gdpr");
    dev.json(&["incident", "export", "1", &path("incident.tar")]);
    let verify = |name: &str| {
        let mut verify = dev.command(&["audit", "verify", &path(name), "--vkey", vkey]);
        verify.env("MINTMARK_DIR", path("nowhere"));
        verify.output().unwrap()
    };
    let verified = verify("incident.tar");
    assert!(verified.status.success(), "{}", complaint(&verified));
    let whole = std::fs::read(path("incident.tar")).unwrap();
    std::fs::write(path("changed.tar"), with_another_laptop(whole)).unwrap();
    let error = complaint(&verify("changed.tar"));
    assert!(error.contains("different record"), "{error}");
    refused(&dev, &["incident", "show", "2"], 3, "MM-3683");

    let detect = |rule: &str, exit: i32, says: &str| {
        std::fs::write(path("rule.yaml"), rule).unwrap();
        let found = dev.run(&["audit", "detect", "--rules", &path("rule.yaml")]);
        let complaint = complaint(&found);
        assert_eq!(found.status.code(), Some(exit), "{complaint}");
        assert!(complaint.contains(says), "{complaint}");
    };
    detect(RULE, 8, "MM-3680");
    detect("title: An incident", 2, "MM-3681");
}

/// Finds what the test does.
const RULE: &str = "\
title: An incident
name: an_incident
detection: {selection: {action: incident.open}, condition: selection}
fields: [subject]
level: high
";

/// The evidence with another text of its incident, and with the sum of that text.
fn with_another_laptop(mut evidence: Vec<u8>) -> Vec<u8> {
    let find = |within: &[u8], what: &[u8]| {
        let found = within.windows(what.len()).position(|part| part == what);
        found.unwrap()
    };
    let start = find(&evidence, b"{\n  \"number\": 1,");
    let end = start + find(&evidence[start..], b"\n}") + 2;
    let sum = |text: &[u8]| hex::encode(Sha256::digest(text)).into_bytes();
    let before = sum(&evidence[start..end]);
    let laptop = start + find(&evidence[start..end], b"laptop");
    evidence[laptop..laptop + 6].copy_from_slice(b"camera");
    let after = sum(&evidence[start..end]);
    let place = find(&evidence, &before);
    evidence[place..place + after.len()].copy_from_slice(&after);
    evidence
}

#[test]
fn a_report_verifies_without_the_cluster_unless_a_figure_is_changed() {
    let dev = DevCluster::start(&[]);
    for text in ["a laptop was stolen", "a drill"] {
        dev.json(&["incident", "open", text]);
    }
    let output = dev.run(&["report", "gdpr", "--since", "1h", "-o", "json"]);
    let text = String::from_utf8(output.stdout).unwrap();
    let report: serde_json::Value = serde_json::from_str(&text).unwrap();

    let auditor = RemoteUser::create();
    let file = auditor.home().join("report");
    let vkey = report["vkey"].as_str().unwrap();
    let verify = ["report", "verify", file.to_str().unwrap(), "--vkey", vkey];
    std::fs::write(&file, &text).unwrap();
    assert_eq!(auditor.json(&verify)["report"], "gdpr");
    let changed = text.replace("2 incidents opened", "0 incidents opened");
    std::fs::write(&file, changed).unwrap();
    auditor.run_refused(&verify, 8, &["does not match the hash"]);
}
