//! Archives that are read without a server.

use std::path::Path;

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_records::erased::erase_leaf_content;
use mintmark_records::leaf::{REASON_ACCEPTED_LOSS, REASON_ARCHIVED_PLACEHOLDERS};
use mintmark_tlog::tile::{decode_bundle, encode_bundle};
use prost::Message as _;

use super::log::time;
use super::{Log, json, refused};

/// Archives a log as a write-once store would: without a `checkpoint` file. Returns its key.
fn archive(root: &Path, epoch: u8, size: u64, parts: &str) -> String {
    let (origin, directory) = (
        format!("example.org/audit/{epoch}"),
        root.join(epoch.to_string()),
    );
    let log = Log::named(&origin, size, epoch);
    log.publish(&directory, true);
    std::fs::create_dir_all(directory.join("checkpoints")).unwrap();
    let checkpoint = directory.join(format!("checkpoints/{:020}-{size}", !size));
    std::fs::rename(directory.join("checkpoint"), checkpoint).unwrap();
    let description = format!("origin {origin}\nvkey {}\n{parts}\n", log.vkey());
    std::fs::write(directory.join("log"), description).unwrap();
    std::fs::write(root.join("cluster"), "example.org").unwrap();
    log.vkey()
}

#[test]
fn each_epoch_is_read_at_its_newest_checkpoint_and_across_its_parts() {
    let temporary = tempfile::tempdir().unwrap();
    let (folder, root) = (temporary.path(), &temporary.path().join("archive"));
    let first = &archive(root, 1, 300, "part 1 0");
    let verify = ["verify", "archive", "--vkey", first, "--seen", "seen"];
    assert_eq!(json(folder, &verify)["checked"], 300);
    archive(root, 1, 600, "part 1 0");
    std::fs::copy(folder.join("seen"), root.join("1/checkpoint")).unwrap();
    let second = &archive(root, 2, 700, "part 1 0\npart 2 256");
    for path in ["2/tile/0/000", "2/tile/entries/000", "1/tile/0/001.p/44"] {
        std::fs::remove_file(root.join(path)).unwrap();
    }
    assert_eq!(json(folder, &verify)["checked"], 600);
    let url = format!("file://{}/2", root.display());
    json(
        folder,
        &[
            "copy", "copy", "--leaves", "--source", &url, "--vkey", second,
        ],
    );
    for (directory, source) in [
        ("", "archive"),
        ("", "archive/2/"),
        ("archive/2", "."),
        ("", "copy"),
    ] {
        let verified = json(
            &folder.join(directory),
            &["verify", source, "--vkey", second],
        );
        assert_eq!([&verified["checked"], &verified["only_hashes"]], [700, 0]);
    }
}

#[test]
fn only_an_altered_object_is_reported_as_tampering() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path();
    let verify = ["verify", "1", "--vkey", &archive(root, 1, 600, "part 1 0")];
    let bundle = root.join("1/tile/entries/001");
    std::fs::copy(root.join("1/tile/entries/000"), &bundle).unwrap();
    refused(root, &verify, 8, &["event 256 does not match"]);
    std::fs::remove_file(&bundle).unwrap();
    refused(root, &verify, 3, &["MM-3504", "tile/entries/001"]);
    std::os::unix::fs::symlink(&bundle, &bundle).unwrap();
    refused(root, &verify, 5, &["MM-3506", "tile/entries/001"]);
}

#[test]
fn added_objects_cannot_make_an_old_checkpoint_pass_as_the_newest() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path();
    archive(root, 1, 9, "part 1 0");
    let verify = ["verify", "1", "--vkey", &archive(root, 1, 20, "part 1 0")];
    let (directory, old) = (root.join("1/checkpoints"), format!("{}-9", !9_u64));
    let add = |name: &str| std::fs::copy(directory.join(&old), directory.join(name)).unwrap();
    add(&format!("0{old}"));
    assert_eq!(json(root, &verify)["checked"], 20);
    add(&format!("{}-30", !30_u64));
    refused(root, &verify, 8, &["does not verify"]);
    add("../checkpoint");
    for stray in 0..16 {
        add(&format!("0-{stray}"));
    }
    refused(root, &verify, 3, &["has no checkpoint"]);
}

