//! A minimal fake Kubernetes API: serves a test's routes and mutable objects over TLS, and writes a matching
//! kubeconfig.
#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "a test ends where its surroundings cannot be made"
)]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Router;
use mintmark_identity::pem::{CERTIFICATE_LABEL, encode};
use mintmark_runtime::disk::{MODE_DIRECTORY, MODE_SECRET};
use mintmark_runtime::drain::{DrainTrigger, drain};
use mintmark_runtime::host::Host;
use mintmark_runtime::http::HttpServer;
use mintmark_runtime::network::Address;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::testing::TestCa;

mod objects;

pub use self::objects::FakeKubernetesObjects;

/// An API that runs until this is dropped.
#[derive(Debug)]
pub struct FakeKubernetesApi {
    /// The machine that it runs on, and whose disk has its files.
    pub host: Host,
    /// Where it listens.
    pub address: Address,
    folder: PathBuf,
    _running: (Tasks, DrainTrigger),
}

impl FakeKubernetesApi {
    /// Serves `router` on the host's network, and writes the root certificate to `ca.crt` in `folder`.
    pub async fn start(host: &Host, at: &str, folder: &str, router: Router) -> Self {
        let listener = host.network.listen(&at.parse().unwrap()).await.unwrap();
        let address: Address = listener.local_address().parse().unwrap();
        let pki = TestCa::new();
        let config = pki.server_config(at.rsplit_once(':').unwrap().0);
        let mut server = HttpServer::new(router);
        server.tls = Some(Arc::new(move || Arc::clone(&config)));
        let (tasks, (trigger, watch)) = (Tasks::new(), drain());
        let owner = tasks.clone();
        tasks.spawn("kubernetes api", async move {
            server.serve(listener, &owner, watch).await;
        });
        let folder = PathBuf::from(folder);
        host.disk.create_dir_all(&folder, MODE_DIRECTORY).unwrap();
        let api = Self {
            host: host.clone(),
            address,
            folder,
            _running: (tasks, trigger),
        };
        api.write("ca.crt", &encode(CERTIFICATE_LABEL, &pki.root()));
        api
    }

    /// Writes a file into its directory.
    pub fn write(&self, name: &str, content: &str) {
        let path = self.folder.join(Path::new(name));
        let written = self
            .host
            .disk
            .write_atomic(&path, content.as_bytes(), MODE_SECRET);
        written.unwrap();
    }

    /// Writes a kubeconfig file with these keys of the user, in YAML, and returns its path.
    #[must_use]
    pub fn config(&self, user: &str) -> PathBuf {
        let config = format!(
            "apiVersion: v1\ncurrent-context: c\ncontexts: [{{name: c, context: {{cluster: k, user: u}}}}]\n\
             clusters: [{{name: k, cluster: {{server: 'https://{}', certificate-authority: ca.crt}}}}]\n\
             users: [{{name: u, user: {{{user}}}}}]\n",
            self.address
        );
        self.write("config", &config);
        self.folder.join("config")
    }
}
