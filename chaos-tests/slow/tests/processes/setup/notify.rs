//! What the daemons tell a service manager, and the units with which one runs them.

use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use chaos_tests::real_processes::binary;
use chaos_tests::real_processes::daemon::Daemon;
use chaos_tests::real_processes::dev::{DevCluster, send_signal};
use chaos_tests::real_processes::fault::require;
use chaos_tests::real_processes::fault::tools::{Tool, install_missing};

use super::PATIENCE;

/// The end of a service manager at which daemons tell how they are.
struct Manager(std::sync::mpsc::Receiver<String>);

impl Manager {
    fn new(path: &Path) -> Self {
        let socket = UnixDatagram::bind(path).unwrap();
        let (sender, messages) = std::sync::mpsc::channel();
        // The kernel may queue only ten datagrams. Unless they are read at once, as systemd does, the daemon drops later ones.
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length) = socket.recv(&mut buffer) {
                let message = String::from_utf8(buffer[..length].to_vec()).unwrap();
                if sender.send(message).is_err() {
                    return;
                }
            }
        });
        Self(messages)
    }

    /// The next message that has this line; those before it may be anything but these.
    fn wait_for_message(&self, line: &str, not_before: &[&str]) -> String {
        let began = std::time::Instant::now();
        loop {
            assert!(began.elapsed() < PATIENCE, "no {line}");
            let message = self.0.recv_timeout(PATIENCE);
            let message = message.unwrap_or_else(|e| panic!("no {line}: {e}"));
            let has = |line: &str| message.lines().any(|one| one.starts_with(line));
            if has(line) {
                return message;
            }
            assert!(!not_before.iter().any(|early| has(early)), "{message}");
        }
    }
}

#[test]
fn a_daemon_sends_ready_reload_watchdog_and_stop_notifications() {
    let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let directory = temporary.path();
    assert!(DevCluster::start_in(directory, &[]).stop().success());
    let start = |name: &str| {
        let socket = directory.join(format!("{name}.notify"));
        let manager = Manager::new(&socket);
        let mut program = Command::new(binary::mintmark_binary());
        program
            .env("NOTIFY_SOCKET", socket)
            .env("WATCHDOG_USEC", "200000");
        (manager, Daemon::start_with(program, directory, name))
    };
    // Without its key a server is never ready.
    let (key, away) = (directory.join("keys/server-1/kek"), directory.join("kek"));
    std::fs::rename(&key, &away).unwrap();
    let (manager, sealed) = start("server-1");
    manager.wait_for_message("STATUS=not ready: ", &["READY=1"]);
    sealed.stop();
    std::fs::rename(&away, &key).unwrap();
    std::fs::remove_file(directory.join("server-1.notify")).unwrap();

    let (server_manager, server) = start("server-1");
    let (agent_manager, agent) = start("agent");
    for (manager, daemon) in [(&server_manager, &server), (&agent_manager, &agent)] {
        let ready = manager.wait_for_message("READY=1", &["STOPPING=1", "RELOADING=1"]);
        assert!(ready.contains("STATUS=ready\n"), "{ready}");
        for _ in 0..3 {
            manager.wait_for_message("WATCHDOG=1", &[]);
        }
        send_signal(daemon.pid(), "HUP");
        let reloading = manager.wait_for_message("RELOADING=1", &["READY=1"]);
        assert!(reloading.contains("MONOTONIC_USEC="), "{reloading}");
        manager.wait_for_message("READY=1", &["STOPPING=1"]);

        let config = directory
            .join("config")
            .join(format!("{}.toml", daemon.name));
        std::fs::write(config, "trust_domain = 7").unwrap();
        send_signal(daemon.pid(), "HUP");
        manager.wait_for_message("RELOADING=1", &["READY=1"]);
        let kept = manager.wait_for_message("READY=1", &["STOPPING=1"]);
        assert!(
            kept.contains("STATUS=running with the old configuration"),
            "{kept}"
        );
    }
    // A daemon that hangs gives no sign of life.
    send_signal(agent.pid(), "STOP");
    let silence = Duration::from_millis(600);
    while agent_manager.0.recv_timeout(silence).is_ok() {}
    send_signal(agent.pid(), "CONT");
    agent_manager.wait_for_message("WATCHDOG=1", &[]);

    for (manager, daemon) in [(&agent_manager, agent), (&server_manager, server)] {
        send_signal(daemon.pid(), "TERM");
        manager.wait_for_message("STOPPING=1", &["READY=1"]);
        daemon.stop();
    }
}

#[test]
fn systemd_understands_the_units() {
    require(install_missing(&[Tool {
        file: "systemd-analyze",
        package: "systemd",
    }]));
    let folder = tempfile::tempdir().unwrap();
    let units = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/systemd");
    for name in ["mintmark-server.service", "mintmark-agent.service"] {
        let text = std::fs::read_to_string(units.join(name)).unwrap();
        let program = format!("ExecStart={} ", binary::mintmark_binary().display());
        let unit = folder.path().join(name);
        std::fs::write(&unit, text.replace("ExecStart=mintmark ", &program)).unwrap();
        let verified = Command::new("systemd-analyze")
            .arg("verify")
            .arg(&unit)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&verified.stderr);
        assert!(verified.status.success() && !said.contains(name), "{said}");
    }
}
