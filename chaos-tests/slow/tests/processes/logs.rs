//! Each failure is logged in one line, with the next command and without secrets.
//!
//! All daemons are real. The server with the wrong clock runs in this process, because only its clock is made up.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use chaos_tests::real_processes::cluster::{DaemonCluster, DaemonEnvironment};
use chaos_tests::real_processes::daemon_logs::{PATIENCE, in_json, lines};
use chaos_tests::real_processes::{binary, wait};
use mintmark_identity::clock::{Clock, SystemClock, Timestamp};
use mintmark_runtime::Host;
use mintmark_runtime::drain::{DrainTrigger, drain};
use mintmark_runtime::network::{
    Address, BoxStream, Listener, Network, OsNetwork, SocketPermissions,
};
use mintmark_runtime::testing::CapturedLog;

/// How far the wrong clock is ahead: over half the life of an authority, so that its rotation is due.
const AHEAD: Duration = Duration::from_secs(70 * 60);
/// A key and a token that open nothing.
const WRONG_KEY: &str = "5ec4e7005ec4e7005ec4e7005ec4e7005ec4e7005ec4e7005ec4e7005ec4e700";
const WRONG_TOKEN: &str = "5ec4e7ab-5ec4-4e7a-b5ec-4e7ab5ec4e7a";

/// The server of a cluster of its own.
const ALONE: &str = "server alone";

/// Each failure, the daemon that logs it, and the expected text in one line: the cause, then the
/// next command.
const FAILURES: [(&str, &str, &[&str]); 10] = [
    (
        "wrong join token",
        "agent-2",
        &["MM-2021", "mintmark token create"],
    ),
    (
        "expired bundle",
        "agent-3",
        &[
            "every authority in the trust bundle has expired",
            "mintmark bundle show",
        ],
    ),
    (
        "no matching entry",
        "agent",
        &["no registration entry matches", "mintmark explain --pid"],
    ),
    (
        "banned agent",
        "agent",
        &["MM-2011", "mintmark token create"],
    ),
    (
        "clock skew",
        "server-3",
        &["this server's clock is wrong", "mintmark cluster status"],
    ),
    (
        "authority that could not rotate",
        "server-3",
        &[
            "failed to rotate an authority",
            "X509",
            "mintmark authority list",
        ],
    ),
    (
        "wrong key-encryption key",
        "server-2",
        &["MM-1006", "mintmark cluster remove"],
    ),
    (
        "peer that cannot be reached",
        "server-1",
        &[
            "another server is unreachable",
            "\"node\":2",
            "mintmark cluster status",
        ],
    ),
    (
        "no quorum",
        "server-1",
        &[
            "no quorum, so this server is not ready",
            "mintmark cluster status",
        ],
    ),
    ("disk full", ALONE, &["MM-1013", "`df`"]),
];

#[derive(Debug)]
struct Ahead;

impl Clock for Ahead {
    fn now(&self) -> Timestamp {
        SystemClock.now().saturating_add(AHEAD)
    }
}

/// The real network without a thread for Raft, whose log lines the thread-local capture would miss.
#[derive(Debug)]
struct SingleThreadedNetwork;

#[async_trait::async_trait]
impl Network for SingleThreadedNetwork {
    async fn connect(&self, address: &Address) -> io::Result<BoxStream> {
        OsNetwork.connect(address).await
    }

    async fn listen(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        OsNetwork.listen(address).await
    }

    async fn connect_unix(&self, path: &Path) -> io::Result<BoxStream> {
        OsNetwork.connect_unix(path).await
    }

    async fn listen_unix(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        OsNetwork.listen_unix(path, mode).await
    }
}

/// A server in a thread of this process, with a wrong clock.
struct WrongServer {
    lines: CapturedLog,
    drain: DrainTrigger,
    thread: JoinHandle<()>,
}

