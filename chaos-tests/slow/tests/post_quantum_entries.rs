//! Release 0.4 does not know key types, which must not get lost unnoticed.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::process::Command;

use chaos_tests::real_processes::cluster::WAIT_MAX;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::words;
use chaos_tests::real_processes::release::RELEASE_0_4;
use chaos_tests::real_processes::wait::wait_until;

#[test]
fn a_key_type_that_a_0_4_server_ignores_is_reported() {
    let release = RELEASE_0_4.binary();
    let dev = DevCluster::start_release(release, &[]);
    let (_, id) = dev.register("web", &[]);
    let output = dev.run(&["entry", "update", &id, "--key-type", "rsa-2048"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("MM-3212"));
}

#[test]
fn release_0_4_updates_an_entry_without_resetting_its_key_type() {
    let release = RELEASE_0_4.binary();
    let dev = DevCluster::start(&["--pq", "full"]);
    let (_, id) = dev.register("web", &[]);
    let require = format!("entry update {id} --key-type ml-dsa-65 --require-post-quantum");
    wait_until("an ML-DSA authority is active", WAIT_MAX, || {
        dev.run(&words(&require)).status.success().then_some(())
    });
    let run_old = |line: &str| {
        let output = Command::new(release.as_os_str())
            .args(words(line))
            .env("MINTMARK_DIR", dev.directory())
            .current_dir(dev.directory())
            .output()
            .unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let assert_only_hint_changed = |hint: &str| {
        let entry = dev.json(&["entry", "show", &id]);
        assert_eq!(entry["hint"], hint);
        assert_eq!(entry["key_type"], "ml-dsa-65");
        assert_eq!(entry["require_post_quantum"], true);
    };
    run_old(&format!("entry update {id} --hint by-flag"));
    assert_only_hint_changed("by-flag");
    for (verb, previous) in [("update", "by-flag"), ("apply", "by-update")] {
        let hint = format!("by-{verb}");
        let text = run_old(&format!("entry show {id} -o json")).replace(previous, &hint);
        std::fs::write(dev.directory().join("entry.json"), text).unwrap();
        run_old(&format!("entry {verb} --file entry.json"));
        assert_only_hint_changed(&hint);
    }
}
