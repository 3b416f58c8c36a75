//! Files as the truth about entries: `entry apply`, `diff` and `export`.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{code, complaint, refused};
use chaos_tests::real_processes::release::RELEASE_0_5;
use chaos_tests::real_processes::wait;
use serde_json::Value;

#[test]
fn files_are_applied_once_and_again_without_a_change() {
    let dev = DevCluster::start(&[]);
    let endpoints = dev.endpoints();
    let folder = tempfile::tempdir().unwrap();
    let entry = |name: &str, more: &str| {
        format!(
            "- spiffe_id: spiffe://{}/{name}\n  parent_id: {}\n  selectors: [unix:user:nobody]\n{more}",
            endpoints.trust_domain,
            endpoints.node_alias()
        )
    };
    let write = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
    write("a.yaml", &entry("web", "  x509_svid_ttl: 1m\n"));
    write("b.YML", &entry("db", ""));
    write("notes.txt", "no entries");
    let directory = folder.path().to_str().unwrap();
    let apply = |more: &[&str]| dev.json(&[&["entry", "apply", "-f", directory], more].concat());
    let count = |applied: &Value| {
        let of = |field: &str| applied[field].as_array().unwrap().len();
        (
            of("created"),
            of("updated"),
            of("deleted"),
            applied["unchanged"].as_u64().unwrap(),
        )
    };
    assert_eq!(count(&apply(&["--dry-run"])), (2, 0, 0, 0));
    refused_difference(&dev, directory);
    assert_eq!(count(&apply(&[])), (2, 0, 0, 0));
    assert_eq!(count(&apply(&[])), (0, 0, 0, 2));
    let quiet = dev.run(&["entry", "apply", "-f", directory]);
    assert_eq!(String::from_utf8_lossy(&quiet.stdout).lines().count(), 1);
    assert!(
        dev.run(&["entry", "diff", "-f", directory])
            .status
            .success()
    );

    write(
        "a.yaml",
        &entry("web", "  x509_svid_ttl: 1m\n  hint: main\n"),
    );
    std::fs::remove_file(folder.path().join("b.YML")).unwrap();
    assert_eq!(count(&apply(&[])), (0, 1, 0, 0));
    // Only the database's: the node keeps its alias, and this cluster's user keeps an identity.
    let pruned = apply(&["--prune", "--dry-run"]);
    assert_eq!(count(&pruned), (0, 0, 1, 1), "{pruned}");
    assert_eq!(
        dev.json(&["entry", "count"])["count"],
        4,
        "nothing was deleted"
    );

    let exported = dev.run(&["entry", "export"]);
    assert!(exported.status.success(), "{}", complaint(&exported));
    let whole = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(whole.path(), &exported.stdout).unwrap();
    let whole = whole.path().to_str().unwrap();
    let same = dev.json(&["entry", "apply", "-f", whole, "--prune"]);
    assert_eq!(count(&same), (0, 0, 0, 3), "{same}");
}

fn refused_difference(dev: &DevCluster, directory: &str) {
    let output = dev.run(&["entry", "diff", "-f", directory]);
    assert_eq!(output.status.code(), Some(8));
    assert!(complaint(&output).contains("MM-3209"));
    assert!(String::from_utf8_lossy(&output.stdout).contains("create  spiffe://"));
}

#[test]
fn files_that_cannot_be_meant_change_nothing() {
    let dev = DevCluster::start(&[]);
    let before = dev.json(&["entry", "list"]);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("entries.yaml");
    let text = path.to_str().unwrap();
    let apply = ["entry", "apply", "--prune", "-f", text];
    std::fs::write(&path, "entries: []\n").unwrap();
    refused(&dev, &apply, 2, "MM-3208");
    let one =
        "- {spiffe_id: spiffe://a.test/x, parent_id: spiffe://a.test/n, selectors: [unix:uid:1]}\n";
    std::fs::write(&path, one.repeat(2)).unwrap();
    refused(&dev, &apply, 2, "MM-3207");
    std::fs::write(&path, one.replace("uid:1", "uid:root")).unwrap();
    refused(&dev, &apply, 2, "MM-3202");
    assert_eq!(dev.json(&["entry", "list"]), before);
}

