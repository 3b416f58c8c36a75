//! OpenBao is sealed for longer than an authority lives.

use chaos_tests::counterparts::{Counterpart, Vault, isolated};
use chaos_tests::real_processes::wait::wait_until;

use crate::upstreams::site::{PATIENCE, SERVERS, Site};

const FAILING: &str = "mintmark_upstream_failing_since_timestamp_seconds{cause=\"unavailable\"}";
const UNTIL: &str = "mintmark_upstream_issuance_until_timestamp_seconds";

#[test]
fn issuance_continues_until_expiry_and_resumes_when_the_upstream_returns() {
    isolated(&[Counterpart::OpenBao], || {
        let vault = Vault::start(Counterpart::OpenBao);
        let mut site = Site::new(&["--servers", "3", "--x509-ttl", "20s", "--ca-ttl", "150s"]);
        let table = site.vault_table(&vault);
        for server in SERVERS {
            site.configure(server, &table);
            site.cluster.start(server);
        }
        site.cluster.start("agent");
        site.wait_for_root("bao");

        let issued = || vault.run("bao list -format=json pki/certs");
        let before = issued();
        site.shell
            .runs("mintmark config check config/server-1.toml");
        let findings = site.shell.findings();
        assert!(format!("{findings:?}").contains("no certificate was requested"));
        assert_eq!(issued(), before);

        vault.run("bao operator seal");
        let finding = site.wait_for_finding("issuance stops in");
        assert_eq!(finding["severity"], "critical");
        assert!(finding["what"].to_string().contains("(unavailable)"));
        let leader = site.cluster.wait_for_leader(&SERVERS);
        let since = wait_until("the metric shows it", PATIENCE, || {
            Some(site.metric(&leader, FAILING)).filter(|since| *since > 0)
        });
        assert!(since < site.metric(&leader, UNTIL));
        for follower in SERVERS.into_iter().filter(|server| *server != leader) {
            assert_eq!(site.metric(follower, FAILING), 0, "{follower} has tried");
            site.cluster.wait_until_issuing(Some(follower));
        }

        site.wait_for_finding("no X.509-SVIDs can be issued");
        let id = &site.cluster.endpoints().workload_spiffe_id;
        site.shell
            .fails(&format!("mintmark x509 mint --spiffe-id {id}"));
        let refused = site.shell.fails("mintmark authority prepare x509");
        assert!(refused.contains("MM-1490"), "{refused}");

        vault.run(&format!("bao operator unseal {}", vault.unseal_key()));
        site.wait_for_root("bao");
        site.wait_for_no_finding();
    });
}
