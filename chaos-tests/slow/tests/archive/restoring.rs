//! A restore from a backup of the window, with the archive as the only record of later revocations.

use chaos_tests::counterparts::{Counterpart, isolated};
use chaos_tests::real_processes::addressed_cluster::configure_agent;
use chaos_tests::real_processes::operator::contents;

use super::site::{FIRST, Site};
use super::store::Store;

#[test]
fn a_restore_takes_revocations_from_a_directory_and_archives_a_new_epoch() {
    isolated(&[], || restore_and_continue(&Store::directory()));
}

#[test]
fn a_restore_takes_revocations_from_a_bucket_and_archives_a_new_epoch() {
    isolated(&[Counterpart::SeaweedFs], || {
        let store = Store::bucket();
        restore_and_continue(&store);
        store.assert_written_once();
    });
}

#[test]
fn a_drill_writes_only_if_confirmed_and_a_restore_then_asks_about_its_log() {
    isolated(&[], || {
        let store = Store::directory();
        let mut site = Site::start(&store.config());
        let log = site.log();
        let entry = site.cluster.try_append_log_entry(None).unwrap();
        let restore = site.back_up(&store);
        site.wait_for_archive(&store, &log);
        site.wait_for_finding("archive-disk", &store.url());

        let mut drill = Site::start(&store.config());
        drill.destroy();
        // The drill's network does not reach the servers.
        site.cluster.kill(FIRST);
        drill.run(&restore);
        site.resume(FIRST);
        site.wait_for_archive(&store, &log);
        drill.resume(FIRST);
        drill.run(&format!("entry delete {entry}"));
        let (confirm, drill_log) = (drill.wait_for_problem(&log.name), drill.log());
        assert!(!store.files().join(&drill_log.name).exists());

        drill.run(confirm.strip_prefix("mintmark ").unwrap());
        drill.wait_for_archive(&store, &drill_log);
        drill.destroy();
        // The leader looks for other logs every few intervals, and only while its own grows.
        site.assert_release_stays_at(0);
        let exclude = format!("--exclude-log {}", drill_log.name);
        site.wait_for_finding("archive-logs", &exclude);
        site.destroy();
        site.fails(&restore, &exclude);
        site.run(&format!("{restore} {exclude}"));
        site.resume(FIRST);
        site.run(&format!("entry show {entry}"));
        site.wait_for_archive(&store, &site.log());
    });
}

fn restore_and_continue(store: &Store) {
    let mut site = Site::start(&store.config());
    let old = site.log();
    configure_agent(&site.cluster);
    let agent = site.cluster.start_new_agent("agent");
    site.cluster.kill("agent");
    let entry = site.cluster.try_append_log_entry(None).unwrap();
    site.mint("early");
    site.set_window();
    site.wait_for_release(site.fill_tile());
    let restore = site.back_up(store);

    // One revocation is in a released tile, and the other in the last partial tile.
    site.run(&format!("agent ban {agent}"));
    site.wait_for_release(site.fill_tile());
    site.run(&format!("entry delete {entry}"));
    site.mint("lost");
    site.wait_for_archive(store, &old);
    site.destroy();
    let old_objects = contents(&store.files().join(&old.name));

    site.run(&restore);
    site.resume(FIRST);
    assert_eq!(site.json(&format!("agent show {agent}"))["banned"], true);
    site.fails(&format!("entry show {entry}"), &entry);

    let warning = site.run("audit who-held spiffe://site.test/lost 2>&1");
    let advised = warning
        .split('`')
        .find_map(|part| part.strip_prefix("mintmark "));
    let advised = advised
        .expect(&warning)
        .replace(" URL ", &format!(" {} ", store.url()));
    let (export, print) = advised.split_once(" && mintmark ").unwrap();
    site.run(export);
    assert!(site.run(print).contains("/lost"));
    site.fails("audit prove lost/svid.pem", &old.vkey);
    site.run(&format!(
        "audit prove lost/svid.pem --source {} --vkey '{}'",
        store.url(),
        old.vkey
    ));

    let new = site.log();
    assert_ne!(new.name, old.name);
    site.wait_for_release(site.fill_tile());
    site.wait_for_archive(store, &new);
    site.wait_until_healthy();
    site.run("audit prove early/svid.pem >early.tlog-proof");
    site.run(&format!(
        "audit verify early.tlog-proof --vkey '{}'",
        new.vkey
    ));
    assert_eq!(site.json("audit verify")["valid"], true);
    assert!(
        contents(&store.files().join(&old.name)) == old_objects,
        "the old epoch changed"
    );
}
