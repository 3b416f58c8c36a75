//! The audit log away from its cluster: copies, proofs and evidence, with nothing but the log's public key. The logs are
//! made here, so no server runs.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod archive;
mod dropped;
mod log;
mod newer;
mod site;

use std::path::Path;
use std::process::{Command, Output};

use log::{Log, ORIGIN};
use site::Site;

/// Runs a `mintmark audit` subcommand in a directory.
fn audit(folder: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mintmark"));
    command.arg("audit").args(arguments).current_dir(folder);
    command.output().unwrap()
}

/// The same, which has to work and prints JSON.
fn json(folder: &Path, arguments: &[&str]) -> serde_json::Value {
    let output = audit(folder, &[arguments, &["-o", "json"]].concat());
    let complaint = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {complaint}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// The same, which has to fail in this way: an exit code, an error code and some words.
fn refused(folder: &Path, arguments: &[&str], exit: i32, words: &[&str]) {
    let output = audit(folder, arguments);
    let complaint = String::from_utf8_lossy(&output.stderr);
    assert_eq!(
        output.status.code(),
        Some(exit),
        "{arguments:?}: {complaint}"
    );
    for word in words {
        assert!(complaint.contains(word), "{word:?} in {complaint}");
    }
}

#[test]
fn a_copy_verifies_with_the_key_alone() {
    let log = Log::new(700);
    let folder = tempfile::tempdir().unwrap();
    log.publish(&folder.path().join("log"), true);
    let vkey = &log.vkey();
    let seen = json(folder.path(), &["verify", "log", "--vkey", vkey]);
    assert_eq!(seen["origin"], ORIGIN);
    assert_eq!(
        (&seen["checked"], &seen["with_leaves"]),
        (&700.into(), &true.into())
    );

    let part = [
        "verify", "log", "--vkey", vkey, "--from", "250", "--limit", "10", "--print",
    ];
    let printed = audit(folder.path(), &[&part[..], &["-o", "json"]].concat());
    let lines = String::from_utf8(printed.stdout).unwrap();
    let index = |line: &str| {
        let leaf: serde_json::Value = serde_json::from_str(line).unwrap();
        leaf["index"].as_u64().unwrap()
    };
    assert!(lines.lines().map(index).eq(250..260), "{lines}");

    log.publish(&folder.path().join("hashes"), false);
    let seen = json(folder.path(), &["verify", "hashes", "--vkey", vkey]);
    assert_eq!(
        (&seen["checked"], &seen["with_leaves"]),
        (&700.into(), &false.into())
    );
}

#[test]
fn leaves_between_two_absent_bundles_are_verified() {
    let log = Log::new(700);
    let folder = tempfile::tempdir().unwrap();
    let copy = folder.path().join("log");
    log.publish(&copy, true);
    for bundle in ["tile/entries/000", "tile/entries/002.p/188"] {
        std::fs::remove_file(copy.join(bundle)).unwrap();
    }
    let mut content = std::fs::read(copy.join("tile/entries/001")).unwrap();
    content[30] ^= 1;
    std::fs::write(copy.join("tile/entries/001"), content).unwrap();
    let site = Site::serve(&copy);
    for source in ["log", &site.url()] {
        let verify = ["verify", source, "--vkey", &log.vkey()];
        refused(
            folder.path(),
            &verify,
            8,
            &["MM-3501", "event 256 does not match"],
        );
    }
}

#[test]
fn whatever_is_altered_in_a_copy_is_named() {
    let log = Log::new(700);
    let folder = tempfile::tempdir().unwrap();
    let copy = folder.path().join("log");
    let verify = ["verify", "log", "--vkey", &log.vkey()];
    for (file, words) in [
        ("tile/entries/001", "event 256 does not match the log"),
        ("tile/entries/002.p/188", "event 512 does not match the log"),
        ("tile/0/001", "tile/0/001 does not match the checkpoint"),
        ("tile/0/002.p/188", "the last tiles of the log"),
        ("tile/1/000.p/2", "the last tiles of the log"),
        ("checkpoint", "the checkpoint of log does not verify"),
    ] {
        log.publish(&copy, true);
        let mut content = std::fs::read(copy.join(file)).unwrap();
        content[30] ^= 1;
        std::fs::write(copy.join(file), &content).unwrap();
        refused(folder.path(), &verify, 8, &["MM-3501", words, "next: "]);
        // Cut short.
        log.publish(&copy, true);
        std::fs::write(copy.join(file), &content[..20]).unwrap();
        refused(folder.path(), &verify, 8, &["MM-3501", "next: "]);
    }
    // Missing leaves do not prevent verification of the others.
    log.publish(&copy, true);
    std::fs::remove_file(copy.join("tile/entries/000")).unwrap();
    let verified = json(folder.path(), &verify);
    assert_eq!(verified["only_hashes"], 256);
    let mut content = std::fs::read(copy.join("tile/entries/001")).unwrap();
    content[30] ^= 1;
    std::fs::write(copy.join("tile/entries/001"), &content).unwrap();
    refused(folder.path(), &verify, 8, &["event 256 does not match"]);

    log.publish(&copy, true);
    std::fs::remove_file(copy.join("tile/0/001")).unwrap();
    refused(folder.path(), &verify, 3, &["MM-3504", "tile/0/001"]);
    refused(folder.path(), &["verify", "log"], 2, &["MM-3503", "--vkey"]);
    let other = Log::of(1, 9).vkey();
    refused(
        folder.path(),
        &["verify", "log", "--vkey", &other],
        8,
        &["MM-3501", "not signed"],
    );
}

#[test]
fn a_log_that_does_not_go_on_from_what_was_seen_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let (old, new) = (Log::new(300), Log::new(700));
    let vkey = new.vkey();
    old.publish(&folder.path().join("old"), false);
    new.publish(&folder.path().join("new"), false);
    let mut forked = Log::new(299);
    forked.append(b"another leaf".to_vec());
    forked.fill(700);
    forked.publish(&folder.path().join("forked"), false);
    let verify = |place: &'static str| {
        ["verify", place, "--vkey", &vkey, "--seen", "seen"].map(str::to_owned)
    };
    let run = |place| {
        let arguments = verify(place);
        json(folder.path(), &arguments.each_ref().map(String::as_str))
    };
    let refuse = |place, words: &str| {
        let arguments = verify(place);
        let arguments = arguments.each_ref().map(String::as_str);
        refused(folder.path(), &arguments, 8, &["MM-3507", words, "next: "]);
    };
    run("old");
    refuse("forked", "the first 300 events");
    run("new");
    run("new");
    let arguments = verify("old");
    let arguments = arguments.each_ref().map(String::as_str);
    let says = [
        "MM-3568",
        "has 300 events, but the log previously had 700",
        "next: ",
    ];
    refused(folder.path(), &arguments, 5, &says);
    run("new");
}