impl WrongServer {
    fn start(config: PathBuf) -> Self {
        let lines = CapturedLog::default();
        let writer = lines.clone();
        let (trigger, watch) = drain();
        let thread = std::thread::spawn(move || {
            let _guard = writer.capture_json();
            let host = Host {
                clock: Arc::new(Ahead),
                network: Arc::new(SingleThreadedNetwork),
                ..Host::os()
            };
            let config = ca_server::config::load(&*host.disk, &config, &|_| None).unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = { runtime }.enable_all().build().unwrap();
            runtime
                .block_on(ca_server::run(host, config, watch, |_| {}))
                .unwrap();
        });
        Self {
            lines,
            drain: trigger,
            thread,
        }
    }

    fn stop(self) -> String {
        self.drain.start(Duration::from_secs(5));
        self.thread.join().unwrap();
        self.lines.text()
    }
}

fn words_of(failure: &str) -> &'static [&'static str] {
    let row = FAILURES.iter().find(|(name, ..)| *name == failure);
    row.expect("a failure of the table").2
}

/// Waits until a daemon logs the failure.
fn wait_until_logged(cluster: &DaemonCluster, daemon: &str, failure: &str) {
    wait::wait_until(&format!("{daemon} logs {failure}"), PATIENCE, || {
        let log = cluster.log_of(daemon);
        (!lines(&log, words_of(failure)).is_empty()).then_some(())
    });
}

/// The contents of the files that hold keys and tokens.
fn secrets(directory: &Path) -> Vec<String> {
    let mut secrets = vec![WRONG_KEY.to_owned(), WRONG_TOKEN.to_owned()];
    let config = std::fs::read_dir(directory.join("config")).unwrap();
    let files = config.map(|file| file.unwrap().path());
    // The agent's own one is used up, and part of its SPIFFE ID.
    let is_secret = |file: &PathBuf| {
        file.extension().is_some_and(|kind| kind == "token") && !file.ends_with("agent.token")
    };
    let tokens = files.filter(is_secret);
    secrets.extend(tokens.map(|file| std::fs::read_to_string(file).unwrap().trim().to_owned()));
    for number in 1..=3 {
        let key = std::fs::read(directory.join(format!("keys/server-{number}/kek"))).unwrap();
        secrets.push(hex::encode(&key));
        secrets.push(String::from_utf8_lossy(&key).trim().to_owned());
    }
    secrets.retain(|secret| secret.len() >= 16);
    assert!(secrets.len() > 6, "{}", secrets.len());
    secrets
}

/// A bundle whose only authority signed nothing here, and ended long ago.
fn expired_bundle() -> String {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut parameters = rcgen::CertificateParams::default();
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    parameters.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
    parameters.not_before = rcgen::date_time_ymd(2019, 1, 1);
    parameters.not_after = rcgen::date_time_ymd(2020, 1, 1);
    parameters.self_signed(&key).unwrap().pem()
}

fn agents_fail(cluster: &mut DaemonCluster) {
    let config = cluster.directory().join("config");
    cluster.prepare_agent("agent-2");
    std::fs::write(config.join("agent-2.token"), WRONG_TOKEN).unwrap();
    cluster.start("agent-2");
    cluster.prepare_agent("agent-3");
    let bundle = config.join("expired.pem");
    std::fs::write(&bundle, expired_bundle()).unwrap();
    cluster.edit_config("agent-3", |text| {
        let line = text
            .lines()
            .find(|line| line.starts_with("trust_domain_key"));
        let path = format!("trust_bundle_path = \"{}\"", bundle.display());
        text.replace(line.unwrap(), &path)
    });
    cluster.start("agent-3");
    let entries = cluster.run_json_until_success(None, &["entry", "list"]);
    for entry in entries.as_array().unwrap() {
        if entry["parent_id"].as_str().unwrap().contains("/node/") {
            let id = entry["id"].as_str().unwrap();
            cluster.run_json_until_success(None, &["entry", "delete", id]);
        }
    }
    wait::wait_until("nobody has an identity", PATIENCE, || {
        cluster.run_json(&["x509", "fetch"]).is_none().then_some(())
    });
    wait_until_logged(cluster, "agent", "no matching entry");
    for agent in cluster.agents() {
        cluster.run_json_until_success(None, &["agent", "ban", &agent]);
    }
    wait_until_logged(cluster, "agent", "banned agent");
    wait_until_logged(cluster, "agent-2", "wrong join token");
    wait_until_logged(cluster, "agent-3", "expired bundle");
}

