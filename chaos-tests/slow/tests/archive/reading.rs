//! Everything that reads the log gives the same results after the servers have released its start.

use chaos_tests::counterparts::{Counterpart, isolated};
use chaos_tests::real_processes::ui_page::UiPage;
use chaos_tests::real_processes::witness::WitnessProcess;
use serde_json::Value;

use super::site::{FIRST, Log, Site, events, eventually};
use super::store::Store;
use crate::clients::transparency::Torchwood;

const QUERIES: [&str; 4] = [
    "audit tail --from 0 --limit 513",
    "audit list --spiffe-id spiffe://site.test/early",
    "audit list --action entry.create --latest 300",
    "audit who-held spiffe://site.test/early",
];

#[test]
fn released_events_are_read_from_a_directory() {
    let torchwood = Torchwood::build();
    isolated(&[], || {
        read_across_the_boundary(&Store::directory(), &torchwood)
    });
}

#[test]
fn released_events_are_read_from_a_bucket_under_object_lock() {
    let torchwood = Torchwood::build();
    isolated(&[Counterpart::SeaweedFs], || {
        let store = Store::bucket();
        read_across_the_boundary(&store, &torchwood);
        store.assert_written_once();
    });
}

fn read_across_the_boundary(store: &Store, torchwood: &Torchwood) {
    let mut site = Site::start(&store.config());
    let log = site.log();
    site.mint("early");
    eventually("the minted SVID is detected", || {
        let events = site.run(&format!("{} -o json", QUERIES[1]));
        events.contains("detection.find").then_some(())
    });
    site.run("audit copy old-copy --leaves");
    // The witness stops here, so that it later needs a consistency proof from a released size.
    let witness_address = start_witness(&site, &log, "127.0.0.1:0").listen.clone();
    site.fill_tile();
    let end = site.fill_tile();
    let before = query(&site, FIRST);
    assert!(
        before[1].contains("/early") && before[3].contains("serial"),
        "{before:?}"
    );
    site.wait_for_archive(store, &log);
    assert_eq!(site.released(), 0, "there is no window yet");

    site.set_window();
    site.wait_for_release(end);
    assert_eq!(query(&site, FIRST), before);
    site.cluster.kill(FIRST);
    site.resume(FIRST);
    let _witness = start_witness(&site, &log, &witness_address);
    site.mint("late");
    site.add_server("server-2", &store.config());
    for server in [FIRST, "server-2"] {
        assert_eq!(query(&site, server), before);
        check_evidence(&site, server, &log);
    }
    check_console(&site, events(&before[1])[0]["index"].as_u64().unwrap());
    site.run("audit copy old-copy");
    site.wait_until_healthy();

    let size = site.wait_for_archive(store, &log);
    let (url, vkey) = (format!("{}/{}", store.url(), log.name), &log.vkey);
    let cosigned = format!("audit verify {url} --policy policy");
    eventually("the archive has the cosignature", || {
        site.try_json(&cosigned)
    });
    site.cluster.kill_all();
    site.run(&format!(
        "audit copy offline --leaves --source {url} --vkey '{vkey}'"
    ));
    let local = |name: &str| site.cluster.directory().join(name);
    for (directory, least) in [
        (store.files().join(&log.name), end),
        (local("offline"), size),
        (local("old-copy"), end),
    ] {
        assert!(torchwood.accepts(&["leaves", directory.to_str().unwrap(), vkey]) >= least);
    }
    torchwood.accepts(&["proof", local("early.tlog-proof").to_str().unwrap(), vkey]);
    store.assert_private();
}

fn query(site: &Site, server: &str) -> [String; 4] {
    QUERIES.map(|query| site.run(&format!("{query} -o json {}", site.on(server))))
}

/// Starts the site's witness, and waits until it has cosigned every event so far.
fn start_witness(site: &Site, log: &Log, address: &str) -> WitnessProcess {
    let directory = site.cluster.directory();
    let witness = WitnessProcess::start(&directory.join("witness"), &log.vkey, address);
    let policy = format!(
        "log {}\n{}quorum one\n",
        log.vkey,
        witness.policy_line("one")
    );
    std::fs::write(directory.join("policy"), policy).unwrap();
    site.run("cluster witnesses --policy policy");
    let size = site.size();
    eventually("the witness cosigns", || {
        site.run("audit copy witnessed");
        let verified = site.try_json("audit verify witnessed --policy policy")?;
        (verified["checkpoint_size"].as_u64()? >= size).then_some(())
    });
    witness
}

fn check_evidence(site: &Site, server: &str, log: &Log) {
    let (on, vkey) = (site.on(server), format!("--vkey '{}'", log.vkey));
    assert_eq!(
        site.json(&format!("audit verify {on} {vkey}"))["valid"],
        true
    );
    for name in ["early", "late"] {
        site.run(&format!(
            "audit prove {name}/svid.pem {on} >{name}.tlog-proof"
        ));
        site.run(&format!(
            "audit verify {name}.tlog-proof --svid {name}/svid.pem {vkey}"
        ));
    }
    site.run(&format!("audit export {server}.tar --since 1h {on}"));
    let exported = site.run(&format!("audit verify {server}.tar --print -o json {vkey}"));
    assert!(exported.contains("site.test/early"));
    site.run(&format!("report soc2 --since 1h -o json {on} >report"));
    site.run(&format!("report verify report {vkey}"));
    let report = std::fs::read(site.cluster.directory().join("report")).unwrap();
    let report: Value = serde_json::from_slice(&report).unwrap();
    let controls = report["controls"].as_array().unwrap().iter();
    let mut figures = controls
        .filter_map(|one| one["figures"].as_array())
        .flatten();
    let minted = figures.find(|one| one["query"] == "svids-minted").unwrap();
    let logged = site.run("audit tail --from 0 -o json");
    let is_minted = |event: &&Value| {
        event["issuance"]["basis"] == "admin-mint" && event["decision"] != "denied"
    };
    assert_eq!(
        minted["count"],
        events(&logged).iter().filter(is_minted).count()
    );
}

fn check_console(site: &Site, early_index: u64) {
    let mut command = site.command("");
    command.arg("ui");
    let console = UiPage::open(command);
    for (path, expected) in [
        (String::new(), "site.test".to_owned()),
        (format!("leaf?number={early_index}"), "/early".to_owned()),
        (
            format!("proof?number={early_index}"),
            format!("index {early_index}\n"),
        ),
        (
            "changes?about=/early&issued=yes&since=1h".to_owned(),
            format!("leaf?number={early_index}\""),
        ),
    ] {
        let page = console.fetch(&path);
        assert!(
            page.code == 200 && page.body.contains(&expected),
            "{path}: {page:?}"
        );
    }
}
