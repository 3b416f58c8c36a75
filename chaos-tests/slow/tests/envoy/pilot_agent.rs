//! Istio's real `pilot-agent`, with and without the setting from the Istio guide that prevents a fallback to istiod's CA.
//!
//! It runs without Envoy, so it requests the workload certificate itself wherever it would have served one to Envoy.

use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use chaos_tests::counterparts::{Counterpart, assert_isolated, isolated};
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::guide::indented_lines;
use chaos_tests::real_processes::wait;

use super::PATIENCE;

const SETTING: &str = "WORKLOAD_IDENTITY_SOCKET_FILE";
/// The mount point of the CSI volume, relative to the working directory of `pilot-agent`.
const VOLUME: &str = "var/run/secrets/workload-spiffe-uds";

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    UsesSocket,
    Exits,
    ContactsIstiod,
}

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a sidecar whose volume has `socket` under the same names as the CSI volume.
fn start_sidecar(dev: &DevCluster, socket: &Path, setting: Option<&str>) -> Outcome {
    assert_isolated();
    let root = tempfile::tempdir().unwrap();
    let volume = root.path().join(VOLUME);
    std::fs::create_dir_all(&volume).unwrap();
    for name in ["api.sock", "socket"] {
        std::os::unix::fs::symlink(socket, volume.join(name)).unwrap();
    }
    let istiod = TcpListener::bind("127.0.0.1:0").unwrap();
    istiod.set_nonblocking(true).unwrap();
    let address = istiod.local_addr().unwrap();
    let config = format!("{{discoveryAddress: '{address}', controlPlaneAuthPolicy: NONE}}");
    let log_path = root.path().join("log");
    let log = std::fs::File::create(&log_path).unwrap();
    let child = Command::new(Counterpart::PilotAgent.program())
        .args(["proxy", "sidecar"])
        .current_dir(&root)
        .env_clear()
        // Without this, it probes the clouds' metadata services.
        .env("CLOUD_PLATFORM", "none")
        .env("DISABLE_ENVOY", "true")
        .env("PROXY_CONFIG", config)
        .env("CA_ROOT_CA", dev.endpoints().bundle)
        .envs(setting.map(|name| (SETTING, name)))
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn();
    let mut process = Process(child.unwrap());
    wait::wait_until("pilot-agent selects a CA", PATIENCE, || {
        let status = process.0.try_wait().unwrap();
        let log = std::fs::read_to_string(&log_path).unwrap();
        if istiod.accept().is_ok() {
            return Some(Outcome::ContactsIstiod);
        }
        if let Some(status) = status {
            assert!(
                !status.success() && log.contains("but no socket found"),
                "{log}"
            );
            return Some(Outcome::Exits);
        }
        let has_no_ca = log.contains("attempted to fetch secret, but ca client is nil");
        (has_no_ca && log.contains("Existing workload SDS socket found"))
            .then_some(Outcome::UsesSocket)
    })
}

#[test]
fn the_setting_in_the_guide_prevents_a_fallback_to_istiod() {
    isolated(&[Counterpart::PilotAgent], || {
        let lines = indented_lines("docs/guides/istio.md", "Sidecars");
        let prefix = format!("{SETTING}: ");
        let setting = lines
            .iter()
            .find_map(|line| line.trim().strip_prefix(&prefix));
        assert!(setting.is_some());

        let dev = DevCluster::start(&["--servers", "1"]);
        let address = dev.endpoints().workload_socket;
        let socket = Path::new(address.trim_start_matches("unix://"));
        // The socket has one second to respond. Kubernetes also restarts a sidecar that misses this deadline.
        wait::wait_until("pilot-agent accepts the agent's socket", PATIENCE, || {
            let outcome = start_sidecar(&dev, socket, setting);
            assert_ne!(outcome, Outcome::ContactsIstiod);
            (outcome == Outcome::UsesSocket).then_some(())
        });

        let sockets = tempfile::tempdir().unwrap();
        let [missing, stale, hung] =
            ["missing", "stale", "hung"].map(|name| sockets.path().join(name));
        drop(UnixListener::bind(&stale).unwrap());
        let _never_accepts = UnixListener::bind(&hung).unwrap();
        for socket in [missing, stale, hung] {
            let outcomes = [setting, None].map(|setting| start_sidecar(&dev, &socket, setting));
            assert_eq!(
                outcomes,
                [Outcome::Exits, Outcome::ContactsIstiod],
                "{}",
                socket.display()
            );
        }
    });
}
