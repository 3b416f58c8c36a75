//! A running cluster of release 0.4 is upgraded, and moves its existing log to an archive.

use std::path::Path;
use std::process::Command;

use chaos_tests::counterparts::isolated;
use chaos_tests::real_processes::operator::complaint;
use chaos_tests::real_processes::{binary, release};

use super::SERVERS;
use crate::archive::site::{KEEP_A_SECOND, Site, events, eventually};
use crate::archive::store::Store;
use crate::clients::transparency::Torchwood;

#[test]
fn a_cluster_of_release_0_4_adopts_an_archive_while_it_runs() {
    let old = release::RELEASE_0_4.binary();
    let torchwood = Torchwood::build();
    isolated(&[], || {
        let (store, mut site) = (Store::directory(), Site::start_with(old, ""));
        for name in &SERVERS[1..] {
            site.add_server(name, "");
        }
        eventually("all servers vote", || {
            let status = site.try_json("cluster status")?;
            status["members"]
                .as_array()?
                .iter()
                .all(|one| one["voter"] == true)
                .then_some(())
        });
        site.fill_tile();
        let (end, log) = (site.fill_tile(), site.log());
        site.cluster.check_guarantees(&SERVERS);

        site.cluster.set_command_binary(binary::mintmark_binary());
        for (name, other) in SERVERS.into_iter().zip(SERVERS.into_iter().cycle().skip(1)) {
            site.cluster.stop(name);
            site.cluster.wait_until_issuing(Some(other));
            site.cluster
                .set_daemon_binary(name, binary::mintmark_binary());
            site.cluster
                .edit_config(name, |config| config + &store.config());
            site.resume(name);
        }
        site.fails(KEEP_A_SECOND, "mintmark doctor");
        site.wait_for_problem("mintmark cluster finish-upgrade");
        site.cluster
            .run_json_until_success(None, &["cluster", "finish-upgrade"]);
        site.wait_for_archive(&store, &log);
        site.run("cluster settings --audit-keep-local 30d");
        site.wait_for_archive(&store, &log);

        run_old(old, &site, "audit verify");
        let listed = events(&run_old(old, &site, "audit list -o json"));
        assert!(
            listed
                .iter()
                .any(|event| event["action"] == "audit.archive")
        );
        assert!(events(&site.run("audit list -o json")).starts_with(&listed));
        let directory = store.files().join(&log.name).display().to_string();
        run_old(
            old,
            &site,
            &format!("audit verify {directory} --vkey {}", log.vkey),
        );

        site.set_window();
        site.wait_for_release(end);
        site.cluster.check_guarantees(&SERVERS);
        site.wait_until_healthy();
        assert!(torchwood.accepts(&["leaves", &directory, &log.vkey]) > end);
    });
}

fn run_old(binary: &Path, site: &Site, arguments: &str) -> String {
    let mut command = Command::new(binary);
    command.env("MINTMARK_DIR", site.cluster.directory());
    let output = command.args(arguments.split(' ')).output().unwrap();
    assert!(
        output.status.success(),
        "{arguments}: {}",
        complaint(&output)
    );
    String::from_utf8(output.stdout).unwrap()
}
