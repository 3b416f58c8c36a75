//! Fixed claims and subjects, from the command line to the SVIDs, and with release 0.5.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::path::Path;
use std::process::{Command, Output};

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::words;
use chaos_tests::real_processes::release::RELEASE_0_5;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_identity::entry::DEVELOPMENT_USER_ENTRY_ID;
use mintmark_identity::jose::CompactJws;
use serde_json::{Value, json};

const FLAGS: [&str; 2] = [
    "--jwt-claim=team=payments",
    "--subject=O=Example,OU=Payments",
];

fn stdout(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the `team` claim and the subject of the SVIDs that the agent serves.
fn served(socket: &Path, spiffe_id: &str) -> Option<(Value, String)> {
    let directory = tempfile::tempdir().unwrap();
    let run = |program: &Path, line: &str| {
        let output = Command::new(program)
            .args(words(line))
            .current_dir(&directory)
            .output()
            .unwrap();
        output.status.success().then(|| stdout(output))
    };
    for fetch in [
        "jwt fetch --audience aws --write token",
        "x509 fetch --write out",
    ] {
        let line = format!(
            "{fetch} --spiffe-id {spiffe_id} --socket unix://{}",
            socket.display()
        );
        run(mintmark_binary(), &line)?;
    }
    let token = std::fs::read_to_string(directory.path().join("token")).unwrap();
    let payload = CompactJws::parse(token.trim()).unwrap().payload().unwrap();
    let team = payload.into_map().unwrap().remove("team");
    let subject = run(
        Path::new("openssl"),
        "x509 -in out/svid.pem -noout -subject -nameopt RFC2253",
    );
    Some((team.unwrap_or_default(), subject.unwrap()))
}

#[test]
fn current_and_0_5_agents_follow_the_claims_and_subject_from_flags_and_files() {
    for agent in [mintmark_binary(), RELEASE_0_5.binary()] {
        let mut cluster =
            DaemonCluster::create(mintmark_binary(), &["--x509-ttl", "1h", "--ca-ttl", "24h"]);
        cluster.set_daemon_binary("agent", agent);
        cluster.start("server-1");
        cluster.start("agent");
        let run = |line: &str| cluster.run_json_until_success(None, &words(line));
        let id = DEVELOPMENT_USER_ENTRY_ID;
        let mut entry = run(&format!(
            "entry update {id} --dns-name web {}",
            FLAGS.join(" ")
        ));
        let spiffe_id = entry["spiffe_id"].as_str().unwrap().to_owned();
        let expect = |team: Value, subject: &str| {
            let expected = (team, format!("subject={subject}\n"));
            wait_until(subject, WAIT_MAX, || {
                served(&cluster.socket("agent"), &spiffe_id).filter(|found| *found == expected)
            });
        };
        expect(json!("payments"), "CN=web,OU=Payments,O=Example");

        let team = json!({"tags": ["shop", 1, true]});
        entry["jwt_claims"]["team"] = team.clone();
        entry["subject"] = r"O=Example\, Inc.".into();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, entry.to_string()).unwrap();
        for verb in ["apply", "diff"] {
            run(&format!("entry {verb} -f {}", file.path().display()));
        }
        expect(team, r"CN=web,O=Example\, Inc.");

        run(&format!("entry update {id} --jwt-claim= --subject="));
        expect(Value::Null, "CN=web,O=Mintmark,C=US");
        run("audit verify");
    }
}

#[test]
fn fields_that_a_0_5_server_ignores_are_reported() {
    let dev = DevCluster::start_release(RELEASE_0_5.binary(), &[]);
    let (_, id) = dev.register("web", &[]);
    for flag in FLAGS {
        let output = dev.run(&["entry", "update", &id, flag]);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("MM-3212"));
    }
}

#[test]
fn updates_by_release_0_5_preserve_the_claims_and_subject() {
    let release = RELEASE_0_5.binary();
    let dev = DevCluster::start(&[]);
    let (_, id) = dev.register("web", &FLAGS);
    let run_old = |line: &str| {
        let output = Command::new(release)
            .args(words(line))
            .env("MINTMARK_DIR", dev.directory())
            .current_dir(dev.directory())
            .output();
        stdout(output.unwrap())
    };
    run_old(&format!("entry update {id} --hint by-flag"));
    for command in ["entry update", "entry apply", "apply"] {
        let mut entry: Value =
            serde_json::from_str(&run_old(&format!("entry show {id} -o json"))).unwrap();
        entry["hint"] = command.into();
        std::fs::write(
            dev.directory().join("entry.json"),
            json!({"entries": [entry]}).to_string(),
        )
        .unwrap();
        run_old(&format!("{command} -f entry.json"));
        let stored = dev.json(&["entry", "show", &id]);
        assert_eq!(stored["hint"], command);
        assert_eq!(stored["jwt_claims"], json!({"team": "payments"}));
        assert_eq!(stored["subject"], "O=Example,OU=Payments");
    }
}
