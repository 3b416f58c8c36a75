//! Tests the two daemons of the `mintmark` binary as processes: probes and metrics, the effect of
//! SIGHUP, and shutdown.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use chaos_tests::real_processes::daemon::{Daemon, open_descriptors};
use chaos_tests::real_processes::dev::{DevCluster, send_signal};
use chaos_tests::real_processes::{free_address, wait};

use crate::processes::metrics;

const PATIENCE: Duration = Duration::from_secs(90);

/// The files of a cluster of one server and one agent that does not run.
struct Directory(tempfile::TempDir);

impl Directory {
    /// Makes the cluster; the agent's probes get an address.
    fn new() -> Self {
        let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
        assert!(DevCluster::start_in(temporary.path(), &[]).stop().success());
        let directory = Self(temporary);
        let probes = format!("probes_address = \"{}\"\n", free_address::free_address());
        directory.configure("agent", |text| probes + text);
        directory
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn config(&self, name: &str) -> PathBuf {
        self.path().join("config").join(format!("{name}.toml"))
    }

    fn configure(&self, name: &str, change: impl FnOnce(&str) -> String) {
        let file = self.config(name);
        let text = std::fs::read_to_string(&file).unwrap();
        std::fs::write(&file, change(&text)).unwrap();
    }

    /// The value of a key of a daemon's configuration.
    fn value(&self, name: &str, key: &str) -> String {
        let text = std::fs::read_to_string(self.config(name)).unwrap();
        let value = text.lines().find_map(|line| {
            let value = line.strip_prefix(key)?.strip_prefix(" = ")?;
            Some(value.trim_matches('"').to_owned())
        });
        value.unwrap_or_else(|| panic!("{name} has no {key}:\n{text}"))
    }

    fn log(&self, name: &str) -> String {
        let file = self.path().join("log").join(format!("{name}.log"));
        std::fs::read_to_string(file).unwrap()
    }

    /// Waits until a daemon has logged a text so often.
    fn logged(&self, name: &str, text: &str, times: usize) {
        wait::wait_until(&format!("{name} logs {text:?}"), PATIENCE, || {
            (self.log(name).matches(text).count() >= times).then_some(())
        });
    }
}

/// Returns the status code and body of one HTTP response, or `None` if there is no listener.
pub fn get(address: &str, path: &str) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect(address).ok()?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
}

/// Waits until an answer is 200 and has these texts.
fn shows(address: &str, path: &str, texts: &[&str]) {
    wait::wait_until(&format!("{path} shows {texts:?}"), PATIENCE, || {
        let (code, body) = get(address, path)?;
        (code == 200 && texts.iter().all(|text| body.contains(text))).then_some(())
    });
}

/// Triggers a debug log line with a client that disconnects without sending a valid request.
fn stray_client(directory: &Directory, name: &str) {
    if name == "agent" {
        let socket = directory.path().join("public/api.sock");
        UnixStream::connect(socket)
            .unwrap()
            .write_all(b"no gRPC at all, and far too much of it\r\n\r\n")
            .unwrap();
    } else {
        TcpStream::connect(directory.value(name, "api"))
            .unwrap()
            .write_all(b"no TLS at all")
            .unwrap();
    }
}

