//! The receivers of `docs/guides/audit-siem.md`, configured as it says: rsyslog, VictoriaLogs, the libraries of
//! OpenTelemetry and of Standard Webhooks. Each has every leaf in the end, though each is away for a while, and so is the
//! leader.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::python::PythonEnvironment;
use chaos_tests::real_processes::{binary, free_address, wait};
use serde_json::Value;

use crate::servers::site::{Running, block_of, installed, spawn};

const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];
const VICTORIA_LOGS: &str = "github.com/VictoriaMetrics/VictoriaLogs/app/victoria-logs";
const VICTORIA_LOGS_VERSION: &str = "v1.52.2";
const KEY: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
/// Pauses between attempts grow to half a minute.
const PATIENCE: Duration = Duration::from_secs(180);

/// Addresses and files of the receivers.
struct Siem {
    directory: tempfile::TempDir,
    syslog: SocketAddr,
    store: SocketAddr,
    libraries: SocketAddr,
}

impl Siem {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
        };
        let made = rcgen::generate_simple_self_signed(["siem.example.org".to_owned()]).unwrap();
        write("siem.pem", &made.cert.pem());
        write("siem.key", &made.signing_key.serialize_pem());
        write("webhook.key", KEY);
        Self {
            directory,
            syslog: free_address::free_address(),
            store: free_address::free_address(),
            libraries: free_address::free_address(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The sections of the guide, with the addresses of the test.
    fn sections(&self) -> String {
        let guide = |start: &str, instead: &[(&str, &str)]| block_of("audit-siem", start, instead);
        let here = self.directory.path().display().to_string();
        let (store, libraries) = (
            format!("http://{}", self.store),
            format!("http://{}", self.libraries),
        );
        let syslog = [
            ("siem.example.org:6514", &*self.syslog.to_string()),
            ("/etc/mintmark/siem-ca.pem", &format!("{here}/siem.pem")),
        ];
        [
            guide("[[audit.syslog]]", &syslog) + "name = \"siem.example.org\"\n",
            guide(
                "[[audit.http]]",
                &[("https://logs.example.org:9428", &store)],
            ),
            "[[audit.http]]\n".to_owned(),
            guide(
                "url = \"https://hooks",
                &[
                    ("https://hooks.example.org", &libraries),
                    (
                        "/run/credentials/mintmark-server.service/webhook.key",
                        &format!("{here}/webhook.key"),
                    ),
                ],
            ),
            guide(
                "[[audit.otlp]]",
                &[("https://collector.example.org:4318", &libraries)],
            ),
        ]
        .concat()
    }

    fn start_rsyslog(&self, bundle: &Path) -> Running {
        let here = self.directory.path().display().to_string();
        let port = format!(
            "address=\"{}\" port=\"{}\"",
            self.syslog.ip(),
            self.syslog.port()
        );
        let config = block_of(
            "audit-siem",
            "global(",
            &[
                (
                    "/etc/rsyslog.d/mintmark/bundle.pem",
                    &bundle.display().to_string(),
                ),
                ("/etc/rsyslog.d", &here),
                ("port=\"6514\"", &port),
                (
                    "/var/log/mintmark-audit.jsonl",
                    &format!("{here}/syslog.jsonl"),
                ),
            ],
        );
        let file = self.path("rsyslog.conf");
        std::fs::write(&file, config).unwrap();
        let mut command = Command::new(installed("rsyslogd", "rsyslog"));
        command.args(["-n", "-i", "NONE", "-f"]).arg(&file);
        spawn(&mut command, &self.path("rsyslog.log"))
    }

    fn start_store(&self) -> Running {
        let mut command = Command::new(victoria_logs());
        command.arg(format!("-httpListenAddr={}", self.store));
        command.arg(format!("-storageDataPath={}", self.path("store").display()));
        spawn(&mut command, &self.path("store.log"))
    }

    fn start_libraries(&self) -> Running {
        let packages = ["opentelemetry-proto==1.45.2", "standardwebhooks==1.1.0"];
        let venv = PythonEnvironment::create("audit-receivers", &packages);
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/servers/audit_receivers.py");
        let mut command = venv.python();
        let address = [
            self.libraries.ip().to_string(),
            self.libraries.port().to_string(),
        ];
        command
            .arg(script)
            .args(address)
            .arg(KEY)
            .arg(self.path("libraries.jsonl"));
        spawn(&mut command, &self.path("libraries.log"))
    }

    /// Log and index of every leaf that a receiver has.
    fn has(&self, receiver: &str) -> BTreeSet<(String, u64)> {
        let text = match receiver {
            "store" => self.stored(),
            "syslog" => std::fs::read_to_string(self.path("syslog.jsonl")).unwrap_or_default(),
            _ => std::fs::read_to_string(self.path("libraries.jsonl")).unwrap_or_default(),
        };
        let leaves = text.lines().filter_map(|line| {
            let leaf: Value = serde_json::from_str(line).ok()?;
            let is_its = leaf["receiver"]
                .as_str()
                .is_none_or(|name| name == receiver);
            // VictoriaLogs keeps numbers as texts.
            let index = leaf["index"].as_u64();
            let index = index.or_else(|| leaf["index"].as_str()?.parse().ok())?;
            is_its.then(|| (leaf["log"].as_str().unwrap().to_owned(), index))
        });
        leaves.collect()
    }

    fn stored(&self) -> String {
        let ask = || -> std::io::Result<String> {
            let mut stream = TcpStream::connect(self.store)?;
            stream.write_all(b"GET /select/logsql/query?query=* HTTP/1.0\r\n\r\n")?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer)?;
            Ok(answer)
        };
        ask().unwrap_or_default()
    }
}

