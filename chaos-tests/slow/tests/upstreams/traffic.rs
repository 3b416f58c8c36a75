//! Continuous mutual TLS between the workloads of two agents, with `workload-api` and go-spiffe.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use chaos_tests::counterparts::is_isolated;
use chaos_tests::real_processes::binary::target_directory;
use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::free_address::free_address;
use chaos_tests::real_processes::spire::build_go_program;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_workload_api::source::Settings;
use mintmark_workload_api::{AllowedPeers, MutualTls, SpiffeId, X509Source};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::runtime::Runtime;

use crate::upstreams::site::PATIENCE;

/// Returns the go-spiffe program. It is built outside the namespace, where Go can download modules.
pub fn go_peer() -> PathBuf {
    if is_isolated() {
        return target_directory().join("spiffe_peer");
    }
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    build_go_program(&tests.join("federated_clients/spiffe_peer.go"))
}

#[derive(Default)]
struct Outcomes {
    successes: usize,
    /// How often each error occurred.
    failures: BTreeMap<String, usize>,
}

pub struct Traffic {
    _runtime: Runtime,
    go_server: Child,
    go_client: Command,
    outcomes: Arc<Mutex<Outcomes>>,
}

/// Makes a new connection. A TLS 1.3 client learns that it was rejected only when it reads.
async fn exchange(client: &MutualTls, address: SocketAddr) -> Result<(), String> {
    let connection = client.connect(address).await;
    let mut connection = connection.map_err(|error| format!("{error:?}"))?;
    let exchanged = async {
        connection.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        connection.flush().await?;
        connection.read_u8().await
    };
    exchanged.await.map(drop).map_err(|error| error.to_string())
}

impl Traffic {
    /// Starts a server and a client at each of the agents `agent` and `agent-2`.
    pub fn start(cluster: &DaemonCluster) -> Self {
        let id = &cluster.endpoints().workload_spiffe_id;
        let socket = |agent| format!("unix://{}", cluster.socket(agent).display());
        let go_address = free_address();
        let go = |verb: &str, agent| {
            let mut command = Command::new(go_peer());
            command.args([verb, &go_address.to_string(), id]);
            command.env("SPIFFE_ENDPOINT_SOCKET", socket(agent));
            command
        };
        let (go_server, go_client) = (go("serve", "agent-2").spawn().unwrap(), go("call", "agent"));
        let (runtime, outcomes) = (Runtime::new().unwrap(), Arc::<Mutex<Outcomes>>::default());
        let [first, second] = ["agent", "agent-2"].map(|agent| {
            let settings = Settings::resolve(Some(&socket(agent))).unwrap();
            let source = runtime.block_on(X509Source::start(settings)).unwrap();
            source.mutual_tls(AllowedPeers::only(SpiffeId::parse(id).unwrap()))
        });
        let mut listener = runtime.block_on(first.listen("127.0.0.1:0")).unwrap();
        let rust_address = listener.local_addr();
        runtime.spawn(async move {
            while let Some(mut connection) = listener.accept().await {
                let _ = connection.write_all(b"hello").await;
                let _ = connection.flush().await;
                let _ = connection.read_to_end(&mut Vec::new()).await;
            }
        });
        wait_until("the Go server listens", PATIENCE, || {
            runtime.block_on(exchange(&first, go_address)).ok()
        });
        for (client, address) in [(first, go_address), (second, rust_address)] {
            let outcomes = Arc::clone(&outcomes);
            runtime.spawn(async move {
                loop {
                    match exchange(&client, address).await {
                        Ok(()) => outcomes.lock().unwrap().successes += 1,
                        Err(error) => {
                            *outcomes.lock().unwrap().failures.entry(error).or_default() += 1;
                        }
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            });
        }
        Self {
            _runtime: runtime,
            go_server,
            go_client,
            outcomes,
        }
    }

    /// Removes the failures whose message ends with `suffix`, and returns their number.
    pub fn take_failures(&self, suffix: &str) -> usize {
        let failures = &mut self.outcomes.lock().unwrap().failures;
        let taken = failures.extract_if(.., |error, _| error.ends_with(suffix));
        taken.map(|(_, count)| count).sum()
    }

    /// Asserts that handshakes have taken place since the last call, and that none has failed.
    pub fn assert_unbroken(&mut self, stage: &str) {
        let called = self.go_client.output().unwrap();
        assert!(called.status.success(), "{stage}: {called:?}");
        let outcomes = std::mem::take(&mut *self.outcomes.lock().unwrap());
        assert_eq!(outcomes.failures, BTreeMap::new(), "{stage}");
        assert!(outcomes.successes > 0, "{stage}");
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        let _ = self.go_server.kill();
        let _ = self.go_server.wait();
    }
}
