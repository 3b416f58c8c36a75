//! A restore from a backup of the window, with the archive as the only record of later revocations.

use chaos_tests::counterparts::{Counterpart, isolated};
use chaos_tests::real_processes::addressed_cluster::configure_agent;
use chaos_tests::real_processes::operator::contents;

use super::site::{FIRST, Site, text};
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
    let recipient = text(&site.json("backup keygen key.txt"), "recipient");
    let created = site.json(&format!(
        "backup create cluster.age --recipient {recipient}"
    ));
    let pin = text(&created, "trust_domain_key_pin");

    // One revocation is in a released tile, and the other in the last partial tile.
    site.run(&format!("agent ban {agent}"));
    site.wait_for_release(site.fill_tile());
    site.run(&format!("entry delete {entry}"));
    site.mint("lost");
    site.wait_for_archive(store, &old);
    site.cluster.kill(FIRST);
    site.cluster.delete_data(FIRST);
    let old_objects = contents(&store.files().join(&old.name));

    let sources = format!(
        "cluster.age --key-file key.txt --pin {pin} --audit {}",
        store.url()
    );
    site.run(&format!(
        "backup restore {sources} --config config/{FIRST}.toml"
    ));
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
