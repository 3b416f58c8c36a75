//! A running cluster changes who signs its authorities, while workloads keep connecting to each other.

use std::time::Duration;

use chaos_tests::counterparts::{Counterpart, Vault, isolated};
use chaos_tests::real_processes::wait::wait_until;

use crate::upstreams::site::{P256, PATIENCE, RSA_4096, SERVERS, Site};
use crate::upstreams::traffic::{Traffic, go_peer};

impl Site {
    fn leader(&self) -> String {
        self.cluster.wait_for_leader(&SERVERS)
    }

    fn roll_out(&mut self, table: &str) {
        for server in SERVERS {
            self.configure(server, table);
            self.restart(server);
        }
    }

    /// Restarts other leaders until a wanted server leads.
    fn elect(&mut self, is_wanted: impl Fn(&str) -> bool) {
        wait_until("a wanted server leads", PATIENCE, || {
            let leader = self.leader();
            if is_wanted(&leader) {
                return Some(());
            }
            self.restart(&leader);
            None
        });
    }

    fn wait_until_only_active_remains(&self) {
        wait_until("the old authorities are retired", PATIENCE, || {
            std::thread::sleep(Duration::from_secs(1));
            let all = self.authorities();
            let in_use = all.iter().filter(|one| one["state"] != "retired");
            (in_use.count() == 1).then_some(())
        });
    }
}

#[test]
fn no_handshake_fails_from_self_signed_through_three_upstreams_and_back() {
    go_peer();
    isolated(&[Counterpart::OpenBao], || {
        let mut site = Site::new(&["--servers", "3", "--x509-ttl", "40s", "--ca-ttl", "2h"]);
        for daemon in SERVERS.into_iter().chain(["agent"]) {
            site.cluster.start(daemon);
        }
        site.cluster.start_new_agent("agent-2");
        let mut traffic = Traffic::start(&site.cluster);

        // The move waits for a leader with the new configuration.
        site.root("rsa", RSA_4096, "");
        let (disk, stale, self_signed) = (site.disk_table("rsa"), site.leader(), site.active());
        for server in SERVERS.into_iter().filter(|server| *server != stale) {
            site.configure(server, &disk);
            site.restart(server);
        }
        if site.leader() == stale {
            site.wait_for_finding("did not sign the newest authority");
            assert_eq!(site.active(), self_signed);
        }
        site.elect(|leader| leader != stale);
        site.wait_for_root("rsa");
        site.configure(&stale, &disk);
        site.restart(&stale);
        site.wait_for_no_finding();
        traffic.assert_unbroken("to an RSA key on disk");

        // A leader that still has the old configuration does not move the cluster back, even after a restart.
        let vault = Vault::start(Counterpart::OpenBao);
        let table = site.vault_table(&vault);
        for server in SERVERS.into_iter().filter(|server| *server != stale) {
            site.configure(server, &table);
            site.restart(server);
        }
        site.elect(|leader| leader != stale);
        site.wait_for_root("bao");
        let under_vault = site.active();
        site.restart(&stale);
        site.elect(|leader| leader == stale);
        assert_eq!(site.wait_for_finding("did not sign")["about"], stale);
        site.wait_until_only_active_remains();
        assert_eq!(site.active(), under_vault);
        site.configure(&stale, &table);
        site.restart(&stale);
        site.wait_for_no_finding();
        traffic.assert_unbroken("to OpenBao");

        site.roll_out("[upstream]\nnone = true\n");
        site.eventually(
            "mintmark x509 fetch --write tls && test $(grep -c BEGIN tls/svid.0.pem) = 1",
        );
        site.wait_for_no_finding();
        traffic.assert_unbroken("back to self-signed");

        site.root("offline", P256, "");
        site.ceremony("offline", "signed.pem");
        site.roll_out(&site.offline_table("offline"));
        let imported = site.import("signed.pem");
        site.wait_for_root("offline");
        traffic.assert_unbroken("to an offline root");

        // Leaving deletes the imported key, so it takes a command.
        site.roll_out(&disk);
        let finding = site.wait_for_finding("did not sign");
        assert_eq!(site.active(), imported);
        assert!(
            finding["fix"]
                .to_string()
                .contains("authority prepare x509")
        );
        site.shell.runs("mintmark authority prepare x509");
        site.wait_for_root("rsa");
        site.wait_until_only_active_remains();
        site.wait_for_no_finding();
        traffic.assert_unbroken("from the offline root");
    });
}
