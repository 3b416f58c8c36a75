//! While the archive is unavailable or damaged, the cluster issues, releases nothing, and reports the problem.

use chaos_tests::counterparts::{Counterpart, isolated};
use chaos_tests::real_processes::machine::commands;
use chaos_tests::real_processes::operator::contents;

use super::site::{FIRST, KEEP_A_SECOND, Log, Site};
use super::store::Store;

const LIST_EARLY: &str = "audit list --spiffe-id spiffe://site.test/early --action x509.issue";
const EXIT_TAMPERED: i32 = 8;

#[test]
fn releasing_pauses_while_a_directory_is_unmounted_or_damaged() {
    isolated(&[], || survive_faults(&Store::directory()));
}

#[test]
fn releasing_pauses_while_a_bucket_hangs_or_is_damaged() {
    isolated(&[Counterpart::SeaweedFs], || {
        survive_faults(&Store::bucket())
    });
}

fn start_and_release(store: &Store) -> (Site, Log) {
    let site = Site::start(&store.config());
    let log = site.log();
    site.mint("early");
    site.set_window();
    site.wait_for_release(site.fill_tile());
    (site, log)
}

fn survive_faults(store: &Store) {
    let (mut site, log) = start_and_release(store);
    let mut end = site.released();
    store.during_outage(|| {
        let released = std::mem::replace(&mut end, site.fill_tile());
        site.wait_for_problem("unusable");
        site.mint("during-outage");
        site.run("audit prove during-outage/svid.pem");
        assert_eq!(site.released(), released);
    });
    site.wait_for_release(end);
    site.wait_until_healthy();

    let path = format!("{}/tile/entries/000", log.name);
    let original = store.get(&path);
    let mut altered = original.clone();
    altered[40] ^= 1;
    for damaged in [None, Some(altered)] {
        match &damaged {
            Some(content) => store.put(&path, content),
            None => store.delete(&path),
        }
        // A restart empties the cache, and must not need the archive.
        site.cluster.kill(FIRST);
        site.resume(FIRST);
        site.fails(LIST_EARLY, "MM-1405");
        assert_ne!(site.fails("audit verify", "MM-1405"), EXIT_TAMPERED);
        let verify = format!(
            "audit verify {}/{} --vkey '{}'",
            store.url(),
            log.name,
            log.vkey
        );
        assert_eq!(site.fails(&verify, "") == EXIT_TAMPERED, damaged.is_some());
        site.wait_for_problem(&path);
        let released = std::mem::replace(&mut end, site.fill_tile());
        site.assert_release_stays_at(released);

        store.put(&path, &original);
        site.wait_for_release(end);
        site.wait_until_healthy();
        assert!(site.run(LIST_EARLY).contains("/early"));
    }
    site.wait_for_archive(store, &log);
}

#[test]
fn releasing_resumes_after_the_operator_accepts_a_lost_object() {
    isolated(&[], || {
        let store = Store::directory();
        let (site, log) = start_and_release(&store);
        let path = format!("{}/tile/entries/000", log.name);
        store.delete(&path);
        // Nothing reads the object, so the servers must find the loss themselves.
        site.mint("late");
        let advice = site.wait_for_problem(&path);
        let end = site.fill_tile();
        let advised = commands(&advice);
        let accept = advised
            .iter()
            .find(|line| line.contains("--audit-drop-unarchived"));
        site.run(accept.expect(&advice).strip_prefix("mintmark ").unwrap());
        site.wait_for_release(end);
        site.run("cluster settings --audit-drop-unarchived false");
        site.wait_for_release(site.fill_tile());
        site.wait_for_finding("audit-archive", &format!("accepted): {path}"));
        assert!(
            site.run("audit tail --from 256 -o json")
                .contains("site.test/late")
        );
        site.wait_for_archive(&store, &log);
        let offline = format!("audit verify {} --vkey '{}'", store.url(), log.vkey);
        for command in [
            LIST_EARLY,
            "audit verify",
            &offline,
            "audit copy copy --leaves",
            "audit export case.tar --since 1d",
            "report soc2 --since 1d",
        ] {
            let output = site.run(&format!("{command} 2>&1"));
            assert!(
                output.contains("has lost events from 0 to 255"),
                "{command}: {output}"
            );
        }
        site.run("audit prove late/svid.pem");
    });
}

#[test]
fn a_second_cluster_does_not_write_to_the_archive() {
    isolated(&[], || {
        let store = Store::directory();
        let owner = Site::start(&store.config());
        owner.wait_for_archive(&store, &owner.log());
        drop(owner);
        let before = contents(&store.files());

        let second = Site::start(&store.config());
        second.wait_for_problem("another cluster");
        second.fails(KEEP_A_SECOND, "archive");
        second.mint("unaffected");
        assert_eq!(contents(&store.files()), before);
    });
}