/// A file with one entry, below the node of the cluster.
fn write(path: &Path, dev: &DevCluster, name: &str, selector: &str) {
    let endpoints = dev.endpoints();
    let (domain, parent) = (&endpoints.trust_domain, endpoints.node_alias());
    let entry = format!(
        "spiffe_id: spiffe://{domain}/{name}\nparent_id: {parent}\nselectors: [\"{selector}\"]\n"
    );
    std::fs::write(path, entry).unwrap();
}

/// Runs the command that a text ends with.
fn follow(dev: &DevCluster, text: &str) {
    let (_, command) = text.trim_end().rsplit_once("mintmark ").unwrap();
    let output = dev.run(&command.split(' ').collect::<Vec<_>>());
    assert!(output.status.success(), "{command}: {}", complaint(&output));
}

#[test]
fn a_narrower_selector_takes_the_identity_away_from_the_old_processes() {
    let dev = DevCluster::start(&[]);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("web.yaml");
    let apply = ["entry", "apply", "-f", path.to_str().unwrap()];
    let has_web = || {
        let fetched = dev.run(&["x509", "fetch", "-o", "json"]);
        String::from_utf8_lossy(&fetched.stdout).contains("/web\"")
    };
    let becomes = |expected: bool| {
        let what = format!("this user has the identity: {expected}");
        wait::wait_until(&what, Duration::from_secs(60), || {
            (has_web() == expected).then_some(())
        });
    };
    let own = super::endpoints_uid(&dev);
    write(&path, &dev, "web", &own);
    dev.json(&apply);
    becomes(true);

    write(&path, &dev, "web", "unix:uid:12345");
    let narrowed = dev.run(&apply);
    let said = String::from_utf8_lossy(&narrowed.stdout).into_owned();
    assert!(
        said.contains(&format!("selectors: {own} → unix:uid:12345")),
        "{said}"
    );
    assert_eq!(complaint(&narrowed), "");
    becomes(false);

    // Another operator assigns the same identity to this user, outside the file.
    let endpoints = dev.endpoints();
    let id = format!("spiffe://{}/web", endpoints.trust_domain);
    let mut create = vec!["entry", "create", "--spiffe-id", &id, "--selector", &own];
    let parent = endpoints.node_alias();
    create.extend(["--parent-id", &parent]);
    let others = dev.json(&create)["id"].as_str().unwrap().to_owned();
    assert_eq!(complaint(&dev.run(&apply)), "", "nothing changes");
    write(&path, &dev, "web", "unix:uid:54321");
    let output = dev.run(&apply);
    let said = complaint(&output);
    assert!(said.contains(&others) && said.contains(&own), "{said}");
    becomes(true);
    follow(&dev, &said);
    becomes(false);
    assert_eq!(
        dev.json(&["entry", "count", "--spiffe-id", &id])["count"],
        1
    );
}