#[test]
fn a_copy_goes_on_where_it_stopped() {
    let folder = tempfile::tempdir().unwrap();
    let served = folder.path().join("served");
    let site = Site::serve(&served);
    let mut log = Log::new(300);
    let vkey = log.vkey();
    let copy = ["copy", "log", "--source", &site.url(), "--vkey", &vkey];
    for (size, new) in [(300, 300), (300, 0), (700, 400)] {
        log.fill(size);
        log.publish(&served, true);
        let seen = json(folder.path(), &copy);
        assert_eq!(
            (&seen["leaves"], &seen["new_leaves"]),
            (&size.into(), &new.into())
        );
        let seen = json(folder.path(), &["verify", "log", "--vkey", &vkey]);
        assert_eq!(
            (&seen["checked"], &seen["with_leaves"]),
            (&size.into(), &false.into())
        );
    }
    // With the leaves from now on; the full tiles are there already.
    let asked = site.asked();
    json(folder.path(), &[&copy[..], &["--leaves"]].concat());
    let seen = json(folder.path(), &["verify", "log", "--vkey", &vkey]);
    assert_eq!(seen["with_leaves"], true);
    assert!(site.asked() > asked);
    // A file of the copy was lost.
    let lost = folder.path().join("log/tile/entries/001");
    std::fs::remove_file(&lost).unwrap();
    json(folder.path(), &copy);
    assert!(lost.exists());

    let other = Log::named("example.org/audit/2", 300, 1);
    other.publish(&served, true);
    let copy = [
        "copy",
        "log",
        "--source",
        &site.url(),
        "--vkey",
        &other.vkey(),
    ];
    refused(folder.path(), &copy, 6, &["MM-3530", "example.org/audit/1"]);
    let altered = served.join("tile/0/000");
    std::fs::write(altered, [7; 8192]).unwrap();
    let copy = [
        "copy",
        "new",
        "--source",
        &site.url(),
        "--vkey",
        &other.vkey(),
    ];
    refused(folder.path(), &copy, 8, &["MM-3501", "tile/0/000"]);
    assert!(!folder.path().join("new/checkpoint").exists());
}

#[test]
fn a_web_server_without_a_log_is_told_from_one_that_fails() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::serve(folder.path());
    let vkey = Log::new(1).vkey();
    let verify = |url: &str, exit, words: &[&str]| {
        refused(
            folder.path(),
            &["verify", url, "--vkey", &vkey],
            exit,
            words,
        );
    };
    verify(&site.url(), 3, &["MM-3504", "checkpoint"]);
    verify(
        &format!("{}/fails", site.url()),
        5,
        &["MM-3506", "500", "on purpose"],
    );
    verify("http://127.0.0.1:0/audit/1", 5, &["MM-3506"]);
    for url in ["http://", "https://me@example.org/audit/1", "http://a/b?c"] {
        verify(url, 2, &["MM-3505", "https://audit.example.org/1"]);
    }
}

