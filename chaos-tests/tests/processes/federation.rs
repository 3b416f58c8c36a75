//! Two trust domains, each with servers, an agent and workloads of its own.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::{binary, wait};
use mintmark_workload_api::source::Settings;
use mintmark_workload_api::{AllowedPeers, X509Source};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const PATIENCE: Duration = Duration::from_secs(60);

/// Runs the line that `host` prints, at `guest`, as an operator there does.
pub fn accept(guest: &DevCluster, host: &DevCluster) {
    let invitation = host.run(&["federation", "invite"]);
    let line = String::from_utf8(invitation.stdout).unwrap();
    assert_eq!(line.lines().count(), 1, "{line}");
    let folder = binary::mintmark_binary().parent().unwrap();
    let path = std::env::var("PATH").unwrap();
    let accepted = Command::new("sh")
        .args(["-ec", &line])
        .env("PATH", format!("{}:{path}", folder.display()))
        .env("MINTMARK_DIR", guest.directory())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&accepted.stderr);
    assert!(accepted.status.success(), "{line}{said}");
}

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

/// Returns the finding of `doctor` with this ID.
pub fn finding(cluster: &DevCluster, id: &str) -> Option<serde_json::Value> {
    let found = cluster.run(&["doctor", "-o", "json"]).stdout;
    let found: Vec<serde_json::Value> = serde_json::from_slice(&found).unwrap();
    found.into_iter().find(|one| one["id"] == id)
}

#[test]
fn a_taint_names_the_partners_and_a_new_invitation_reconnects_them() {
    let ours = DevCluster::start(&["--trust-domain", "ours.test"]);
    let partner = DevCluster::start(&["--trust-domain", "partner.test"]);
    let accept_as_data = |guest: &DevCluster, host: &DevCluster, name: &str| {
        let file = guest.directory().join("invitation.txt");
        std::fs::write(&file, host.run(&["federation", "invite"]).stdout).unwrap();
        guest.json(&[
            "federation",
            "accept",
            name,
            "--invitation",
            file.to_str().unwrap(),
        ])
    };
    accept_as_data(&ours, &partner, "partner.test");
    assert_eq!(accept_as_data(&partner, &ours, "ours.test")["state"], "ok");

    // The partner might poll between a taint and the revocation, which would save it.
    let folder = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let absent = DevCluster::start_in(folder.path(), &["--trust-domain", "absent.test"]);
    accept_as_data(&absent, &ours, "ours.test");
    absent.stop();
    let listed = ours.json(&["authority", "list"]);
    let mut authorities = listed.as_array().unwrap().iter();
    let active = authorities.find(|one| one["kind"] == "x509" && one["state"] == "active");
    let active = active.unwrap()["id"].as_str().unwrap();
    let notice = String::from_utf8(ours.run(&["authority", "taint", active]).stderr).unwrap();
    assert!(
        notice.contains("cuts off federation partners: partner.test"),
        "{notice}"
    );
    assert!(notice.contains("127.0.0.1"), "{notice}");
    wait::wait_until("the authority is revoked", PATIENCE, || {
        let revoked = ours.run(&["authority", "revoke", active]);
        revoked.status.success().then_some(())
    });

    let absent = DevCluster::start_in(folder.path(), &[]);
    let found = wait::wait_until("the partner is cut off", PATIENCE, || {
        finding(&absent, "federation").filter(|found| found["severity"] == "warning")
    });
    let advice = found["fix"].as_str().unwrap();
    assert!(
        advice.contains("federation create ours.test --invitation FILE"),
        "{advice}"
    );
    assert_eq!(accept_as_data(&absent, &ours, "ours.test")["state"], "ok");
    assert_eq!(finding(&absent, "federation"), None);
}

#[test]
fn a_dropped_key_is_reported_until_the_partner_corrects_its_bundle() {
    let ours = DevCluster::start(&["--trust-domain", "ours.test"]);
    let authority = |name: &str| {
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        // Go does not support UniversalString.
        let name = match name {
            "odd" => rcgen::DnValue::UniversalString(name.try_into().unwrap()),
            _ => name.into(),
        };
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        params
            .self_signed(&rcgen::KeyPair::generate().unwrap())
            .unwrap()
            .pem()
    };
    let file = ours.directory().join("partner.pem");
    let accept = |bundle: String| {
        std::fs::write(&file, bundle).unwrap();
        ours.json(&[
            "federation",
            "accept",
            "partner.test",
            "--bundle",
            file.to_str().unwrap(),
        ])
    };
    let accepted = accept(authority("good") + &authority("odd"));
    assert_eq!(accepted["state"], "keys dropped", "{accepted}");
    assert_eq!(accepted["x509_authorities"], 1);
    let found = finding(&ours, "federation-keys").unwrap();
    assert!(
        found["fix"]
            .as_str()
            .unwrap()
            .contains("create partner.test --bundle FILE")
    );
    assert_eq!(accept(authority("good"))["state"], "ok");
    assert_eq!(finding(&ours, "federation-keys"), None);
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
