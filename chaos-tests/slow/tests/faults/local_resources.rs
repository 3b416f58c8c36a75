//! Makes each local resource of both daemons slow, full, missing and blocked, and checks that they keep answering.
//!
//! The daemons are restricted to one CPU, so each has one worker thread, and a single blocking call would stop it.

use std::fs;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::{
    DaemonCluster, DaemonEnvironment, WAIT_MAX, current_uid,
};
use chaos_tests::real_processes::dev::send_signal;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_identity::clock::{Clock as _, SystemClock};
use serde_json::Value;

use self::Fault::{Blocked, Full, Missing, Slow};
use crate::faults::AGENT;

const SERVER: &str = "server-1";
/// The TTL of the workload's SVID and of the agent's own.
const TTL: Duration = Duration::from_secs(40);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Slow,
    Full,
    Missing,
    Blocked,
}

const WRITTEN: &[Fault] = &[Slow, Full, Missing, Blocked];
const READ: &[Fault] = &[Slow, Missing, Blocked];

/// The daemon, a pattern for the resource's paths, and the faults that it can have.
const RESOURCES: &[(&str, &str, &[Fault])] = &[
    // The workload's executable comes first, because the agent hashes it only once.
    (AGENT, "*/mintmark", READ),
    (AGENT, "*/data/agent*", WRITTEN),
    (AGENT, "*/keys/agent*", WRITTEN),
    (AGENT, "*/cache-key*", READ),
    (AGENT, "*/node.@(pem|key)", READ),
    (AGENT, "*/config/*", READ),
    (AGENT, "*/log/*", WRITTEN),
    (AGENT, "*.sock", READ),
    (AGENT, "/etc/@(passwd|group)", READ),
    (SERVER, "*/node-ca.pem", READ),
    (SERVER, "*/config/*", READ),
    (SERVER, "*/log/*", WRITTEN),
    (SERVER, "*.sock", READ),
    (SERVER, "*/audit.jsonl*", WRITTEN),
    (SERVER, "*/backups*", WRITTEN),
    (SERVER, "*/archive/*", WRITTEN),
    // A server exits when a write to its Raft log fails: see `disk` and `sync`.
    (SERVER, "*/@(data|keys)/server-1*", &[Slow, Blocked]),
];

const SET_UP: &str = r#"
cc -shared -fPIC -o faults.so faults.c -ldl
request="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
$request -subj /CN=ca -keyout node-ca.key -out node-ca.pem -addext keyUsage=keyCertSign
$request -subj /CN=node -keyout node.key -out node.pem -CA node-ca.pem -CAkey node-ca.key \
    -addext basicConstraints=CA:false -addext keyUsage=digitalSignature
mkdir archive
rm -r data/agent keys/agent
sed -i -e /^join_token_file/d -e "s|^cache_key_dir.*|cache_key_dir = '$PWD/cache-key'|" config/agent.toml
cat >>config/agent.toml <<END
[attestation.x509pop]
certificate_path = "$PWD/node.pem"
private_key_path = "$PWD/node.key"
END
cat >>config/server-1.toml <<END
[attestation.x509pop]
ca_bundle_paths = ["$PWD/node-ca.pem"]
[audit.archive]
url = "file://$PWD/archive"
interval = "1s"
[backup]
dir = "$PWD/backups"
every = "10s"
recipients = ["age1xn0x9wshgn94jlzzjylcahjsu7t4geqtnzs7nz4j937mcgqvhd9sq8fqmm"]
END
"#;

struct Site {
    cluster: DaemonCluster,
    /// A service manager that never reads, so its queue is soon full.
    _notify_socket: UnixDatagram,
}

