//! The Rust library as applications use it: packaged, and from a project outside the workspace, with our agent and SPIRE's.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use chaos_tests::real_processes::binary::{mintmark_binary, target_directory, workspace_root};
use chaos_tests::real_processes::cluster::{DaemonCluster, current_uid};
use chaos_tests::real_processes::guide::Guide;
use chaos_tests::real_processes::spire::SpireServer;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_workload_api::X509Source;
use mintmark_workload_api::source::Settings;
use mintmark_workload_api::types::Usage;

const PROJECT: &str = "workload-api/standalone";
const TIMEOUT: Duration = Duration::from_secs(180);
/// Longer than the project's slowest request.
const TRAFFIC: Duration = Duration::from_secs(4);

static PROGRAMS: LazyLock<PathBuf> = LazyLock::new(|| {
    cargo(PROJECT, "build -p standalone");
    cargo(PROJECT, "build -p release-0-5");
    target_directory().join("standalone/debug")
});

fn cargo(directory: &str, arguments: &str) {
    let output = Command::new(env!("CARGO"))
        .args(arguments.replacen(' ', " --locked ", 1).split(' '))
        .current_dir(workspace_root().join(directory))
        .env("CARGO_TARGET_DIR", target_directory().join("standalone"))
        // Applications have neither our lints nor each other's features.
        .env_remove("RUSTC_WORKSPACE_WRAPPER")
        .env_remove("CARGO_RESOLVER_FEATURE_UNIFICATION")
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "cargo {arguments}: {errors}");
}

/// A running role of the project's application.
struct Application {
    child: Child,
    first_line: String,
}

