//! Workloads of two federated trust domains talk to each other.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::partners::{PATIENCE, accept, finding};
use mintmark_workload_api::source::Settings;
use mintmark_workload_api::{AllowedPeers, X509Source};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

pub async fn workload(dev: &DevCluster, name: &str) -> X509Source {
    let settings = Settings::resolve(Some(&dev.endpoints().workload_socket)).unwrap();
    let source = X509Source::start(settings).await.unwrap();
    source.with_hint(name).await.unwrap()
}

/// Whether `client` gets an answer from the server at this address.
pub async fn is_served(client: &X509Source, server: &str, address: SocketAddr) -> bool {
    let peers = AllowedPeers::only(server.parse().unwrap());
    let Ok(mut connection) = client.mutual_tls(peers).connect(address).await else {
        return false;
    };
    let mut answer = String::new();
    let read = connection.read_to_string(&mut answer);
    let read = tokio::time::timeout(PATIENCE, read).await.unwrap();
    read.is_ok() && answer == "welcome"
}

#[tokio::test]
async fn workloads_of_two_trust_domains_talk_until_an_operator_ends_it() {
    let ours = DevCluster::start(&["--trust-domain", "ours.test"]);
    let folder = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let partner = DevCluster::start_in(folder.path(), &["--trust-domain", "partner.test"]);
    accept(&ours, &partner);
    let federates = |name| ["--federates-with", name, "--hint", "federated"];
    let (web, _) = ours.register("web", &federates("partner.test"));
    let (orders, _) = partner.register("orders", &federates("ours.test"));
    let server = workload(&ours, "federated").await;
    let client = workload(&partner, "federated").await;

    let clients = server.mutual_tls(AllowedPeers::only(orders.parse().unwrap()));
    let mut clients = clients.listen("127.0.0.1:0").await.unwrap();
    let address = clients.local_addr();
    tokio::spawn(async move {
        while let Some(mut client) = clients.accept().await {
            let _ = client.write_all(b"welcome").await;
            let _ = client.shutdown().await;
        }
    });
    assert!(
        !is_served(&client, &web, address).await,
        "it is one-way yet"
    );
    accept(&partner, &ours);
    accept(&partner, &ours);
    let reached = async || {
        while !is_served(&client, &web, address).await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(PATIENCE, reached()).await.unwrap();

    let listed = ours.json(&["federation", "list"]);
    assert_eq!(listed[0]["state"], "ok", "{listed}");
    let foreign = ours.run(&["bundle", "show", "--trust-domain", "partner.test"]);
    let own = partner.run(&["bundle", "show"]);
    assert_eq!(foreign.stdout, own.stdout);

    let removed = ours.json(&["federation", "remove", "partner.test"]);
    assert_eq!(removed["entries"], 1);
    let refused = async || {
        while is_served(&client, &web, address).await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(PATIENCE, refused()).await.unwrap();
    let unknown = ours.run(&["federation", "show", "partner.test"]);
    let said = String::from_utf8(unknown.stderr).unwrap();
    assert!(said.contains("MM-3660"), "{said}");
    accept(&ours, &partner);
    partner.stop();
    refresh_after_absence(&ours, folder.path());
}

/// Does what is advised while the partner is away, and when it is back.
fn refresh_after_absence(ours: &DevCluster, partner: &Path) {
    let refresh = || ours.run(&["federation", "refresh", "partner.test"]);
    let said = String::from_utf8(refresh().stderr).unwrap();
    assert!(said.contains("MM-1390"), "{said}");
    let found = finding(ours, "federation").unwrap();
    assert_eq!(found["fix"], "mintmark federation refresh partner.test");
    let _partner = DevCluster::start_in(partner, &[]);
    assert!(refresh().status.success());
}
