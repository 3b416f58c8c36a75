//! A broker and the workload that it serves, on a machine of a real cluster: with our client library, and with the client of
//! the `spiffe` crate.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;

use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::init_cluster;
use chaos_tests::real_processes::machine::{Machine, commands};
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::testing::SocketNetwork;
use mintmark_workload_api::broker::{Broker, WorkloadReference};
use mintmark_workload_api::source::{Event, Settings};
use mintmark_workload_api::{AllowedPeers, X509Source};
use spiffe::broker_api::SecurityHeader;
use spiffe::broker_api::pb::spiffe::broker::{
    SubscribeToX509svidRequest, WorkloadPidReference, api_client::ApiClient,
};

const PATIENCE: Duration = Duration::from_secs(60);

/// Lets `/broker` ask for workloads below `/apps`, on the agent's next start.
fn add_broker(cluster: &DaemonCluster, socket: &Path) {
    let domain = &cluster.endpoints().trust_domain;
    let section = format!(
        "\n[broker]\nsocket_path = {socket:?}\n[[broker.clients]]\nspiffe_id = \"spiffe://{domain}/broker\"\n\
         workloads = [\"/apps\"]\nreferences = [\"process\"]\n"
    );
    cluster.edit_config("agent", |text| text + &section);
}

/// A process that ends with the test.
struct Sleeper(Child);

impl Sleeper {
    fn start() -> Self {
        Self(Command::new("sleep").arg("600").spawn().unwrap())
    }

    fn program(&self) -> String {
        let link = format!("/proc/{}/exe", self.0.id());
        std::fs::read_link(link).unwrap().display().to_string()
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, future).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_has_no_entry_is_found_and_serves_its_workloads_once_it_has_one() {
    let mut cluster = init_cluster::start_cluster(&["server-1"]);
    let socket = cluster.directory().join("broker/broker.sock");
    add_broker(&cluster, &socket);
    cluster.stop("agent");
    cluster.start("agent");
    let machine = Machine::at(cluster.directory());
    let advice = machine.is_told("brokers", "warning");
    let uid = std::fs::metadata("/proc/self").unwrap().uid();
    let own = format!("unix:uid:{uid} --hint broker");
    machine.runs(&commands(&advice)[0].replace("unix:user:root", &own));
    machine.is_rid_of("brokers");

    let sleeper = Sleeper::start();
    let (node, domain) = (
        cluster.endpoints().node_alias(),
        &cluster.endpoints().trust_domain,
    );
    let id = format!("spiffe://{domain}/apps/sleeper");
    machine.runs(&format!(
        "mintmark entry create --parent-id {node} --spiffe-id {id} --selector unix:uid:{uid} --selector unix:path:{}",
        sleeper.program()
    ));

    let settings = Settings::resolve(Some(&cluster.endpoints().workload_socket)).unwrap();
    let own = X509Source::start(settings).await.unwrap();
    let own = own.with_hint("broker").await.unwrap();
    let agents = cluster.agents().into_iter().map(|id| id.parse().unwrap());
    let agents = AllowedPeers::any_of(agents);
    let address = format!("unix://{}", socket.display());
    let broker = Broker::new(own.clone(), agents.clone(), Some(&address)).unwrap();
    let reference = WorkloadReference::process(sleeper.0.id()).unwrap();
    let workload = Settings {
        first_value: Some(PATIENCE),
        ..Settings::new(broker.workload(reference).unwrap())
    };
    let source = X509Source::start(workload).await.unwrap();
    assert_eq!(source.svid().unwrap().spiffe_id().to_string(), id);

    let tls = own.mutual_tls(agents).client_config().unwrap();
    let network = Arc::new(SocketNetwork(socket));
    let target = DialTarget::tcp("localhost:1".parse().unwrap(), Some(tls));
    let channel = create_channel(network, target, ChannelOptions::default());
    let mut other = ApiClient::with_interceptor(channel, SecurityHeader::new());
    let pid = sleeper.0.id().cast_signed();
    let request = SubscribeToX509svidRequest {
        reference: Some(WorkloadPidReference { pid }.into()),
    };
    let answers = within(other.subscribe_to_x509svid(request)).await;
    let answer = within(answers.unwrap().get_mut().message()).await;
    assert_eq!(answer.unwrap().unwrap().svids[0].spiffe_id, id);

    drop(sleeper);
    let mut events = source.watch();
    while !matches!(within(events.next()).await, Some(Event::Withdrawn(_))) {}
    assert!(source.svid().is_err());
    let log = cluster.log_of("agent");
    let told = log
        .lines()
        .filter(|line| line.contains("broker request allowed"));
    assert!(
        told.clone().count() >= 2 && told.clone().all(|line| line.contains(&id)),
        "{log}"
    );
}