impl Application {
    fn start(socket: &Path, arguments: [&str; 3]) -> Self {
        let child = Command::new(PROGRAMS.join("standalone"))
            .args(arguments)
            .env(
                "SPIFFE_ENDPOINT_SOCKET",
                format!("unix://{}", socket.display()),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut application = Self {
            child: child.unwrap(),
            first_line: String::new(),
        };
        let stdout = BufReader::new(application.child.stdout.take().unwrap());
        application.first_line = stdout.lines().next().unwrap().unwrap();
        application
    }

    fn assert_succeeds(&mut self) {
        drop(self.child.stdin.take());
        let status = wait_until("the application exits", TIMEOUT, || {
            self.child.try_wait().unwrap()
        });
        assert!(status.success());
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts a cluster in which the first agent, and each further one, serves these workloads.
fn start_cluster(workloads: &[&str]) -> DaemonCluster {
    LazyLock::force(&PROGRAMS);
    let options = [
        "--trust-domain=demo.test",
        "--x509-svid-ttl=1h",
        "--ca-ttl=24h",
    ];
    let mut cluster = DaemonCluster::create(mintmark_binary(), &options);
    cluster.start("server-1");
    cluster.start("agent");
    let (parent, uid) = (cluster.endpoints().node_alias(), current_uid());
    for name in workloads {
        let line = format!(
            "entry create --parent-id {parent} --spiffe-id spiffe://demo.test/{name} --selector unix:uid:{uid} \
             --hint {name} --jwt-claim team=payments"
        );
        cluster.run_json_until_success(None, &line.split(' ').collect::<Vec<_>>());
    }
    cluster
}

#[test]
fn the_library_and_its_dependencies_build_from_their_packages() {
    let crates =
        "-p mintmark-identity -p mintmark-governance -p mintmark-proto -p mintmark-workload-api";
    // Cargo caches the unpacked crates by target directory and version, even if their sources change.
    let target = tempfile::tempdir().unwrap();
    let target = target.path().display();
    cargo(
        ".",
        &format!("package --allow-dirty --target-dir {target} {crates}"),
    );
}

#[test]
fn each_feature_builds_alone() {
    for feature in ["", "axum", "tonic", "reqwest", "testing"] {
        let features = format!("--no-default-features --features={feature}");
        cargo(
            ".",
            &format!("clippy -p mintmark-workload-api {features} -- -D warnings"),
        );
    }
}

#[test]
fn the_examples_of_release_0_5_work_unchanged() {
    let guide = Guide::read("docs/guides/applications.md");
    for (example, output) in [
        ("http", "hello, spiffe://demo.test/orders"),
        ("grpc", "web is Serving"),
    ] {
        let program = PROGRAMS.join(example).display().to_string();
        let mut reader = guide.start_following();
        reader.follow(&guide, "Two hints");
        reader.run_script(&format!(
            "{program} web 127.0.0.1:8443  # keeps running\n\
             {program} orders 127.0.0.1:8443  # prints {output}\n"
        ));
    }
}

#[test]
fn no_request_fails_while_our_agent_restarts() {
    let mut cluster = start_cluster(&["web", "orders"]);
    let socket = cluster.socket("agent");
    let server = Application::start(&socket, ["serve", "web", "127.0.0.1:0"]);
    let mut client = Application::start(&socket, ["call", "orders", &server.first_line]);
    let claims = &client.first_line;
    assert!(claims.contains("payments"), "{claims}");
    cluster.stop("agent");
    std::thread::sleep(TRAFFIC);
    cluster.start("agent");
    Application::start(&socket, ["call", "orders", &server.first_line]).assert_succeeds();
    std::thread::sleep(TRAFFIC);
    client.assert_succeeds();
}

#[test]
fn no_request_fails_while_spires_agent_restarts_and_svids_expire() {
    LazyLock::force(&PROGRAMS);
    let directory = tempfile::tempdir().unwrap();
    let spire = SpireServer::start(directory.path(), "demo.test");
    let (uid, ttl) = (current_uid(), 60);
    for name in ["web", "orders"] {
        let line = format!(
            "entry create -parentID spiffe://demo.test/node/one -spiffeID spiffe://demo.test/{name} \
             -selector unix:uid:{uid} -hint {name} -x509SVIDTTL {ttl} -jwtSVIDTTL {ttl}"
        );
        let _ = spire.succeed(&line.split(' ').collect::<Vec<_>>());
    }
    let socket = directory.path().join("api.sock");
    let agent = spire.start_agent("one", &socket);
    let server = Application::start(&socket, ["serve", "web", "127.0.0.1:0"]);
    let mut client = Application::start(&socket, ["call", "orders", &server.first_line]);
    let mut stream = Application::start(&socket, ["stream", "orders", &server.first_line]);
    agent.stop();
    std::thread::sleep(TRAFFIC);
    let _agent = spire.start_agent_again("one", &socket);
    std::thread::sleep(Duration::from_secs(ttl));
    stream.assert_succeeds();
    client.assert_succeeds();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ban_and_a_rotation_cut_the_banned_peers_stream_and_fail_no_other_request() {
    let mut cluster = start_cluster(&["web", "orders", "batch"]);
    let socket = cluster.socket("agent");
    let server = Application::start(&socket, ["serve", "web", "127.0.0.1:0"]);
    let address = server.first_line.as_str();
    cluster.start_new_agent("agent-2");
    let banned = cluster.start_new_agent("agent-3");
    let clients = ["agent", "agent-2"]
        .map(|agent| Application::start(&cluster.socket(agent), ["call", "orders", address]));
    let mut stream = Application::start(&cluster.socket("agent-3"), ["stream", "batch", address]);
    let settings = Settings::resolve(Some(&format!("unix://{}", socket.display())));
    let source = X509Source::start(settings.unwrap()).await.unwrap();
    let old_svid = source.svid().unwrap();

    cluster.run_json_until_success(None, &["agent", "ban", &banned]);
    std::thread::sleep(TRAFFIC);
    assert_eq!(
        stream.child.try_wait().unwrap(),
        None,
        "a ban alone leaves it open"
    );
    cluster.run_json_until_success(None, &["authority", "rotate"]);
    wait_until("the old authority leaves the bundle", TIMEOUT, || {
        source.verify(old_svid.chain(), Usage::Either).err()
    });
    let revoked = Instant::now();
    stream.assert_succeeds();
    // The library's own tests check the bound of one second, with a paused clock.
    assert!(revoked.elapsed() < TRAFFIC, "{:?}", revoked.elapsed());

    std::thread::sleep(TRAFFIC);
    for mut client in clients {
        client.assert_succeeds();
    }
}
