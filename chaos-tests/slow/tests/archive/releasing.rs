//! The conditions under which servers release events.

use axum::Router;
use axum::http::StatusCode;
use chaos_tests::counterparts::isolated;
use chaos_tests::real_processes::free_address::free_address;

use super::site::{FIRST, KEEP_A_SECOND, Site, events};
use super::store::Store;

#[test]
fn nothing_is_released_until_a_sink_has_it() {
    isolated(&[], || {
        let (store, address) = (Store::directory(), free_address());
        let site = Site::start(&format!(
            "{}[[audit.http]]\nurl = \"http://{address}/\"",
            store.config()
        ));
        site.set_window();
        let end = site.fill_tile();
        site.wait_for_archive(&store, &site.log());
        site.assert_release_stays_at(0);

        let (sender, received) = std::sync::mpsc::channel();
        let sink = Router::new().fallback(move |body: String| {
            let _ = sender.send(body);
            std::future::ready(StatusCode::NO_CONTENT)
        });
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime
            .block_on(tokio::net::TcpListener::bind(address))
            .unwrap();
        runtime.spawn(axum::serve(listener, sink).into_future());
        site.wait_for_release(end);
        let delivered: Vec<_> = received.try_iter().flat_map(|body| events(&body)).collect();
        assert!((0..end).all(|index| delivered.iter().any(|event| event["index"] == index)));
    });
}

#[test]
fn nothing_is_released_until_every_server_can_read_the_directory() {
    isolated(&[], || {
        let (shared, unshared) = (Store::directory(), Store::directory());
        let mut site = Site::start(&shared.config());
        site.set_window();
        site.add_server("server-2", &unshared.config());
        let end = site.fill_tile();
        site.wait_for_problem("server-2");
        site.assert_release_stays_at(0);

        site.cluster.stop("server-2");
        site.cluster.edit_config("server-2", |config| {
            config.replace(&unshared.url(), &shared.url())
        });
        site.resume("server-2");
        site.wait_for_release(end);
        site.wait_until_healthy();
    });
}

#[test]
fn without_an_archive_events_are_dropped_only_on_request_and_the_rest_verifies() {
    isolated(&[], || {
        let mut site = Site::start("");
        let log = site.log();
        site.mint("early");
        let end = site.fill_tile();
        site.fails(KEEP_A_SECOND, "--audit-drop-unarchived");
        site.run(&format!("{KEEP_A_SECOND} --audit-drop-unarchived true"));
        site.wait_for_release(end);
        site.mint("late");

        site.add_server("server-2", "");
        let vkey = format!("--vkey '{}'", log.vkey);
        for server in [FIRST, "server-2"] {
            let on = site.on(server);
            site.run(&format!("audit prove late/svid.pem {on} >late.tlog-proof"));
            site.run(&format!("audit verify late.tlog-proof {vkey}"));
            site.fails(&format!("audit prove early/svid.pem {on}"), "dropped");
            assert!(
                site.run(&format!("audit verify {on} 2>&1"))
                    .contains("dropped")
            );
            let held = site.run(&format!(
                "audit who-held spiffe://site.test/early {on} 2>&1"
            ));
            assert!(held.contains("dropped"), "{held}");
        }
        site.run("audit copy copy --leaves");
        site.run(&format!("audit verify copy {vkey}"));

        let store = Store::directory();
        for server in [FIRST, "server-2"] {
            site.cluster.stop(server);
            site.cluster
                .edit_config(server, |config| config + &store.config());
            site.resume(server);
        }
        site.wait_for_archive(&store, &log);
    });
}

#[test]
fn retention_and_an_archive_exclude_each_other() {
    isolated(&[], || {
        let (store, mut site) = (Store::directory(), Site::start(""));
        let retention = "cluster settings --audit-keep-issuances 400d";
        site.run(retention);
        site.cluster.stop(FIRST);
        site.cluster
            .edit_config(FIRST, |config| config + &store.config());
        site.resume(FIRST);
        site.wait_for_problem("retention");
        let log = site.log();
        assert!(!store.files().join(&log.name).join("tile").exists());

        site.run("cluster settings --audit-keep-issuances forever");
        site.wait_for_archive(&store, &log);
        site.wait_until_healthy();
        site.fails(retention, "archive");
    });
}
