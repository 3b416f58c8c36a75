//! A cluster in the test's network namespace, and its operator, who can read the bucket but not write to it.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use chaos_tests::counterparts::{SeaweedFs, assert_isolated};
use chaos_tests::real_processes::addressed_cluster::{self, PlannedServer};
use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::{DaemonCluster, DaemonEnvironment};
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::operator::complaint;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_tlog::tile::TILE_WIDTH;
use serde_json::{Value, json};

use super::store::Store;

pub const FIRST: &str = "server-1";
pub const KEEP_A_SECOND: &str = "cluster settings --audit-keep-local 1s";
/// The ID of `doctor`'s findings about the archive.
const FINDING: &str = "audit-archive";

/// Polls slowly, because every attempt starts a process.
pub fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    wait_until(what, Duration::from_secs(180), || {
        attempt().or_else(|| {
            std::thread::sleep(Duration::from_secs(1));
            None
        })
    })
}

pub fn text(value: &Value, key: &str) -> String {
    let text = value[key].as_str();
    text.unwrap_or_else(|| panic!("no {key} in {value}"))
        .to_owned()
}

/// The log of one epoch.
pub struct Log {
    /// Its directory in the archive.
    pub name: String,
    pub vkey: String,
}

pub struct Site {
    pub cluster: DaemonCluster,
    first: PlannedServer,
}

fn plan(name: &str) -> PlannedServer {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    PlannedServer {
        name: name.to_owned(),
        address: Ipv4Addr::new(127, 0, 2, NEXT.fetch_add(1, Ordering::Relaxed)),
    }
}

impl Site {
    /// Starts one server with additional configuration.
    pub fn start(sections: &str) -> Self {
        Self::start_with(mintmark_binary(), sections)
    }

    pub fn start_with(binary: &Path, sections: &str) -> Self {
        assert_isolated();
        let first = plan(FIRST);
        let cluster = addressed_cluster::create_directory(binary, std::slice::from_ref(&first));
        let mut site = Self {
            cluster,
            first: first.clone(),
        };
        site.start_server(&first, sections);
        site
    }

    pub fn add_server(&mut self, name: &str, sections: &str) {
        self.start_server(&plan(name), sections);
    }

    fn start_server(&mut self, server: &PlannedServer, sections: &str) {
        addressed_cluster::configure_server(&self.cluster, server, &self.first, sections, &[]);
        let environment = DaemonEnvironment {
            environment: SeaweedFs::credentials("writer").into(),
            wrapper: Vec::new(),
        };
        self.cluster.set_environment(&server.name, environment);
        self.resume(&server.name);
    }

    /// Starts a configured server, and waits until it issues.
    pub fn resume(&mut self, name: &str) {
        self.cluster.start(name);
        let mint = format!(
            "jwt mint --spiffe-id spiffe://site.test/probe --audience test {}",
            self.on(name)
        );
        eventually("the server issues", || {
            assert!(self.cluster.is_running(name), "{name} exited");
            self.try_json(&mint)
        });
    }

    /// The flag that sends a command to this server instead of the first.
    pub fn on(&self, server: &str) -> String {
        format!(
            "--server-socket {}",
            self.cluster.admin_socket(server).display()
        )
    }

    /// Runs `mintmark` with these arguments through a shell, in the cluster's directory.
    pub fn command(&self, arguments: &str) -> Command {
        let line = format!("exec mintmark \"$@\" {arguments}");
        let mut command = Machine::at(self.cluster.directory()).shell(&line);
        command.arg("sh").envs(SeaweedFs::credentials("reader"));
        command.env("AWS_ENDPOINT_URL", SeaweedFs::ENDPOINT);
        command.env("AWS_REGION", "us-east-1");
        command
    }

    #[track_caller]
    pub fn run(&self, arguments: &str) -> String {
        let output = self.command(arguments).output().unwrap();
        assert!(
            output.status.success(),
            "{arguments}: {}",
            complaint(&output)
        );
        String::from_utf8(output.stdout).unwrap()
    }

    #[track_caller]
    pub fn json(&self, arguments: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{arguments} -o json"))).unwrap()
    }

    pub fn try_json(&self, arguments: &str) -> Option<Value> {
        let output = self
            .command(&format!("{arguments} -o json"))
            .output()
            .unwrap();
        output
            .status
            .success()
            .then(|| serde_json::from_slice(&output.stdout).unwrap())
    }

    /// Asserts that the command fails with this text in its error, and returns the exit code.
    #[track_caller]
    pub fn fails(&self, arguments: &str, expected: &str) -> i32 {
        let output = self.command(arguments).output().unwrap();
        let error = complaint(&output);
        assert!(
            !output.status.success() && error.contains(expected),
            "{arguments}: {output:?}"
        );
        output.status.code().unwrap()
    }

    pub fn log(&self) -> Log {
        let verified = eventually("a checkpoint is signed", || self.try_json("audit verify"));
        let vkey = text(&verified, "vkey");
        let origin = vkey.split('+').next().unwrap();
        let name = origin.rsplit('/').next().unwrap().to_owned();
        Log { name, vkey }
    }

