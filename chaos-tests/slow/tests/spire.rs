//! A real SPIRE beside our servers: a fleet moves and returns under traffic, SPIRE's command line manages our server, and its
//! agents attest to it.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::large_futures,
    reason = "tests"
)]

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use chaos_tests::embedded_server::{MachineAuthority, start_server, trust_bundle};
use chaos_tests::real_processes::cluster::current_uid;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::setup_folder::SetupFolder;
use chaos_tests::real_processes::spire::{
    SpireAgent, SpireAgentTarget, SpireServer, run_spire_command, succeeded,
};
use mintmark_identity::pem;
use mintmark_workload_api::source::Settings;
use mintmark_workload_api::{AllowedPeers, X509Source};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

mod federation;
mod templates;

/// Enough for whatever has to happen, on a busy machine.
const PATIENCE: Duration = Duration::from_secs(90);
/// How long traffic goes on after each step.
const LOOK_FOR: Duration = Duration::from_secs(8);
const DOMAIN: &str = "setup.test";

fn id(name: &str) -> String {
    format!("spiffe://{DOMAIN}/{name}")
}

/// Workloads on two machines: one connects to the other again and again, each time with a new handshake.
struct WorkloadTraffic {
    server: X509Source,
    client: X509Source,
    done: Arc<AtomicUsize>,
    /// Why handshakes failed.
    failures: Arc<Mutex<Vec<String>>>,
    stopped: Arc<AtomicBool>,
}

async fn workload(socket: &Path) -> X509Source {
    let socket = format!("unix://{}", socket.display());
    let mut settings = Settings::resolve(Some(&socket)).unwrap();
    // SPIRE's agent has nothing for it at first.
    settings.first_value = Some(PATIENCE);
    X509Source::start(settings).await.unwrap()
}

async fn greet(client: &X509Source, address: SocketAddr) -> Result<(), String> {
    let peers = AllowedPeers::only(id("orders").parse().unwrap());
    let connected = client.mutual_tls(peers).connect(address).await;
    let mut connection = connected.map_err(|error| format!("{error:?}"))?;
    let mut answer = String::new();
    let read = connection.read_to_string(&mut answer).await;
    read.map_err(|error| error.to_string())?;
    (answer == "welcome").then_some(()).ok_or(answer)
}

