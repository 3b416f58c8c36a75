//! `mintmark import spire`. Another cluster stands for the SPIRE server: it has the same API. `../spire.rs` does the same
//! with a real one.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::path::Path;

use chaos_tests::real_processes::cluster::current_uid;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::partners::{DOMAIN, accept, count};
use serde_json::Value;

#[test]
fn files_of_spires_command_line_are_read_and_others_named() {
    let new = DevCluster::start(&DOMAIN);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("export.json");
    let import = |text: &str| {
        std::fs::write(&file, text).unwrap();
        new.run(&["import", "spire", "-o", "json", text_of(&file)])
    };
    let entry = r#"{"entries":[{"id":"a-1","spiffe_id":{"trust_domain":"example.test","path":"/web"},
        "parent_id":{"trust_domain":"example.test","path":"/node/dev"},"revision_number":"4",
        "selectors":[{"type":"unix","value":"uid:4711"}]}],"next_page_token":""}"#;
    for expected in [1, 0] {
        let imported = import(&format!("\u{feff}{}\r\n", entry.replace('\n', "\r\n")));
        let report: Value = serde_json::from_slice(&imported.stdout).unwrap();
        assert_eq!(count(&report, "entries"), expected, "{report}");
    }
    let federated = entry.replace(
        r#""revision_number":"4""#,
        r#""federates_with":["nope.test"]"#,
    );
    let federated = federated.replace("a-1", "a-2").replace("/web", "/api");
    let twice = import(&federated.repeat(2));
    assert!(twice.status.success(), "{twice:?}");
    let report: Value = serde_json::from_slice(&twice.stdout).unwrap();
    assert_eq!(count(&report, "entries"), 1, "{report}");
    assert_eq!(report["left_out"].as_object().unwrap().len(), 1, "{report}");
    assert!(String::from_utf8_lossy(&twice.stderr).contains("nope.test"));
    let refused = import("Found 1 entry");
    let said = String::from_utf8(refused.stderr).unwrap();
    assert_eq!(refused.status.code(), Some(2), "{said}");
    assert!(said.contains("MM-3790"), "{said}");

    let other = DevCluster::start(&["--trust-domain", "other.test"]);
    let socket = other.endpoints().servers[0].admin_socket.clone();
    let refused = new.run(&["import", "spire", "--spire-socket", text_of(&socket)]);
    let said = String::from_utf8(refused.stderr).unwrap();
    assert_eq!(refused.status.code(), Some(2), "{said}");
    assert!(said.contains("MM-3791"), "{said}");
}

