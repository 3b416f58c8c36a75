//! The archive's retention period, enforced by the servers or by a rule that deletes every object by age.

use std::process::Command;

use chaos_tests::counterparts::{Counterpart, isolated};

use super::site::{FIRST, Log, Site, eventually};
use super::store::Store;

const KEEP_BRIEFLY: &str = "cluster settings --audit-keep-archive 5s";

#[test]
fn servers_delete_expired_objects_from_a_bucket() {
    isolated(&[Counterpart::SeaweedFs], || {
        let store = Store::bucket();
        expire_and_restore(&store, |site, log| {
            site.run(KEEP_BRIEFLY);
            eventually("the bundle is deleted", || {
                std::fs::remove_dir_all(store.files()).unwrap();
                let bundle = store.files().join(&log.name).join("tile/entries/000");
                (!bundle.exists()).then_some(())
            });
        });
    });
}

#[test]
fn an_archive_survives_the_deletion_of_every_old_object() {
    isolated(&[], || {
        let store = Store::directory();
        expire_and_restore(&store, |site, log| {
            let mark = tempfile::NamedTempFile::new().unwrap();
            site.mint("between");
            site.wait_for_archive(&store, log);
            let mut rule = Command::new("find");
            rule.arg(store.files())
                .args(["-type", "f", "!", "-newer"])
                .arg(mark.path())
                .arg("-delete");
            assert!(rule.status().unwrap().success());
            site.mint("after");
            assert!(
                site.wait_for_problem("tile/")
                    .contains("--audit-keep-archive")
            );
            site.run(KEEP_BRIEFLY);
        });
    });
}

fn expire_and_restore(store: &Store, expire: impl FnOnce(&Site, &Log)) {
    let mut site = Site::start(&store.config());
    let log = site.log();
    site.set_window();
    site.wait_for_release(site.fill_tile());
    expire(&site, &log);
    site.wait_for_finding("audit-archive", "starts at event 256");
    site.run("cluster settings --audit-keep-archive 400d");

    site.mint("kept");
    let entry = site.cluster.try_append_log_entry(None).unwrap();
    site.wait_for_release(site.fill_tile());
    let restore = site.back_up(store);
    site.run(&format!("entry delete {entry}"));
    site.wait_for_archive(store, &log);
    site.destroy();
    for marker in ["cluster", &format!("{}/log", log.name)] {
        store.delete(marker);
    }
    site.run(&format!(
        "audit prove kept/svid.pem --source {} --vkey '{}'",
        store.url(),
        log.vkey
    ));

    site.run(&restore);
    site.resume(FIRST);
    site.fails(&format!("entry show {entry}"), &entry);
    site.wait_for_archive(store, &site.log());
    site.wait_until_healthy();
    site.run("audit prove kept/svid.pem");
    assert_eq!(site.json("audit verify")["first_available"], 256);
}