/// Built from its sources once, beside the tests' other output.
fn victoria_logs() -> PathBuf {
    let folder = binary::target_directory().join(format!("victoria-logs-{VICTORIA_LOGS_VERSION}"));
    let program = folder.join("victoria-logs");
    if !program.exists() {
        std::fs::create_dir_all(&folder).unwrap();
        let _ = std::fs::remove_file(folder.join("go.mod"));
        let module = format!("{VICTORIA_LOGS}@{VICTORIA_LOGS_VERSION}");
        for arguments in [
            &["mod", "init", "tools"][..],
            &["get", "-tool", &module],
            &["build", "-o", "victoria-logs", VICTORIA_LOGS],
        ] {
            let mut go = Command::new("go");
            let output = go.current_dir(&folder).args(arguments).output();
            let output = output.expect("this test needs Go");
            let said = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "go {arguments:?}: {said}");
        }
    }
    program
}

/// The leaves that are in the copy of the first server.
fn leaves(cluster: &DaemonCluster) -> u64 {
    let copy = std::fs::read_to_string(cluster.directory().join("audit.jsonl")).unwrap_or_default();
    copy.lines().count() as u64
}

#[test]
fn every_receiver_of_the_guide_gets_every_leaf() {
    let siem = Siem::new();
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--servers", "3"]);
    let bundle = cluster.directory().join("bundle.pem");
    let sections = siem.sections();
    for server in SERVERS {
        cluster.edit_config(server, |text| format!("{text}\n{sections}"));
        cluster.start(server);
    }
    let rsyslog = siem.start_rsyslog(&bundle);
    let _libraries = siem.start_libraries();
    for _ in 0..20 {
        cluster.append_log_entry(None);
    }
    wait::wait_until("rsyslog has leaves", PATIENCE, || {
        (!siem.has("syslog").is_empty()).then_some(())
    });
    // It is away while the leader changes.
    drop(rsyslog);
    let leader = cluster.wait_for_leader(&SERVERS);
    cluster.kill(&leader);
    let other = SERVERS.into_iter().find(|server| *server != leader);
    for _ in 0..20 {
        cluster.append_log_entry(other);
    }
    let _rsyslog = siem.start_rsyslog(&bundle);
    // Nobody has answered there so far.
    let _store = siem.start_store();
    cluster.start(&leader);
    cluster.append_log_entry(other);
    let count = wait::wait_until("the copy in a file is complete", PATIENCE, || {
        let count = leaves(&cluster);
        (count > 41).then_some(count)
    });
    for receiver in ["syslog", "store", "webhook", "otlp"] {
        let has = wait::wait_until(receiver, PATIENCE, || {
            let has = siem.has(receiver);
            (has.len() as u64 >= count).then_some(has)
        });
        let logs: BTreeSet<&String> = has.iter().map(|(log, _)| log).collect();
        assert_eq!(logs.len(), 1, "{logs:?}");
        assert!((0..count).eq(has.iter().map(|(_, index)| *index).take(count as usize)));
    }
    let text = std::fs::read_to_string(siem.path("libraries.jsonl")).unwrap();
    assert!(
        !text.contains("omitted"),
        "a leaf that is refused once arrives whole"
    );
}
