//! Bans and restores under upstream CAs.

use std::path::PathBuf;
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chaos_tests::counterparts::{Counterpart, Vault, isolated};
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::restore_drill::{
    RestorableServer, assert_bans_and_root_survive_a_restore,
};
use mintmark_k8s::testing::{FakeKubernetesApi, FakeKubernetesObjects};
use mintmark_runtime::host::Host;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::upstreams::site::{P256, Site};

const SERVER: &str = "server-1";
const CERT_MANAGER: &str = "/apis/cert-manager.io/v1";

struct Server {
    site: Site,
    is_root_offline: bool,
}

impl RestorableServer for Server {
    fn shell(&self, line: &str) -> Command {
        self.site.shell.shell(line)
    }

    fn config(&self) -> PathBuf {
        self.site.path(&format!("config/{SERVER}.toml")).into()
    }

    fn stop(&mut self) {
        self.site.cluster.kill(SERVER);
    }

    fn start(&mut self) {
        self.site.cluster.start(SERVER);
    }

    fn renew_authority(&self) {
        if self.is_root_offline {
            self.site.ceremony("root", "successor.pem");
            self.site.import("successor.pem");
        } else {
            let rotate = "mintmark authority rotate --kind x509 --wait";
            self.site.shell.runs(rotate);
        }
    }
}

impl Site {
    /// Runs the drill on a cluster whose agent is running.
    pub fn restore_under(self, root: &str, is_root_offline: bool) {
        self.wait_for_root(root);
        let root = self.path(&format!("{root}.pem"));
        let mut server = Server {
            site: self,
            is_root_offline,
        };
        assert_bans_and_root_survive_a_restore(&mut server, &root);
    }

    fn start_under(&mut self, table: &str) {
        self.configure(SERVER, table);
        self.start(SERVER);
        self.cluster.start("agent");
    }
}

#[test]
fn bans_and_the_root_survive_a_restore_under_a_pki_engine() {
    isolated(&[Counterpart::OpenBao], || {
        let vault = Vault::start(Counterpart::OpenBao);
        let mut site = Site::new(&["--x509-ttl", "20s"]);
        site.start_under(&site.vault_table(&vault));
        site.restore_under("bao", false);
    });
}

/// Signs each `CertificateRequest` with `root.pem`, in place of cert-manager's CA issuer.
async fn sign_requests(objects: FakeKubernetesObjects, shell: Machine) {
    let requests = format!("{CERT_MANAGER}/certificaterequests");
    loop {
        let is_pending = |one: &Value| one["status"].is_null().then(|| one.clone());
        let mut request = objects.wait_for(&requests, is_pending).await;
        let certificate = shell.runs(&format!(
            "echo {} | base64 -d | openssl x509 -req -copy_extensions copy -CA root.pem -CAkey root.key -days 1",
            request["spec"]["request"]
        ));
        request["status"] = json!({
            "conditions": [{"type": "Approved", "status": "True"}, {"type": "Ready", "status": "True", "reason": "Issued"}],
            "certificate": STANDARD.encode(certificate),
        });
        let name = request["metadata"]["name"].as_str().unwrap();
        let path = format!("{CERT_MANAGER}/namespaces/pki/certificaterequests/{name}");
        objects.put(&path, request);
    }
}

#[test]
fn bans_and_the_root_survive_a_restore_under_cert_manager() {
    isolated(&[], || {
        let mut site = Site::new(&["--x509-ttl", "20s"]);
        site.root("root", P256, "");
        let (runtime, objects) = (Runtime::new().unwrap(), FakeKubernetesObjects::default());
        let (host, folder) = (Host::os(), site.path("kube"));
        let api = FakeKubernetesApi::start(&host, "127.0.0.1:0", &folder, objects.router());
        let api = runtime.block_on(api);
        let issuer = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        objects.put(
            &format!("{CERT_MANAGER}/namespaces/pki/issuers/corp"),
            issuer,
        );
        runtime.spawn(sign_requests(objects, site.shell.clone()));
        site.start_under(&format!(
            "[upstream.cert_manager]\nissuer = 'corp'\nnamespace = 'pki'\nkubeconfig = {:?}\nroots = {:?}\n",
            api.config("token: secret"),
            site.path("root.pem")
        ));
        site.restore_under("root", false);
    });
}