    pub fn size(&self) -> u64 {
        self.json("cluster status")["audit_size"].as_u64().unwrap()
    }

    /// Writes an SVID for `spiffe://site.test/NAME` to `NAME/svid.pem`.
    pub fn mint(&self, name: &str) {
        self.run(&format!(
            "x509 mint --spiffe-id spiffe://site.test/{name} --write {name}"
        ));
    }

    /// Appends events until the current tile is full, and returns the index at which it ends.
    pub fn fill_tile(&self) -> u64 {
        let size = self.size();
        let end = (size + 1).next_multiple_of(TILE_WIDTH);
        let entry = |number| {
            json!({
                "spiffe_id": format!("spiffe://site.test/filler/{number}"),
                "parent_id": "spiffe://site.test/no-node",
                "selectors": ["unix:uid:4242"],
            })
        };
        let entries = json!({"entries": (size..=end).map(entry).collect::<Vec<_>>()});
        std::fs::write(
            self.cluster.directory().join("filler.json"),
            entries.to_string(),
        )
        .unwrap();
        self.run("entry create --file filler.json");
        end
    }

    /// Sets the shortest window, which the cluster accepts once it has recorded its archive.
    pub fn set_window(&self) {
        eventually("the window is accepted", || self.try_json(KEEP_A_SECOND));
    }

    /// The index of the first event that the servers still store, according to the log.
    pub fn released(&self) -> u64 {
        let listed =
            self.run("audit list --action audit.release --action audit.drop --latest 1 -o json");
        let event = events(&listed).pop();
        event.map_or(0, |event| text(&event, "subject").parse().unwrap())
    }

    pub fn wait_for_release(&self, end: u64) {
        eventually("events are released", || {
            (self.released() >= end).then_some(())
        });
    }

    /// Keeps issuing for longer than a release takes, and asserts that none happens.
    pub fn assert_release_stays_at(&self, end: u64) {
        for _ in 0..5 {
            self.run("jwt mint --spiffe-id spiffe://site.test/probe --audience test");
            std::thread::sleep(Duration::from_secs(3));
            assert_eq!(self.released(), end);
        }
    }

    /// Waits until the archive alone proves every event so far, and returns their number.
    pub fn wait_for_archive(&self, store: &Store, log: &Log) -> u64 {
        let size = self.size();
        let verify = format!(
            "audit verify {}/{} --vkey '{}'",
            store.url(),
            log.name,
            log.vkey
        );
        eventually("the log is archived", || {
            (self.try_json(&verify)?["checkpoint_size"].as_u64()? >= size).then_some(size)
        })
    }

    fn findings(&self) -> Vec<Value> {
        let mut findings = Machine::at(self.cluster.directory()).findings();
        findings.retain(|finding| finding["id"] == FINDING);
        findings
    }

    /// Waits until `doctor` reports a problem with the archive that mentions `cause`, and returns its advice.
    pub fn wait_for_problem(&self, cause: &str) -> String {
        let finding = eventually(&format!("doctor reports {cause}"), || {
            let mut findings = self.findings().into_iter();
            findings.find(|one| {
                ["warning", "critical"].contains(&&*text(one, "severity"))
                    && one.to_string().contains(cause)
            })
        });
        text(&finding, "fix")
    }

    /// Waits for a finding of any severity that mentions `cause`.
    pub fn wait_for_finding(&self, id: &str, cause: &str) -> Value {
        eventually(&format!("doctor reports {cause}"), || {
            let mut findings = Machine::at(self.cluster.directory()).findings().into_iter();
            findings.find(|one| one["id"] == id && one.to_string().contains(cause))
        })
    }

    /// Creates a backup, and returns the command that restores it with the archive, on any site.
    pub fn back_up(&self, store: &Store) -> String {
        let recipient = text(&self.json("backup keygen key.txt"), "recipient");
        let created = self.json(&format!(
            "backup create cluster.age --recipient {recipient}"
        ));
        let pin = text(&created, "trust_domain_key_pin");
        let (here, url) = (self.cluster.directory().display(), store.url());
        format!(
            "backup restore {here}/cluster.age --key-file {here}/key.txt --pin {pin} --audit {url} --config config/{FIRST}.toml"
        )
    }

    /// Stops the first server, and deletes its data.
    pub fn destroy(&mut self) {
        self.cluster.kill(FIRST);
        self.cluster.delete_data(FIRST);
    }

    pub fn wait_until_healthy(&self) {
        eventually("doctor reports no problem with the archive", || {
            self.findings()
                .iter()
                .any(|one| one["severity"] == "ok")
                .then_some(())
        });
    }
}

impl Drop for Site {
    #[expect(clippy::print_stderr, reason = "it explains a failed test")]
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Ok(output) = self.command("doctor").output()
        {
            eprintln!("{}", String::from_utf8_lossy(&output.stdout));
        }
    }
}

pub fn events(lines: &str) -> Vec<Value> {
    lines
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}
