//! Federation between Mintmark and a real SPIRE: workloads that use go-spiffe, the PyPI `spiffe`
//! package and Envoy connect across the two trust domains, in both directions.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use chaos_tests::real_processes::cluster::current_uid;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::envoy::{Envoy, GREETING, mtls_listener};
use chaos_tests::real_processes::python::PythonEnvironment;
use chaos_tests::real_processes::spire::{SpireAgent, SpireServer, build_go_program};
use chaos_tests::real_processes::{free_address, wait};

mod go_parser;

const PATIENCE: Duration = Duration::from_secs(90);
const OURS: &str = "ours.test";
const PARTNER: &str = "partner.test";

/// A workload of this machine, in one of the trust domains.
struct Workload {
    trust_domain: &'static str,
    spiffe_id: String,
    /// Address of the agent that gives it this identity.
    socket: String,
}

/// Workloads that use third-party libraries.
struct ClientPrograms {
    go: PathBuf,
    python: PythonEnvironment,
}

fn source(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/federated_clients");
    folder.join(name)
}

impl ClientPrograms {
    fn build() -> Self {
        Self {
            go: build_go_program(&source("spiffe_peer.go")),
            python: PythonEnvironment::create("spiffe", &["spiffe==0.3.2"]),
        }
    }

    fn go_server(&self) -> Command {
        let mut command = Command::new(&self.go);
        command.arg("serve");
        command
    }

    fn go_client(&self) -> Command {
        let mut command = Command::new(&self.go);
        command.arg("call");
        command
    }

    fn python_client(&self) -> Command {
        let mut command = self.python.python();
        command.arg(source("spiffe_client.py"));
        command
    }
}

impl Workload {
    /// Gives a program this workload's identity, an address and its only peer.
    fn prepare(&self, mut program: Command, address: &str, peer: &Self) -> Command {
        program
            .args([address, &peer.spiffe_id])
            .env("SPIFFE_ENDPOINT_SOCKET", &self.socket)
            .stdin(Stdio::null());
        program
    }

    /// Runs a client, and returns the server's response.
    fn call(&self, client: Command, address: &str, server: &Self) -> Result<String, String> {
        let output = self.prepare(client, address, server).output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        match output.status.success() {
            true => Ok(text(&output.stdout)),
            false => Err(text(&output.stderr)),
        }
    }
}

/// A process that is killed when this value is dropped.
struct RunningProcess(Child);

impl Drop for RunningProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The word after a flag in the line that `mintmark federation invite` prints.
fn flag<'a>(line: &'a str, name: &str) -> &'a str {
    let mut words = line.split(' ').skip_while(|word| *word != name);
    words.nth(1).unwrap()
}

/// Configures both sides as the federation guide describes for SPIRE partners.
fn federate(dev: &DevCluster, spire: &SpireServer, folder: &Path) {
    let (ours, theirs) = (folder.join("ours.json"), folder.join("partner.json"));
    let shown = dev.run(&["bundle", "show", "--format", "spiffe"]);
    std::fs::write(&ours, shown.stdout).unwrap();
    let shown = spire.succeed(&["bundle", "show", "-format", "spiffe"]);
    std::fs::write(&theirs, shown).unwrap();

    let invitation = dev.json(&["federation", "invite"]);
    let line = invitation["command"].as_str().unwrap();
    let _ = spire.succeed(&[
        "federation",
        "create",
        "-trustDomain",
        OURS,
        "-bundleEndpointURL",
        flag(line, "--url"),
        "-bundleEndpointProfile",
        flag(line, "--profile"),
        "-endpointSpiffeID",
        flag(line, "--endpoint-id"),
        "-trustDomainBundlePath",
        ours.to_str().unwrap(),
        "-trustDomainBundleFormat",
        "spiffe",
    ]);
    let _ = spire.succeed(&["federation", "refresh", "-id", OURS]);

    let accepted = dev.json(&[
        "federation",
        "accept",
        PARTNER,
        "--url",
        &spire.bundle_endpoint(),
        "--profile",
        "https_spiffe",
        "--endpoint-id",
        &format!("spiffe://{PARTNER}/spire/server"),
        "--bundle",
        theirs.to_str().unwrap(),
    ]);
    assert_eq!(accepted["state"], "ok", "{accepted}");
}

/// Lets this user's workloads verify the partner's identities.
fn our_workload(dev: &DevCluster) -> Workload {
    let endpoints = dev.endpoints();
    let spiffe_id = endpoints.workload_spiffe_id;
    let entries = dev.json(&["entry", "list", "--spiffe-id", &spiffe_id]);
    let entry = entries[0]["id"].as_str().unwrap();
    dev.json(&["entry", "update", entry, "--federates-with", PARTNER]);
    Workload {
        trust_domain: OURS,
        spiffe_id,
        socket: endpoints.workload_socket,
    }
}

/// Registers the same workloads with SPIRE, and starts a SPIRE agent beside ours.
fn partner_workload(spire: &SpireServer, folder: &Path) -> (Workload, SpireAgent) {
    let id = |name: &str| format!("spiffe://{PARTNER}/{name}");
    let (spiffe_id, parent) = (id("orders"), id("node/a"));
    let user = format!("unix:uid:{}", current_uid());
    let whom = ["-spiffeID", &spiffe_id, "-parentID", &parent];
    let partner = format!("spiffe://{OURS}");
    let federates = ["-federatesWith", &partner];
    let create = ["entry", "create", "-selector", &user];
    let _ = spire.succeed(&[&create[..], &whom, &federates].concat());
    let socket = folder.join("public/api.sock");
    let agent = spire.start_agent("a", &socket);
    let workload = Workload {
        trust_domain: PARTNER,
        spiffe_id,
        socket: format!("unix://{}", socket.display()),
    };
    (workload, agent)
}

/// Calls the servers of one trust domain from the other. They reject all other clients, including
/// those of their own trust domain.
fn check_servers(programs: &ClientPrograms, here: &Workload, there: &Workload) {
    let address = free_address::free_address().to_string();
    let server = here.prepare(programs.go_server(), &address, there).spawn();
    let _server = RunningProcess(server.unwrap());
    let bundle = format!("spiffe://{}", there.trust_domain);
    let listener = mtls_listener(&bundle, &there.spiffe_id);
    let mut envoy = Envoy::start(&here.socket, &listener);
    let proxy = wait::wait_until("Envoy listens", PATIENCE, || envoy.listener());

    let greeting = format!("hello, {}", there.spiffe_id);
    for (address, expected) in [(&address, greeting.as_str()), (&proxy, GREETING)] {
        for client in [ClientPrograms::go_client, ClientPrograms::python_client] {
            let begun = Instant::now();
            loop {
                let answer = there.call(client(programs), address, here);
                if answer.as_deref() == Ok(expected) {
                    break;
                }
                assert!(begun.elapsed() < PATIENCE, "{answer:?}\n{}", envoy.log());
            }
        }
        let neighbour = here.call(programs.go_client(), address, here);
        assert!(neighbour.is_err(), "{neighbour:?}");
    }
}

#[test]
fn go_python_and_envoy_talk_across_trust_domains_of_mintmark_and_spire() {
    let programs = ClientPrograms::build();
    let dev = DevCluster::start(&["--trust-domain", OURS]);
    let folder = tempfile::tempdir().unwrap();
    let spire = SpireServer::start(folder.path(), PARTNER);
    federate(&dev, &spire, folder.path());
    let ours = our_workload(&dev);
    let (theirs, _agent) = partner_workload(&spire, folder.path());
    check_servers(&programs, &ours, &theirs);
    check_servers(&programs, &theirs, &ours);
}