/// Returns a daemon's log so far, and truncates it.
fn take_log(cluster: &DaemonCluster, name: &str) -> String {
    let taken = cluster.log_of(name);
    let log = cluster.directory().join("log").join(format!("{name}.log"));
    std::fs::write(log, "").unwrap();
    taken
}

/// Returns the log of a server whose files cannot grow, which simulates a full disk. The
/// accompanying signal is ignored, because it would kill the process.
fn log_of_a_full_disk() -> String {
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &[]);
    in_json(&cluster, 1);
    let surroundings = DaemonEnvironment {
        wrapper: ["env", "--ignore-signal=XFSZ"].map(str::to_owned).into(),
        ..DaemonEnvironment::default()
    };
    cluster.set_environment("server-1", surroundings);
    cluster.start("server-1");
    cluster.run_json_until_success(None, &["token", "generate"]);
    let taken = take_log(&cluster, "server-1");
    let limited = Command::new("prlimit")
        .args(["--pid", &cluster.pid("server-1").to_string()])
        .arg("--fsize=16384")
        .status();
    assert!(limited.unwrap().success());
    // The start of the journal is below the limit, so some commits may still succeed.
    wait::wait_until("a commit fails", PATIENCE, || {
        let token = cluster.run_json(&["token", "generate"]);
        token.is_none().then_some(())
    });
    wait_until_logged(&cluster, "server-1", "disk full");
    taken + &cluster.log_of("server-1")
}

#[test]
fn ten_failures_are_logged_in_one_line_each_with_the_next_command_and_without_secrets() {
    let arguments = ["--servers", "3", "--ca-ttl", "2h", "--x509-ttl", "10m"];
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &arguments);
    in_json(&cluster, 3);
    cluster.start("server-1");
    cluster.start("server-2");
    let wrong = WrongServer::start(cluster.directory().join("config/server-3.toml"));
    cluster.start("agent");
    wait::wait_until("the agent serves", PATIENCE, || {
        cluster.run_json(&["x509", "fetch"])
    });
    agents_fail(&mut cluster);

    let secrets = secrets(cluster.directory());
    // On a slow machine it may have missed the others when it began.
    let early = take_log(&cluster, "server-1");
    cluster.kill("server-2");
    std::fs::write(cluster.directory().join("keys/server-2/kek"), WRONG_KEY).unwrap();
    cluster.start("server-2");
    wait_until_logged(&cluster, "server-2", "wrong key-encryption key");
    wait_until_logged(&cluster, "server-1", "peer that cannot be reached");
    wait::wait_until("the wrong server tries to rotate", PATIENCE, || {
        let words = words_of("authority that could not rotate");
        (!lines(&wrong.lines.text(), words).is_empty()).then_some(())
    });
    let wrong = wrong.stop();
    wait_until_logged(&cluster, "server-1", "no quorum");
    let alone = log_of_a_full_disk();

    let log = |daemon: &str| match daemon {
        ALONE => alone.clone(),
        "server-3" => wrong.clone(),
        daemon => cluster.log_of(daemon),
    };
    for (failure, daemon, words) in FAILURES {
        let log = log(daemon);
        let found = lines(&log, words);
        assert_eq!(
            found.len(),
            1,
            "{failure}: {found:#?}\n--- {daemon}:\n{log}"
        );
    }
    for daemon in [
        "server-1", "server-2", "server-3", "agent", "agent-2", "agent-3",
    ] {
        let log = log(daemon);
        // The one in this process has a filter of its own.
        let is_heard = daemon != "server-3" && log.contains("\"target\":\"openraft");
        assert!(!is_heard, "{daemon}:\n{log}");
        for secret in &secrets {
            let is_logged = log.contains(secret) || early.contains(secret);
            assert!(!is_logged, "{daemon} logs a secret:\n{log}");
        }
    }
}
