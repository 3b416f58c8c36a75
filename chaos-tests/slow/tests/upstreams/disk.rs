//! Roots on disk that OpenSSL created.

use chaos_tests::counterparts::{Counterpart, isolated};
use chaos_tests::real_processes::cluster::DaemonCluster;
use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use mintmark_identity::pem;

use crate::upstreams::site::{P256, RSA_4096, Site};

#[test]
fn a_root_with_an_ml_dsa_key_issues_hybrid_svids() {
    isolated(&[], || {
        let mut site = Site::new(&["--x509-ttl", "20s", "--pq", "hybrid"]);
        site.root("classical", P256, "");
        site.configure("server-1", &site.disk_table("classical"));
        site.start("server-1");
        site.cluster.start("agent");
        site.wait_for_finding("no ML-DSA key");

        let key = SigningKey::generate(KeyAlgorithm::MlDsa65).unwrap();
        let text = pem::encode(pem::PRIVATE_KEY_LABEL, &key.to_pkcs8().unwrap());
        std::fs::write(site.path("pq.key"), text).unwrap();
        site.shell.runs("chmod 600 pq.key");
        let extension = format!("-addext 2.5.29.72=DER:{}", hex::encode(key.spki_der()));
        site.root("hybrid", RSA_4096, &extension);
        let (table, path) = (site.disk_table("hybrid"), site.path("pq.key"));
        site.configure("server-1", &format!("{table}alternative_key = '{path}'\n"));
        site.restart("server-1");
        site.wait_for_root("hybrid");
        let verify = "mintmark x509 verify tls/svid.0.pem --bundle hybrid.pem --require-hybrid";
        site.shell.runs(verify);
        site.wait_for_no_finding();
    });
}

/// Waits until classical SVIDs chain to `root.pem`, and ML-DSA SVIDs to a root in the bundle.
fn wait_for_both_roots(site: &Site) {
    site.wait_for_root("root");
    let id = format!("{}/minted", site.cluster.endpoints().node_alias());
    site.eventually(&format!(
        "mintmark x509 mint --spiffe-id {id} --key-type ml-dsa-65 --write minted && \
         mintmark bundle show --post-quantum > both.pem && mintmark x509 verify minted/svid.pem --bundle both.pem"
    ));
    site.eventually("mintmark report crypto | grep -E '^agents +yes'");
}

#[test]
fn a_classical_upstream_and_pq_full_combine_in_either_order() {
    isolated(&[], || {
        for first in ["off", "full"] {
            let mut site = Site::new(&["--x509-ttl", "20s", "--pq", first]);
            site.root("root", P256, "");
            site.start("server-1");
            site.cluster.start("agent");
            site.configure("server-1", &site.disk_table("root"));
            site.restart("server-1");
            site.wait_for_root("root");
            site.shell.runs("mintmark cluster settings --pq full");
            wait_for_both_roots(&site);

            site.configure("server-1", &site.offline_table("root"));
            site.restart("server-1");
            site.ceremony("root", "signed.pem");
            let imported = site.import("signed.pem");
            site.eventually(&format!("mintmark x509 fetch -o json | grep {imported}"));
            wait_for_both_roots(&site);
        }
    });
}

/// The key is in PKCS#1, as Vault exports it. The agent is of 0.3, and the client connects over TLS.
#[test]
fn the_previous_release_accepts_an_rsa_upstream_and_offline_roots_wait_for_the_upgrade() {
    isolated(&[Counterpart::Release03], || {
        let old = Counterpart::Release03.program();
        let mut site = Site::of(DaemonCluster::create(&old, &["--x509-ttl", "20s"]));
        site.cluster.start("agent");
        let new = chaos_tests::real_processes::binary::mintmark_binary();
        site.cluster.set_command_binary(new);
        site.root("rsa", "RSA -pkeyopt rsa_keygen_bits:3072", "");
        site.shell
            .runs("openssl rsa -in rsa.key -traditional -out rsa.key");
        site.configure("server-1", &site.disk_table("rsa"));
        site.start("server-1");
        site.wait_for_root("rsa");
        let endpoints = site.cluster.endpoints().clone();
        let (id, node) = (
            format!("{}/admin", endpoints.node_alias()),
            endpoints.node_alias(),
        );
        site.shell.runs(&format!(
            "mintmark entry create --spiffe-id {id} --parent-id {node} --selector unix:uid:4242 --admin && \
             mintmark x509 mint --spiffe-id {id} --write admin-svid && \
             env -u MINTMARK_DIR mintmark entry list --server {} --identity admin-svid",
            endpoints.servers[0].api
        ));
        let refused = site.shell.fails("mintmark authority csr");
        assert!(refused.contains("MM-1219"), "{refused}");

        // The old server signs with the authority that the RSA root has certified.
        let under_rsa = site.active();
        site.configure("server-1", "");
        site.cluster.set_daemon_binary("server-1", &old);
        site.restart("server-1");
        assert_eq!(site.active(), under_rsa);

        site.cluster.set_daemon_binary("server-1", new);
        site.configure("server-1", &site.offline_table("rsa"));
        site.restart("server-1");
        site.eventually("mintmark cluster finish-upgrade");
        site.ceremony("rsa", "signed.pem");
        let imported = site.import("signed.pem");
        site.eventually(&format!("mintmark x509 fetch -o json | grep {imported}"));
    });
}