#[test]
fn a_damaged_archive_does_not_pass_as_a_copy() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path();
    let vkey = &archive(root, 1, 20, "part 1 0");
    Log::new(9).publish(&root.join("1"), false);
    let url = format!("file://{}/1", root.display());
    // Without its description, the log still ends at the newest archived checkpoint, not at the older copy.
    std::fs::remove_file(root.join("1/log")).unwrap();
    std::fs::remove_file(root.join("1/tile/0/000.p/20")).unwrap();
    refused(root, &["verify", "1", "--vkey", vkey], 3, &["000.p/20"]);
    std::fs::remove_dir_all(root.join("1/checkpoints")).unwrap();
    refused(
        root,
        &["verify", &url, "--vkey", vkey],
        3,
        &["no archived log"],
    );
}

#[test]
fn a_placeholder_is_accepted_only_where_the_log_allows_one() {
    let temporary = tempfile::tempdir().unwrap();
    let (root, log) = (temporary.path(), &mut Log::new(600));
    let verify = ["verify", "1", "--vkey", &archive(root, 1, 600, "part 1 0")];
    let record = Leaf {
        action: "audit.archive".into(),
        reason: format!("{REASON_ARCHIVED_PLACEHOLDERS}256"),
        ..log.next()
    };
    log.append(record.encode_to_vec());
    log.publish(&root.join("1"), true);
    let erase_first_of = |bundle: &str| {
        let path = root.join("1/tile/entries").join(bundle);
        let content = std::fs::read(&path).unwrap();
        let leaves = decode_bundle(&content).unwrap();
        let mut leaves: Vec<_> = leaves.into_iter().map(<[u8]>::to_vec).collect();
        leaves[0] = erase_leaf_content(&leaves[0]).unwrap();
        std::fs::remove_file(&path).unwrap();
        std::fs::write(
            path.with_extension("erased"),
            encode_bundle(&leaves).unwrap(),
        )
        .unwrap();
    };
    erase_first_of("000");
    refused(root, &verify, 3, &["event 0 is missing"]);
    let newest = root.join(format!("1/checkpoints/{}-601", !601_u64));
    std::fs::rename(root.join("1/checkpoint"), newest).unwrap();
    for limit in ["1", "601"] {
        let verified = json(root, &[&verify[..], &["--limit", limit]].concat());
        assert_eq!(verified["only_hashes"], 1);
    }
    erase_first_of("001");
    refused(root, &verify, 3, &["event 256 is missing"]);
}

#[test]
fn a_lost_object_is_skipped_and_named_once_the_log_accepts_its_loss() {
    let temporary = tempfile::tempdir().unwrap();
    let (root, log) = (temporary.path(), &mut Log::new(800));
    let vkey = &archive(root, 1, 800, "part 1 0");
    let record = Leaf {
        action: "audit.archive".into(),
        reason: format!("{REASON_ACCEPTED_LOSS}1/tile/entries/001"),
        ..log.next()
    };
    log.append(record.encode_to_vec());
    log.publish(&root.join("1"), true);
    std::fs::remove_file(root.join("1/tile/entries/001")).unwrap();
    let run = |command: &[&str]| json(root, &[command, &["--vkey", vkey]].concat());
    let export = |since| {
        run(&[
            "export",
            "case.tar",
            "--source",
            "1",
            "--since",
            &time(since),
            "--until",
            &time(700),
        ])
    };
    let verify = ["verify", "1", "--vkey", vkey];
    refused(root, &verify, 3, &["tile/entries/001"]);
    assert_eq!(export(600)["leaves"], 100, "an unrelated period");

    let newest = root.join(format!("1/checkpoints/{}-801", !801_u64));
    std::fs::rename(root.join("1/checkpoint"), newest).unwrap();
    for result in [
        run(&["verify", "1", "--seen", "seen"]),
        run(&["copy", "copy", "--leaves", "--source", "1"]),
        export(300),
        run(&["verify", "case.tar"]),
    ] {
        assert_eq!(
            result["skipped"],
            serde_json::json!([{"first": 256, "end": 512}])
        );
    }
    assert!(root.join("seen").exists());
    assert_eq!(run(&["verify", "copy"])["only_hashes"], 256);
    std::fs::remove_file(root.join("1/tile/entries/002")).unwrap();
    refused(root, &verify, 3, &["tile/entries/002"]);
}