#[test]
fn both_daemons_are_probed_reload_their_log_filter_and_end_on_sigterm() {
    const FILTER: &str = "info,mintmark_runtime=debug";
    let directory = Directory::new();
    let server = Daemon::start(directory.path(), "server-1");
    let agent = Daemon::start(directory.path(), "agent");
    let server_http = directory.value("server-1", "http");
    let agent_http = directory.value("agent", "probes_address");
    shows(&server_http, "/ready", &["ready"]);
    shows(&agent_http, "/ready", &["ready"]);
    shows(&server_http, "/live", &["live"]);
    shows(&agent_http, "/live", &["live"]);
    let of_server = ["mintmark_build_info{", "mintmark_quorum_answers 1"];
    shows(&server_http, "/metrics", &of_server);
    shows(
        &agent_http,
        "/metrics",
        &["mintmark_agent_quorum_answers 1"],
    );
    for address in [&server_http, &agent_http] {
        let (_, text) = get(address, "/metrics").unwrap();
        assert_eq!(metrics::faults(&text), Vec::<String>::new(), "{text}");
    }

    let reloads = [
        (&server, "the log filter was updated"),
        (&agent, "configuration reloaded"),
    ];
    for (daemon, told) in reloads {
        let name = daemon.name.as_str();
        let calm = std::fs::read_to_string(directory.config(name)).unwrap();
        stray_client(&directory, name);
        send_signal(daemon.pid(), "HUP");
        directory.logged(name, told, 1);
        assert!(!directory.log(name).contains("DEBUG"), "{name}");

        directory.configure(name, |text| match name {
            "agent" => format!("{text}\n[log]\nfilter = \"{FILTER}\"\n"),
            _ => text.replace("level = \"info\"", &format!("level = \"{FILTER}\"")),
        });
        send_signal(daemon.pid(), "HUP");
        directory.logged(name, told, 2);
        stray_client(&directory, name);
        directory.logged(name, "DEBUG", 1);

        std::fs::write(directory.config(name), "trust_domain = 7").unwrap();
        send_signal(daemon.pid(), "HUP");
        directory.logged(name, "keeping the previous configuration", 1);
        std::fs::write(directory.config(name), calm).unwrap();
    }

    for (mut daemon, http) in [(agent, agent_http), (server, server_http)] {
        send_signal(daemon.pid(), "TERM");
        let name = daemon.name.clone();
        let status = wait::wait_until("a daemon ends", PATIENCE, || daemon.exit_status());
        assert!(status.success(), "{name}: {status}");
        assert!(directory.log(&name).contains("shutting down"), "{name}");
        assert!(get(&http, "/live").is_none(), "{name} still listens");
    }
    for socket in ["public/api.sock", "admin/agent.sock", "admin/server-1.sock"] {
        assert!(!directory.path().join(socket).exists(), "{socket} is left");
    }
}

#[test]
fn a_second_signal_ends_an_agent_that_waits_for_its_last_requests() {
    let directory = Directory::new();
    let _server = Daemon::start(directory.path(), "server-1");
    directory.configure("agent", |text| format!("drain_grace = \"1h\"\n{text}"));
    let mut agent = Daemon::start(directory.path(), "agent");
    let probes = directory.value("agent", "probes_address");
    shows(&probes, "/ready", &["ready"]);
    let mut open = TcpStream::connect(&probes).unwrap();
    open.write_all(b"GET /ready HTTP/1.1\r\nHost: x\r\n")
        .unwrap();
    // Once later requests have been served, the partial request has been read.
    for _ in 0..10 {
        assert!(get(&probes, "/live").is_some());
    }
    send_signal(agent.pid(), "TERM");
    wait::wait_until("nothing new is taken", PATIENCE, || {
        TcpStream::connect(&probes).is_err().then_some(())
    });
    assert!(agent.exit_status().is_none(), "it did not wait");
    send_signal(agent.pid(), "TERM");
    let status = wait::wait_until("the agent ends", PATIENCE, || agent.exit_status());
    assert!(status.success(), "{status}");
}

/// Files, sockets and pipes that a process has open.
fn open_files(pid: i32) -> usize {
    let count = open_descriptors(pid.cast_unsigned());
    assert!(
        count > 0,
        "cannot count the descriptors of process {pid}: run this test as root"
    );
    count
}

/// Clients that ask and go, that say nothing, and that break off.
fn clients_come_and_go(dev: &DevCluster) {
    let endpoints = dev.endpoints();
    let workload = endpoints.workload_socket.trim_start_matches("unix://");
    for _ in 0..40 {
        drop(UnixStream::connect(workload).unwrap());
        let mut silent = UnixStream::connect(&endpoints.servers[0].admin_socket).unwrap();
        silent.write_all(b"PRI * HTTP/2.0\r\n").unwrap();
        drop(TcpStream::connect(&endpoints.servers[0].api).unwrap());
    }
    for _ in 0..5 {
        dev.json(&["x509", "fetch"]);
        dev.json(&["entry", "count"]);
    }
}

#[test]
#[ignore = "needs root: run `.ci/full privileged`"]
fn disconnected_clients_leave_nothing_open() {
    const SLACK: usize = 10;
    let dev = DevCluster::start(&[]);
    let endpoints = dev.endpoints();
    // Warm up, so that lazily opened files are included in the baseline.
    clients_come_and_go(&dev);
    for pid in [endpoints.agent_pid, endpoints.servers[0].pid] {
        let calm = open_files(pid);
        for _ in 0..3 {
            clients_come_and_go(&dev);
        }
        wait::wait_until("what clients had opened is closed", PATIENCE, || {
            (open_files(pid) <= calm + SLACK).then_some(())
        });
    }
}
