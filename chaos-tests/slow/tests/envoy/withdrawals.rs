//! A real Envoy stops using a certificate or a trust anchor once it is withdrawn.

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::envoy::{Envoy, mtls_listener};
use chaos_tests::real_processes::wait::wait_until;
use tempfile::TempDir;

use super::{PATIENCE, call_with, write_svid};

/// An Envoy, and a client whose SVID stays valid throughout the test.
struct Scene {
    envoy: Envoy,
    address: String,
    files: TempDir,
}

impl Scene {
    fn start(proxy: &DevCluster, client: &DevCluster) -> Self {
        let peer = client.endpoints();
        let bundle = format!("spiffe://{}", peer.trust_domain);
        let listener = mtls_listener(&bundle, &peer.workload_spiffe_id);
        let mut envoy = Envoy::start(&proxy.endpoints().workload_socket, &listener);
        let address = wait_until("Envoy listens", PATIENCE, || envoy.listener());
        let files = tempfile::tempdir().unwrap();
        write_svid(client, files.path());
        let mut scene = Self {
            envoy,
            address,
            files,
        };
        scene.trust(proxy);
        scene.wait_for_calls(true);
        scene
    }

    fn trust(&self, proxy: &DevCluster) {
        let roots = proxy.run(&["bundle", "show"]).stdout;
        std::fs::write(self.files.path().join("roots.pem"), roots).unwrap();
    }

    fn wait_for_calls(&mut self, succeed: bool) {
        let files =
            ["roots.pem", "svid.0.pem", "svid.0.key"].map(|name| self.files.path().join(name));
        let what = if succeed {
            "calls succeed"
        } else {
            "calls fail"
        };
        wait_until(what, PATIENCE, || {
            (call_with(&self.address, files.clone()).is_some() == succeed).then_some(())
        });
        assert!(self.envoy.listener().is_some());
        let log = self.envoy.log();
        assert!(!log.contains("rejected:"), "{log}");
    }

    /// Waits until Envoy has accepted this many versions of its certificate.
    fn wait_for_certificates(&mut self, count: u64) {
        wait_until("Envoy replaces its certificate", PATIENCE, || {
            (self.envoy.stat("sds.default.update_success") >= count).then_some(())
        });
    }
}

fn cluster(trust_domain: &str) -> DevCluster {
    DevCluster::start(&["--trust-domain", trust_domain, "--x509-ttl", "1h"])
}

fn workload_entry(dev: &DevCluster) -> String {
    let id = dev.endpoints().workload_spiffe_id;
    let entries = dev.json(&["entry", "list", "--spiffe-id", &id]);
    entries[0]["id"].as_str().unwrap().to_owned()
}

#[test]
fn envoy_loses_its_identity_with_its_entry_regains_it_and_loses_it_with_a_ban() {
    let dev = cluster("ours.test");
    let mut scene = Scene::start(&dev, &dev);
    dev.json(&["entry", "delete", &workload_entry(&dev)]);
    scene.wait_for_certificates(2);
    scene.wait_for_calls(false);
    dev.register("again", &[]);
    scene.wait_for_calls(true);
    dev.json(&["agent", "ban", "node/dev"]);
    scene.wait_for_certificates(4);
    scene.wait_for_calls(false);
}

#[test]
fn envoy_trusts_a_partner_only_while_the_federation_exists() {
    let (dev, partner) = (cluster("ours.test"), cluster("partner.test"));
    let bundle = partner.endpoints().bundle;
    let create = [
        "federation",
        "create",
        "partner.test",
        "--bundle",
        bundle.to_str().unwrap(),
    ];
    dev.json(&create);
    dev.json(&[
        "entry",
        "update",
        &workload_entry(&dev),
        "--federates-with",
        "partner.test",
    ]);
    let mut scene = Scene::start(&dev, &partner);
    dev.json(&["federation", "delete", "partner.test"]);
    scene.wait_for_calls(false);
    dev.json(&create);
    scene.wait_for_calls(true);
}

#[test]
fn envoy_refuses_the_svids_of_a_revoked_authority() {
    let dev = cluster("ours.test");
    let mut scene = Scene::start(&dev, &dev);
    let listed = dev.json(&["authority", "list"]);
    let mut authorities = listed.as_array().unwrap().iter();
    let active = authorities.find(|one| one["kind"] == "x509" && one["state"] == "active");
    let id = active.unwrap()["id"].as_str().unwrap();
    dev.json(&["authority", "taint", id]);
    wait_until("the authority is revoked", PATIENCE, || {
        dev.run(&["authority", "revoke", id])
            .status
            .success()
            .then_some(())
    });
    scene.trust(&dev);
    scene.wait_for_certificates(2);
    scene.wait_for_calls(false);
    write_svid(&dev, scene.files.path());
    scene.wait_for_calls(true);
}