impl Site {
    fn start() -> Self {
        let ttl = format!("{}s", TTL.as_secs());
        let mut cluster = DaemonCluster::create(mintmark_binary(), &["--x509-ttl", &ttl]);
        let directory = cluster.directory().to_owned();
        let path = |name: &str| directory.join(name).display().to_string();
        fs::write(path("faults.c"), include_str!("local_faults.c")).unwrap();
        let set_up = Command::new("sh")
            .args(["-ec", SET_UP])
            .current_dir(&directory)
            .output()
            .unwrap();
        assert!(set_up.status.success(), "{set_up:?}");
        let notify_socket = UnixDatagram::bind(path("notify")).unwrap();
        for daemon in [SERVER, AGENT] {
            let variables = [
                ("LD_PRELOAD", path("faults.so")),
                ("FAULT_LINK", path(&format!("{daemon}.fault"))),
                ("FAULT_HIT", path("hit")),
                ("NOTIFY_SOCKET", path("notify")),
                ("WATCHDOG_USEC", "20000".to_owned()),
            ];
            let environment = DaemonEnvironment {
                wrapper: vec!["taskset".to_owned(), "-c".to_owned(), current_cpu()],
                environment: variables
                    .map(|(name, value)| (name.to_owned(), value))
                    .into(),
            };
            cluster.set_environment(daemon, environment);
            cluster.start(daemon);
        }
        let (domain, uid) = (&cluster.endpoints().trust_domain, current_uid());
        let alias = format!("spiffe://{domain}/certified");
        for create in [
            format!(
                "entry create --parent-id spiffe://{domain}/spire/server --spiffe-id {alias} --selector x509pop:subject:cn:node"
            ),
            format!(
                "entry create --parent-id {alias} --spiffe-id {alias}/web --selector unix:uid:{uid}"
            ),
            // The agent reads executables and accounts only if some entry needs them.
            format!(
                "entry create --parent-id {alias} --spiffe-id {alias}/other --selector unix:uid:64999 \
                 --selector unix:user:other --selector unix:sha256:{:064}",
                0
            ),
        ] {
            cluster.run_json_until_success(None, &Vec::from_iter(create.split(' ')));
        }
        cluster.start_workload();
        wait_until("the agent serves", WAIT_MAX, || cluster.fetch_svids().ok());
        Self {
            cluster,
            _notify_socket: notify_socket,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory().join(name)
    }

    /// Runs `check` once a call of the daemon has met the fault.
    fn with_fault(&self, daemon: &str, pattern: &str, fault: Fault, check: impl FnOnce()) {
        eprintln!("{daemon}: {pattern} is {fault:?}");
        let link = self.path(&format!("{daemon}.fault"));
        let _ = fs::remove_dir(self.path("hit"));
        let name = format!("{fault:?}");
        std::os::unix::fs::symlink(format!("{name:.1}{pattern}"), &link).unwrap();
        // A reload reads the configuration, and logs. The other resources are used by requests or periodically.
        send_signal(self.cluster.pid(daemon), "HUP");
        wait_until("the daemon uses the resource", WAIT_MAX * 2, || {
            let fetched = self.run("x509 fetch");
            assert!(fetched.status.success(), "{fetched:?}");
            std::thread::sleep(Duration::from_secs(1));
            self.path("hit").exists().then_some(())
        });
        check();
        fs::remove_file(link).unwrap();
    }

    fn run(&self, arguments: &str) -> Output {
        let mut command = Command::new("timeout");
        command
            .arg("30")
            .arg(mintmark_binary())
            .args(arguments.split(' '));
        command
            .env("MINTMARK_DIR", self.cluster.directory())
            .output()
            .unwrap()
    }

    fn assert_both_answer(&self) {
        assert!(!self.cluster.fetch_svids().unwrap().is_empty());
        for command in [
            "bundle show",
            "entry list --consistency local",
            "cluster status",
        ] {
            let output = self.run(command);
            assert!(output.status.success(), "{command}: {output:?}");
        }
    }

    /// Waits for a workload SVID that the agent cannot have requested with its current SVID.
    fn assert_renewals_continue(&self) {
        let expiry = SystemClock.now().saturating_add(TTL);
        wait_until("the workload's SVID is renewed", TTL + WAIT_MAX, || {
            self.cluster.fetch_svids().unwrap();
            std::thread::sleep(Duration::from_secs(1));
            let svids = self.cluster.collected_svids();
            svids.iter().any(|svid| svid.seen_at > expiry).then_some(())
        });
    }

    fn storage_finding(&self) -> Option<Value> {
        let config = self.path("config/agent.toml");
        let output = self.run(&format!("doctor -o json --config {}", config.display()));
        let findings: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
        findings
            .into_iter()
            .find(|finding| finding["id"] == "node-storage")
    }
}

/// Returns a CPU that this process may use: field 39 in `proc_pid_stat(5)`.
fn current_cpu() -> String {
    let stat = fs::read_to_string("/proc/thread-self/stat").unwrap();
    let (_, fields) = stat.rsplit_once(") ").unwrap();
    fields.split(' ').nth(36).unwrap().to_owned()
}

fn inject_into_each_resource(fault: Fault) {
    let site = Site::start();
    for (daemon, pattern, faults) in RESOURCES {
        if faults.contains(&fault) {
            site.with_fault(daemon, pattern, fault, || site.assert_both_answer());
        }
    }
    site.assert_renewals_continue();
}

#[test]
fn the_daemons_answer_while_a_resource_is_slow() {
    inject_into_each_resource(Slow);
}

#[test]
fn the_daemons_answer_while_a_resource_is_full() {
    inject_into_each_resource(Full);
}

#[test]
fn the_daemons_answer_while_a_resource_is_missing() {
    inject_into_each_resource(Missing);
}

#[test]
fn the_daemons_answer_while_a_resource_is_blocked() {
    inject_into_each_resource(Blocked);
}

#[test]
fn an_agent_without_storage_renews_reports_it_and_recovers() {
    let mut site = Site::start();
    let all_files = site.path("*").display().to_string();
    for fault in [Blocked, Full] {
        site.with_fault(AGENT, &all_files, fault, || {
            site.assert_renewals_continue();
            wait_until("doctor reports the storage", WAIT_MAX, || {
                site.storage_finding()
            });
        });
        wait_until("the finding is resolved", WAIT_MAX, || {
            site.storage_finding().is_none().then_some(())
        });
    }
    site.cluster.stop(AGENT);
    let log = site.cluster.log_of(AGENT);
    assert!(
        log.contains("has not responded") && log.contains("dropped log lines"),
        "{log}"
    );
    site.cluster.kill(SERVER);
    site.cluster.start(AGENT);
    wait_until("the agent serves from its cache", WAIT_MAX, || {
        site.cluster.fetch_svids().ok()
    });
}

#[test]
fn an_agent_without_servers_lets_the_boot_continue() {
    let mut cluster = DaemonCluster::create(mintmark_binary(), &[]);
    // A reboot discards the cache's key.
    fs::remove_file(cluster.directory().join("data/agent/cache.sealed")).unwrap();
    let path = cluster.directory().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(WAIT_MAX)).unwrap();
    let environment = [("NOTIFY_SOCKET".to_owned(), path.display().to_string())].into();
    cluster.set_environment(
        AGENT,
        DaemonEnvironment {
            wrapper: Vec::new(),
            environment,
        },
    );
    let mut messages = std::iter::repeat_with(|| {
        let mut buffer = [0; 1024];
        let length = manager.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    });
    cluster.start(AGENT);
    let started = messages
        .find(|message| message.contains("READY=1"))
        .unwrap();
    assert!(started.contains("STATUS=not ready"), "{started}");
    cluster.start(SERVER);
    assert!(messages.any(|message| message == "STATUS=ready\n"));
}

#[test]
fn a_blocked_standard_error_does_not_prevent_a_fatal_exit() {
    let children = ["server", "agent"].map(|daemon| {
        let (mut stderr, unread) = UnixStream::pair().unwrap();
        stderr.set_nonblocking(true).unwrap();
        while stderr.write(&[0; 4096]).is_ok() {}
        stderr.set_nonblocking(false).unwrap();
        let mut command = Command::new(mintmark_binary());
        command.args([daemon, "run", "--config", "/dev/null"]);
        (
            command.stderr(OwnedFd::from(stderr)).spawn().unwrap(),
            unread,
        )
    });
    for (mut child, _unread) in children {
        let status = wait_until("the daemon exits", WAIT_MAX, || child.try_wait().unwrap());
        assert_eq!(status.code(), Some(64));
    }
}