fn text_of(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
fn federations_are_taken_with_their_bundles() {
    let (old, new) = (DevCluster::start(&DOMAIN), DevCluster::start(&DOMAIN));
    let partner = DevCluster::start(&["--trust-domain", "partner.test"]);
    accept(&old, &partner);
    let socket = old.endpoints().servers[0].admin_socket.clone();
    let import = ["import", "spire", "--spire-socket", text_of(&socket)];
    assert_eq!(new.json(&import)["federations"][0], "partner.test");

    let refreshed = new.run(&["federation", "refresh", "partner.test"]);
    assert!(refreshed.status.success(), "{refreshed:?}");
    let taken = new.run(&["bundle", "show", "--trust-domain", "partner.test"]);
    assert!(taken.status.success(), "{taken:?}");
    assert_eq!(taken.stdout, partner.run(&["bundle", "show"]).stdout);
    assert_eq!(count(&new.json(&import), "federations"), 0);
}

fn authority_count(cluster: &DevCluster) -> usize {
    let pem = String::from_utf8(cluster.run(&["bundle", "show"]).stdout).unwrap();
    pem.matches("BEGIN CERTIFICATE").count()
}

fn import_from(source: &DevCluster, cluster: &DevCluster, more: &[&str]) -> Value {
    let socket = source.endpoints().servers[0].admin_socket.clone();
    let command = ["import", "spire", "--spire-socket", text_of(&socket)];
    cluster.json(&[&command, more].concat())
}

#[test]
fn a_revocation_is_followed_only_from_its_source_and_nothing_foreign_is_sent_back() {
    let [old, new, third] = [(); 3].map(|()| DevCluster::start(&DOMAIN));
    let only = ["--only", "authorities"];
    let both_ways = ["--only", "authorities", "--both-ways"];
    let of_third = import_from(&third, &old, &only)["authorities"].clone();
    import_from(&old, &new, &both_ways);
    assert_eq!(authority_count(&new), 3);

    // The third server never had the old one's authorities.
    let other = import_from(&third, &new, &both_ways);
    assert_eq!(count(&other, "revoked_authorities"), 0, "{other}");
    assert!(
        other["different"].to_string().contains("authority revoke"),
        "{other}"
    );
    assert_eq!(authority_count(&third), 2, "only own authorities are sent");

    for id in of_third.as_array().unwrap() {
        old.json(&["authority", "revoke", id.as_str().unwrap()]);
    }
    let revoked = of_third.as_array().unwrap().len();
    let planned = import_from(&old, &new, &["--dry-run"]);
    assert_eq!(count(&planned, "revoked_authorities"), revoked, "{planned}");
    assert_eq!(authority_count(&new), 3);
    let done = import_from(&old, &new, &both_ways);
    assert_eq!(count(&done, "revoked_authorities"), revoked, "{done}");
    assert_eq!(count(&done, "given_authorities"), 0, "{done}");
    assert_eq!(authority_count(&new), 2);
}

#[test]
fn an_unexpected_user_a_partners_bundle_and_privileged_entries_are_refused() {
    let (old, new) = (DevCluster::start(&DOMAIN), DevCluster::start(&DOMAIN));
    let refused = |arguments: &[&str]| {
        let output = new.run(&[&["import", "spire"], arguments].concat());
        assert!(!output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let socket = old.endpoints().servers[0].admin_socket.clone();
    let other_uid = (current_uid() + 1).to_string();
    let said = refused(&[
        "--spire-socket",
        text_of(&socket),
        "--spire-uid",
        &other_uid,
    ]);
    assert!(said.contains("MM-3792"), "{said}");

    let partner = DevCluster::start(&["--trust-domain", "partner.test"]);
    let file = partner.directory().join("partner.json");
    let document = partner.run(&["bundle", "show", "--format", "spiffe"]);
    std::fs::write(&file, document.stdout).unwrap();
    let said = refused(&[text_of(&file)]);
    assert!(
        said.contains("MM-3791") && said.contains("partner.test"),
        "{said}"
    );
    assert_eq!(authority_count(&new), 1);

    old.register("root", &["--admin"]);
    let own_uid = current_uid().to_string();
    let limited = import_from(&old, &new, &["--spire-uid", &own_uid]);
    assert_eq!(count(&limited, "entries"), 0, "{limited}");
    assert!(
        limited["left_out"].to_string().contains("--allow-roles"),
        "{limited}"
    );
    assert_eq!(
        count(&import_from(&old, &new, &["--allow-roles"]), "entries"),
        1
    );

    // Not marked itself, but it would get the identity of the admin entry.
    let parent = "spiffe://example.test/node/other";
    let id = [
        "--spiffe-id",
        "spiffe://example.test/root",
        "--selector",
        "unix:uid:7",
    ];
    old.json(&[&["entry", "create", "--parent-id", parent][..], &id].concat());
    let said = refused(&["--spire-socket", text_of(&socket)]);
    assert!(said.contains("--allow-roles"), "{said}");
    assert!(
        said.contains("skipped: spiffe://example.test/root"),
        "{said}"
    );
    let planned = refused(&["--spire-socket", text_of(&socket), "--dry-run"]);
    assert_eq!(planned, said);
}