impl WorkloadTraffic {
    async fn start(server: &Path, client: &Path) -> Self {
        let traffic = Self {
            server: workload(server).await,
            client: workload(client).await,
            done: Arc::default(),
            failures: Arc::default(),
            stopped: Arc::default(),
        };
        let peers = AllowedPeers::only(id("web").parse().unwrap());
        let mut clients = traffic
            .server
            .mutual_tls(peers)
            .listen("127.0.0.1:0")
            .await
            .unwrap();
        let address = clients.local_addr();
        tokio::spawn(async move {
            while let Some(mut client) = clients.accept().await {
                let _ = client.write_all(b"welcome").await;
                let _ = client.shutdown().await;
            }
        });
        let client = traffic.client.clone();
        let (done, failures) = (Arc::clone(&traffic.done), Arc::clone(&traffic.failures));
        let stopped = Arc::clone(&traffic.stopped);
        tokio::spawn(async move {
            while !stopped.load(Ordering::Relaxed) {
                if let Err(error) = greet(&client, address).await {
                    failures.lock().unwrap().push(error);
                }
                done.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        traffic
    }

    /// Lets it go on for a while; none of it may fail.
    async fn check(&self, when: &str) {
        let before = self.done.load(Ordering::Relaxed);
        let is_enough = || self.done.load(Ordering::Relaxed) > before + 50;
        // A busy machine needs longer for the same number of handshakes.
        for _ in 0..20 {
            tokio::time::sleep(LOOK_FOR).await;
            if is_enough() {
                break;
            }
        }
        let failures = self.failures.lock().unwrap();
        assert!(failures.is_empty(), "{when}: {failures:?}");
        drop(failures);
        assert!(is_enough(), "{when}");
    }

    /// Waits until a workload knows so many authorities.
    async fn authorities(source: &X509Source, count: usize) {
        let known = || {
            let context = source.context().unwrap();
            context.to_update().identities[0].bundle.len()
        };
        let all = async {
            while known() < count {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(PATIENCE, all).await.unwrap();
    }

    /// Waits until a workload has an SVID of another authority than this one.
    async fn svid_of_other(source: &X509Source, issuer: &[u8]) -> Vec<u8> {
        let moved = async {
            loop {
                let now = issuer_of(source);
                if now != issuer {
                    return now;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(PATIENCE, moved).await.unwrap()
    }
}

/// The name of the authority that signed a workload's SVID.
fn issuer_of(source: &X509Source) -> Vec<u8> {
    let svid = source.svid().unwrap();
    let leaf = mintmark_identity::svid::x509::Certificate::parse(&svid.chain()[0]).unwrap();
    leaf.content.authority_key_id.unwrap()
}

/// Where the agent of a machine serves workloads, whoever made it.
fn workload_socket(setup: &SetupFolder, machine: &str) -> PathBuf {
    setup.path().join(machine).join("public/api.sock")
}

/// Sets up our agent on a machine whose agent of SPIRE was stopped.
fn move_machine(setup: &SetupFolder, machine: &str) {
    let alias = id(&format!("node/{machine}"));
    let generate = ["token", "generate", "--spiffe-id", &alias];
    setup.paste_both(machine, "ca", &generate);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_moves_to_our_servers_and_back_without_a_failed_handshake() {
    let (setup, folder) = (SetupFolder::create(), tempfile::tempdir().unwrap());
    let spire = SpireServer::start(folder.path(), DOMAIN);
    let user = format!("unix:uid:{}", current_uid());
    for (name, machine) in [("orders", "a"), ("web", "b")] {
        let (spiffe_id, parent) = (id(name), id(&format!("node/{machine}")));
        let whom = ["-spiffeID", &spiffe_id, "-parentID", &parent];
        let create = ["entry", "create", "-selector", &user];
        let _ = spire.succeed(&[&create[..], &whom].concat());
    }
    let sockets = ["a", "b"].map(|machine| workload_socket(&setup, machine));
    let first = spire.start_agent("a", &sockets[0]);
    let second = spire.start_agent("b", &sockets[1]);
    let traffic = WorkloadTraffic::start(&sockets[0], &sockets[1]).await;
    let of_spire = issuer_of(&traffic.server);

    setup.first("ca");
    let socket = spire.socket().display().to_string();
    let import = ["import", "spire", "--both-ways", "--spire-socket", &socket];
    let done = setup.json("ca", &import);
    assert_eq!(done["entries"].as_array().unwrap().len(), 2, "{done}");
    let again = setup.json("ca", &import);
    assert_eq!(again["entries"], Value::Array(Vec::new()), "{again}");
    assert_eq!(again["authorities"], Value::Array(Vec::new()), "{again}");
    for source in [&traffic.server, &traffic.client] {
        WorkloadTraffic::authorities(source, 2).await;
    }
    traffic.check("both sides know each other").await;

    first.stop();
    traffic.check("the first machine has no agent").await;
    move_machine(&setup, "a");
    let ours = WorkloadTraffic::svid_of_other(&traffic.server, &of_spire).await;
    traffic.check("the first machine has moved").await;
    second.stop();
    move_machine(&setup, "b");
    assert_eq!(
        WorkloadTraffic::svid_of_other(&traffic.client, &of_spire).await,
        ours
    );
    traffic.check("both machines have moved").await;

    setup.stop_daemons_of("a");
    let _back = spire.start_agent_again("a", &sockets[0]);
    let back = WorkloadTraffic::svid_of_other(&traffic.server, &ours).await;
    assert_eq!(back, of_spire);
    traffic.check("the first machine has returned").await;
    traffic.stopped.store(true, Ordering::Relaxed);
}

#[test]
fn spires_command_line_manages_our_server() {
    let dev = DevCluster::start(&["--trust-domain", DOMAIN]);
    let socket = dev.endpoints().servers[0].admin_socket.clone();
    let run = |arguments: &[&str]| succeeded(arguments, &run_spire_command(&socket, arguments));
    let json = |arguments: &[&str]| -> Value {
        let printed = run(&[arguments, &["-output", "json"]].concat());
        serde_json::from_str(&printed).unwrap()
    };
    let _ = run(&["healthcheck"]);
    let (web, parent) = (id("web"), dev.endpoints().node_alias());
    let whom = ["-spiffeID", &web, "-parentID", &parent];
    let create = [
        "entry",
        "create",
        "-selector",
        "unix:uid:4711",
        "-dns",
        "web.test",
    ];
    let created = json(&[&create[..], &whom].concat());
    let entry = created["results"][0]["entry"]["id"].as_str().unwrap();
    assert!(run(&["entry", "show"]).contains(&web));
    let change = [
        "entry",
        "update",
        "-entryID",
        entry,
        "-selector",
        "unix:uid:4712",
    ];
    let _ = run(&[&change[..], &whom].concat());
    let shown = json(&["entry", "show", "-entryID", entry]);
    assert_eq!(shown["entries"][0]["selectors"][0]["value"], "uid:4712");
    let count = json(&["entry", "count"])["count"].as_i64().unwrap();
    let _ = run(&["entry", "delete", "-entryID", entry]);
    assert_eq!(json(&["entry", "count"])["count"], count - 1);

    assert!(run(&["agent", "list"]).contains("join_token"));
    assert_eq!(json(&["agent", "count"])["count"], 1);
    assert!(run(&["bundle", "show"]).contains("BEGIN CERTIFICATE"));
    assert!(run(&["token", "generate"]).contains("Token: "));
    for kind in ["x509", "jwt"] {
        let mint = [kind, "mint", "-spiffeID", &web];
        let more: &[&str] = if kind == "jwt" {
            &["-audience", "x"]
        } else {
            &[]
        };
        let _ = run(&[&mint[..], more].concat());
        let _ = run(&["localauthority", kind, "show"]);
    }
    let partner = "spiffe://partner.test";
    let bundle = dev.directory().join("partner.pem");
    std::fs::copy(&dev.endpoints().bundle, &bundle).unwrap();
    let bundle = bundle.to_str().unwrap();
    let _ = run(&["bundle", "set", "-id", partner, "-path", bundle]);
    assert!(run(&["bundle", "list"]).contains("partner.test"));
    let _ = run(&["bundle", "delete", "-id", partner, "-mode", "delete"]);
    let relationship = [
        "-trustDomain",
        "partner.test",
        "-bundleEndpointProfile",
        "https_web",
    ];
    let url = ["-bundleEndpointURL", "https://partner.test/bundle"];
    let _ = run(&[&["federation", "create"][..], &relationship, &url].concat());
    assert!(run(&["federation", "list"]).contains("partner.test"));
    let _ = run(&["federation", "show", "-trustDomain", "partner.test"]);
    let _ = run(&["federation", "delete", "-id", "partner.test"]);
    for command in [
        &["logger", "get"][..],
        &["logger", "set", "-level", "debug"],
        &["logger", "reset"],
    ] {
        let _ = run(command);
    }
    let _ = run(&["debug", "getinfo"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn spires_agents_attest_to_our_server_with_certificates() {
    let folder = tempfile::tempdir().unwrap();
    let authority = MachineAuthority::create(folder.path());
    let more = format!(
        "[attestation.x509pop]\nca_bundle_paths = [{:?}]\nagent_path_template = \"/x509pop/{{{{ .Subject.CommonName }}}}\"\n",
        authority.file
    );
    let server = start_server(folder.path(), &more).await;
    let bundle = folder.path().join("bundle.pem");
    let anchors = trust_bundle(&server).await.x509;
    let anchors = anchors.iter().map(|anchor| &anchor.certificate);
    std::fs::write(&bundle, pem::encode_certificates(anchors)).unwrap();
    let target = SpireAgentTarget {
        address: server.api_address().parse().unwrap(),
        trust_domain: "example.org".to_owned(),
        bundle,
    };
    let kinds = [
        ("rsa", &rcgen::PKCS_RSA_SHA256),
        ("p256", &rcgen::PKCS_ECDSA_P256_SHA256),
        ("p384", &rcgen::PKCS_ECDSA_P384_SHA384),
    ];
    for (name, kind) in kinds {
        let [certificate, key] = authority.issue(name, kind);
        let attestor = format!(
            r#"NodeAttestor "x509pop" {{ plugin_data {{ certificate_path = {certificate:?} private_key_path = {key:?} }} }}"#
        );
        let home = folder.path().join(name).join("agent");
        std::fs::create_dir_all(&home).unwrap();
        let socket = home.join("api.sock");
        let agent = tokio::task::block_in_place(|| {
            SpireAgent::start(&home, &socket, &target, &attestor, &[])
        });
        let id = format!("spiffe://example.org/spire/agent/x509pop/{name}");
        let id = id.parse().unwrap();
        let consensus = server.consensus();
        assert!(
            consensus.read(|state| state.agent_record(&id).is_some()),
            "{id}"
        );
        tokio::task::block_in_place(|| agent.stop());
    }
    server.shutdown(Duration::from_secs(1)).await;
}
