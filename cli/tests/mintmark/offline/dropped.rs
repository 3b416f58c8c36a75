//! Logs whose oldest events were dropped.

use std::path::Path;

use tempfile::TempDir;

use super::log::time;
use super::{Log, Site, audit, json, refused};

fn remove_tile(log: &Path, index: u64) {
    for level in ["0", "entries"] {
        std::fs::remove_file(log.join(format!("tile/{level}/{index:03}"))).unwrap();
    }
}

/// Publishes 1,100 events, of which the first 768 are recorded as dropped, without these tiles.
fn log_without(tiles: &[u64]) -> (TempDir, Log) {
    let (folder, mut log) = (tempfile::tempdir().unwrap(), Log::new(300));
    log.issue(&folder.path().join("old.pem"));
    log.publish(&folder.path().join("old"), true);
    log.fill(800);
    log.issue(&folder.path().join("new.pem"));
    log.publish(&folder.path().join("recent"), true);
    log.fill(1099);
    log.record_drop(768);
    log.publish(&folder.path().join("log"), true);
    for index in tiles {
        remove_tile(&folder.path().join("log"), *index);
    }
    (folder, log)
}

#[test]
fn only_tiles_that_the_log_records_as_dropped_may_be_missing() {
    for (tiles, expected) in [
        (&[][..], [0, 0, 1100]),
        (&[0], [256, 256, 844]),
        (&[1, 2], [0, 768, 588]),
        (&[0, 1, 2], [768, 768, 332]),
    ] {
        let (temporary, log) = log_without(tiles);
        let (folder, vkey) = (temporary.path(), &log.vkey());
        let verify = ["verify", "log", "--vkey", vkey];
        let verified = json(folder, &verify);
        let found =
            ["from", "first_available", "checked"].map(|key| verified[key].as_u64().unwrap());
        assert_eq!(found, expected);
        assert_eq!(verified["drop_verified"], !tiles.is_empty());
        remove_tile(&folder.join("log"), 3);
        std::fs::write(folder.join("log/dropped"), "1024").unwrap();
        refused(folder, &verify, 3, &["MM-3504", "tile/0/003"]);
    }
}

#[test]
fn a_request_for_dropped_events_is_not_reported_as_tampering() {
    let (temporary, log) = log_without(&[0, 1, 2]);
    let (folder, vkey) = (temporary.path(), &log.vkey());
    let seen = std::fs::read(folder.join("old/checkpoint")).unwrap();
    for (command, dropped, available) in [
        (&["verify", "log", "--from"][..], "767", "768"),
        (&["copy", "--source", "log"], "old", "recent"),
        (
            &["verify", "log", "--seen"],
            "old/checkpoint",
            "recent/checkpoint",
        ),
        (&["prove", "--source", "log"], "old.pem", "new.pem"),
    ] {
        refused(
            folder,
            &[command, &[dropped, "--vkey", vkey]].concat(),
            3,
            &["MM-3533", "before event 768"],
        );
        let output = audit(folder, &[command, &[available, "--vkey", vkey]].concat());
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(std::fs::read(folder.join("old/checkpoint")).unwrap(), seen);
}

#[test]
fn copies_and_exports_start_after_the_dropped_events() {
    for tiles in [&[0, 1, 2][..], &[2]] {
        let (temporary, log) = log_without(tiles);
        let (folder, vkey) = (temporary.path(), &log.vkey());
        let (since, until) = (&time(10), &time(900));
        for command in [
            &["copy", "hashes"][..],
            &["copy", "events", "--leaves"],
            &["export", "case.tar", "--since", since, "--until", until],
        ] {
            let result = json(
                folder,
                &[command, &["--source", "log", "--vkey", vkey]].concat(),
            );
            assert!(
                result["first_available"] == 768 || result["follows_drop"] == true,
                "{result}"
            );
            let output = audit(folder, &["verify", command[1], "--vkey", vkey]);
            assert!(output.status.success(), "{output:?}");
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(
                text.contains("dropped the audit events before event 768"),
                "{text}"
            );
        }
    }
}

#[test]
fn a_source_of_hashes_must_declare_its_dropped_tiles() {
    let (temporary, log) = log_without(&[0, 1]);
    let served = temporary.path().join("log");
    std::fs::remove_dir_all(served.join("tile/entries")).unwrap();
    let site = Site::serve(&served);
    let verify = ["verify", &site.url(), "--vkey", &log.vkey()];
    refused(&served, &verify, 3, &["MM-3504", "tile/0/000"]);
    std::fs::write(served.join("tile/0/000"), "gone").unwrap();
    std::fs::write(served.join("tile/0/001"), "gone").unwrap();
    let verified = json(&served, &verify);
    assert_eq!(verified["first_available"], 512);
    assert_eq!(verified["drop_verified"], false);
}

#[test]
fn a_log_is_copied_without_its_dropped_higher_tiles() {
    let temporary = tempfile::tempdir().unwrap();
    let (folder, mut log) = (temporary.path(), Log::new(0));
    (0..65_536).for_each(|_| log.append(Vec::new()));
    log.record_drop(65_536);
    log.publish(&folder.join("log"), true);
    (0..256).for_each(|index| remove_tile(&folder.join("log"), index));
    std::fs::remove_file(folder.join("log/tile/1/000")).unwrap();
    let vkey = &log.vkey();
    // The second run updates the copy.
    for _ in 0..2 {
        json(
            folder,
            &[
                "copy", "copy", "--leaves", "--source", "log", "--vkey", vkey,
            ],
        );
    }
    assert_eq!(
        json(folder, &["verify", "copy", "--vkey", vkey])["from"],
        65_536
    );
}

#[test]
fn a_source_with_events_cannot_merely_declare_a_drop() {
    let (temporary, log) = log_without(&[0]);
    let served = temporary.path().join("log");
    std::fs::remove_dir_all(served.join("tile/entries/004.p")).unwrap();
    std::fs::write(served.join("dropped"), "256").unwrap();
    refused(
        &served,
        &["verify", ".", "--vkey", &log.vkey()],
        3,
        &["no audit.drop event"],
    );
}
