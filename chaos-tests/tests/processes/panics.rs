//! Optional parts panic on a host with a faulty network, while the server and the agent keep issuing.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use ca_server::app::{Server, load_file};
use chaos_tests::real_processes::cluster::WAIT_MAX;
use chaos_tests::real_processes::wait::wait_until;
use futures_util::FutureExt as _;
use mintmark_identity::pem::encode_certificates;
use mintmark_runtime::Host;
use mintmark_runtime::http::HttpServer;
use mintmark_runtime::network::{
    Address, BoxStream, ConnectionPeer, Listener, Network, OsNetwork, SocketPermissions,
};
use mintmark_runtime::task::Tasks;
use mintmark_runtime::testing::TestCa;
use node_agent::Agent;

use super::monitored_site::{MonitoredSite, scrape};

const OPTIONAL_PARTS: &str = "
[[audit.http]]
url = 'https://RECEIVER/events'
ca = 'DIR/ca.pem'
[[federation.domain]]
trust_domain = 'partner.test'
url = 'https://RECEIVER/bundle'
profile = 'https_web'
[kubernetes]
cluster = 'east'
kubeconfig = 'DIR/kubeconfig'
signer_name = 'example.org/pods'
[kubernetes.entries]
";
pub const KUBECONFIG: &str = "
current-context: a
contexts: [{name: a, context: {cluster: a, user: a}}]
clusters: [{name: a, cluster: {server: 'https://RECEIVER', certificate-authority: ca.pem}}]
users: [{name: a, user: {token: TOKEN}}]
";
const TASKS: [&str; 7] = [
    "audit sink",
    "bundles of others",
    "cluster trust bundles",
    "entries of custom resources",
    "federations of custom resources",
    "http listener",
    "pod certificates",
];

/// Until it is repaired, this network panics when one of `addresses` is dialled or accepts connections.
#[derive(Clone, Debug)]
struct FaultyNetwork {
    addresses: [String; 3],
    is_repaired: Arc<AtomicBool>,
}

impl FaultyNetwork {
    fn touch(&self, address: String) {
        let works = self.is_repaired.load(SeqCst) || !self.addresses.contains(&address);
        assert!(works, "an unexpected reply from the kernel");
    }
}

#[async_trait]
impl Network for FaultyNetwork {
    async fn connect(&self, address: &Address) -> io::Result<BoxStream> {
        self.touch(address.to_string());
        OsNetwork.connect(address).await
    }

    async fn listen(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        let listener = OsNetwork.listen(address).await?;
        Ok(Box::new(FaultyListener(listener, self.clone())))
    }

    async fn connect_unix(&self, path: &Path) -> io::Result<BoxStream> {
        OsNetwork.connect_unix(path).await
    }

    async fn listen_unix(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        OsNetwork.listen_unix(path, mode).await
    }
}

struct FaultyListener(Box<dyn Listener>, FaultyNetwork);

#[async_trait]
impl Listener for FaultyListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, ConnectionPeer)> {
        self.1.touch(self.local_address());
        self.0.accept().await
    }

    fn local_address(&self) -> String {
        self.0.local_address()
    }
}

/// Starts an HTTPS server that records the path and body of each request, and returns its address.
async fn start_receiver(site: &MonitoredSite, received: Arc<Mutex<String>>) -> String {
    let listener = OsNetwork
        .listen(&"127.0.0.1:0".parse().unwrap())
        .await
        .unwrap();
    let address = listener.local_address();
    let record = move |uri: http::Uri, body: String| async move {
        received
            .lock()
            .unwrap()
            .push_str(&format!("{uri} {body}\n"));
    };
    let ca = TestCa::new();
    site.write("ca.pem", &encode_certificates([ca.root()]));
    let tls = ca.server_config("127.0.0.1");
    let mut server = HttpServer::new(axum::Router::new().fallback(record));
    server.tls = Some(Arc::new(move || Arc::clone(&tls)));
    tokio::spawn(async move {
        let (_trigger, drain) = mintmark_runtime::drain::drain();
        server.serve(listener, &Tasks::new(), drain).await;
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn optional_parts_that_panic_are_reported_and_restarted_while_issuance_continues() {
    let site = MonitoredSite::create();
    let received = Arc::default();
    let receiver = start_receiver(&site, Arc::clone(&received)).await;
    site.write("kubeconfig", &KUBECONFIG.replace("RECEIVER", &receiver));
    site.configure("server-1", &OPTIONAL_PARTS.replace("RECEIVER", &receiver));
    let network = FaultyNetwork {
        addresses: [receiver, site.server_http.clone(), site.agent_http.clone()],
        is_repaired: Arc::default(),
    };
    let host = Host {
        network: Arc::new(network.clone()),
        outbound: Arc::default(),
        ..Host::os()
    };
    let mut server_config = load_file(&host, &site.config("server-1")).unwrap();
    server_config.federation.fetch_settings.ca = Some(site.folder.path().join("ca.pem"));
    let mut server = Server::start(host.clone(), server_config).await.unwrap();
    server.wait_until_ready().await;
    let agent_config = node_agent::config::load(&*host.disk, &site.config("agent")).unwrap();
    let mut agent = Box::pin(Agent::start(host, agent_config)).await.unwrap();

    site.wait_for_warnings("panics", &TASKS);
    site.wait_for_warnings("node-panics", &["http listener"]);
    site.succeed(&["jwt", "fetch", "--audience", "during-the-panics"]);

    network.is_repaired.store(true, SeqCst);
    for text in ["jwt.issue", "/bundle ", "/podcertificaterequests"] {
        // On a slow machine, the backoff has grown to a minute by now.
        wait_until(text, WAIT_MAX * 2, || {
            received.lock().unwrap().contains(text).then_some(())
        });
    }
    assert!(scrape(&site.server_http).contains("mintmark_task_panics_total{task=\"audit sink\"}"));
    assert!(scrape(&site.agent_http).contains("mintmark_agent_task_panics_total{task=\"http"));
    assert!(server.wait_for_failure().now_or_never().is_none());
    assert!(agent.wait_for_failure().now_or_never().is_none());
    agent.stop().await;
    server.shutdown(Duration::ZERO).await;
}