#[test]
fn a_proof_is_all_that_somebody_needs_besides_the_key() {
    let folder = tempfile::tempdir().unwrap();
    let mut log = Log::new(270);
    let index = log.issue(&folder.path().join("svid.pem"));
    log.issue(&folder.path().join("other.pem"));
    log.fill(600);
    log.publish(&folder.path().join("log"), true);
    let vkey = log.vkey();
    let prove = |svid: &str| {
        let arguments = ["prove", svid, "--source", "log", "--vkey", &vkey];
        audit(folder.path(), &arguments)
    };
    let proof = prove("svid.pem");
    assert!(proof.status.success(), "{proof:?}");
    std::fs::write(folder.path().join("proof"), &proof.stdout).unwrap();
    std::fs::remove_dir_all(folder.path().join("log")).unwrap();

    let verify = ["verify", "proof", "--vkey", &vkey];
    let seen = json(
        folder.path(),
        &[&verify[..], &["--svid", "svid.pem"]].concat(),
    );
    assert_eq!(
        (&seen["leaf"], &seen["spiffe_id"]),
        (&index.into(), &"spiffe://example.org/web".into())
    );
    let text = String::from_utf8(proof.stdout).unwrap();
    std::fs::write(folder.path().join("mailed"), text.replace('\n', "\r\n")).unwrap();
    json(folder.path(), &["verify", "mailed", "--vkey", &vkey]);
    let other = [&verify[..], &["--svid", "other.pem"]].concat();
    refused(
        folder.path(),
        &other,
        8,
        &["MM-3501", "not a proof for the SVID in other.pem"],
    );
    for (place, _) in text.char_indices().filter(|(place, _)| place % 41 == 40) {
        let mut changed = text.clone().into_bytes();
        changed[place] ^= 1;
        std::fs::write(folder.path().join("proof"), &changed).unwrap();
        let output = audit(folder.path(), &verify);
        assert_eq!(output.status.code(), Some(8), "byte {place}: {output:?}");
    }
}

#[test]
fn what_was_not_issued_is_not_proved() {
    let folder = tempfile::tempdir().unwrap();
    let log = Log::new(300);
    log.publish(&folder.path().join("log"), true);
    Log::new(1).issue(&folder.path().join("stranger.pem"));
    std::fs::write(folder.path().join("no-svid"), "eyJ.no").unwrap();
    let prove = |svid: &str, exit, words: &[&str]| {
        let arguments = ["prove", svid, "--source", "log", "--vkey", &log.vkey()];
        refused(folder.path(), &arguments, exit, words);
    };
    prove("stranger.pem", 3, &["MM-3509", "none of the 300 events"]);
    prove("no-svid", 2, &["MM-3508"]);
}

#[test]
fn evidence_holds_the_leaves_of_its_time_and_no_changed_byte_passes() {
    let folder = tempfile::tempdir().unwrap();
    let log = Log::new(700);
    log.publish(&folder.path().join("log"), true);
    let vkey = log.vkey();
    std::fs::write(
        folder.path().join("server.toml"),
        "trust_domain = \"a\"\njoin.token = \"s3cret\"\n",
    )
    .unwrap();
    let (since, until) = (log::time(250), log::time(260));
    let export = [
        "export",
        "case.tar",
        "--source",
        "log",
        "--vkey",
        &vkey,
        "--since",
        &since,
        "--until",
        &until,
        "--config",
        "server.toml",
    ];
    let made = json(folder.path(), &export);
    assert_eq!((&made["from"], &made["leaves"]), (&250.into(), &10.into()));
    std::fs::remove_dir_all(folder.path().join("log")).unwrap();

    let verify = ["verify", "case.tar", "--vkey", &vkey];
    let seen = json(folder.path(), &verify);
    assert_eq!((&seen["from"], &seen["checked"]), (&250.into(), &10.into()));
    let whole = std::fs::read(folder.path().join("case.tar")).unwrap();
    let has = |words: &str| {
        whole
            .windows(words.len())
            .any(|part| part == words.as_bytes())
    };
    assert!(has("entry-250") && has("entry-259"));
    assert!(!has("entry-249") && !has("entry-260") && !has("s3cret"));
    for place in (0..whole.len()).step_by(whole.len() / 40) {
        let mut changed = whole.clone();
        changed[place] ^= 1;
        std::fs::write(folder.path().join("case.tar"), &changed).unwrap();
        refused(folder.path(), &verify, 8, &["error[MM-3531]", "next: "]);
    }
}