#[test]
fn a_file_does_not_undo_what_was_changed_after_it_was_written() {
    let dev = DevCluster::start(&[]);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("web.yaml");
    let file = path.to_str().unwrap();
    let (apply, update) = (
        ["entry", "apply", "-f", file],
        ["entry", "update", "--file", file],
    );
    write(&path, &dev, "web", "unix:uid:1");
    let mut entry = dev.json(&apply)["created"][0].clone();
    let id = entry["id"].as_str().unwrap().to_owned();
    let save = |entry: &Value| std::fs::write(&path, entry.to_string()).unwrap();
    save(&entry);
    dev.json(&["entry", "update", &id, "--selector", "unix:uid:2"]);

    entry["hint"] = "main".into();
    save(&entry);
    refused(&dev, &apply, 6, "MM-3655");
    refused(&dev, &update, 6, "MM-1360");
    let now = dev.json(&["entry", "show", &id]);
    assert_eq!(now["selectors"], serde_json::json!(["unix:uid:2"]));

    // Follow the error's advice: adopt the change, and specify its revision.
    entry["selectors"] = now["selectors"].clone();
    entry["revision"] = now["revision"].clone();
    save(&entry);
    dev.json(&apply);
    // The file's revision is stale again, but its content matches the entry.
    assert_eq!(dev.json(&apply)["unchanged"], 1);
    dev.json(&update);
    // Without a revision, it counts whatever was there.
    entry.as_object_mut().unwrap().remove("revision");
    entry["hint"] = "other".into();
    save(&entry);
    dev.json(&apply);
    assert_eq!(dev.json(&["entry", "show", &id])["hint"], "other");
}

#[test]
fn a_file_that_was_cut_off_deletes_nothing() {
    let dev = DevCluster::start(&[]);
    let folder = tempfile::tempdir().unwrap();
    for number in 0..14 {
        let path = folder.path().join(format!("{number}.yaml"));
        let team = if number < 2 { "acme" } else { "other" };
        write(&path, &dev, &format!("{team}/{number}"), "unix:uid:1");
    }
    dev.json(&["entry", "apply", "-f", folder.path().to_str().unwrap()]);
    let count = || dev.json(&["entry", "count"])["count"].as_u64().unwrap();
    let before = count();

    let one = folder.path().join("0.yaml");
    let prune = ["entry", "apply", "--prune", "-f", one.to_str().unwrap()];
    refused(&dev, &prune, 2, "MM-3656");
    assert_eq!(count(), before);
    let scoped = [&prune[..], &["--prune-scope", "/acme"]].concat();
    assert_eq!(dev.json(&scoped)["deleted"].as_array().unwrap().len(), 1);
    assert_eq!(count(), before - 1);

    let output = dev.run(&prune);
    assert_eq!(code(&output), 2);
    let said = complaint(&output);
    let (_, flag) = said.split_once("add `").unwrap();
    let (flag, _) = flag.split_once('`').unwrap();
    dev.json(&[&prune[..], &flag.split(' ').collect::<Vec<_>>()].concat());
    // The entry of the file, the name of the node, and the identity of this cluster's user.
    assert_eq!(count(), 3);
}

#[test]
fn the_audit_log_shows_who_got_an_identity_by_an_entry() {
    let dev = DevCluster::start(&[]);
    dev.json(&["cluster", "finish-upgrade"]);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("web.yaml");
    for selector in ["unix:uid:1", "unix:uid:2"] {
        write(&path, &dev, "web", selector);
        dev.json(&["entry", "apply", "-f", path.to_str().unwrap()]);
    }
    let listed = dev.run(&["audit", "list", "--action", "entry.*", "--latest", "2"]);
    let listed = String::from_utf8(listed.stdout).unwrap();
    for shown in ["unix:uid:1", "unix:uid:2  changes selectors"] {
        assert!(
            listed.contains(&format!("/web  for {shown}  by")),
            "{listed}"
        );
    }
}

#[test]
fn denied_and_critical_entries_hold_back_nothing_with_a_cli_or_server_of_release_0_5() {
    let (old, new) = (RELEASE_0_5.binary(), mintmark_binary().as_path());
    for (cli, server) in [(old, new), (new, old)] {
        let dev = DevCluster::start_release(server, &["--trust-domain", "example.org"]);
        let output = Command::new("/bin/sh")
            .args(["-ec", include_str!("applying_remotely.sh")])
            .env_remove("XDG_CONFIG_HOME")
            .envs([("CLI", cli), ("HOME", dev.directory())])
            .current_dir(dev.directory())
            .output()
            .unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(
            report.contains("10 applied, 1 pending, 1 failed"),
            "{cli:?}: {output:?}"
        );
    }
}
