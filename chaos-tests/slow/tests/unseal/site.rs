//! Servers with hand-written configurations, operated through a shell as the guides do.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::daemon::Daemon;
use chaos_tests::real_processes::free_address::free_address;
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::restore_drill::RestorableServer;
use chaos_tests::real_processes::status_page::send_request;
use serde_json::Value;

pub const MINT: &str = "mintmark x509 mint --spiffe-id spiffe://unseal.test/web --write svid";

/// Waits longer than a retry after a rejection takes, and polls gently, because each look starts a process.
pub fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    chaos_tests::real_processes::wait::wait_until(what, Duration::from_secs(180), || {
        look().or_else(|| {
            std::thread::sleep(Duration::from_millis(250));
            None
        })
    })
}

pub fn write_secret(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

struct Server {
    base_config: String,
    api: String,
    http: String,
}

pub struct Site {
    daemons: BTreeMap<String, Daemon>,
    servers: BTreeMap<String, Server>,
    pub environment: Vec<(String, String)>,
    directory: tempfile::TempDir,
}

impl Site {
    pub fn new() -> Self {
        let directory = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
        for name in ["config", "log", "admin"] {
            std::fs::create_dir(directory.path().join(name)).unwrap();
        }
        Self {
            daemons: BTreeMap::new(),
            servers: BTreeMap::new(),
            environment: Vec::new(),
            directory,
        }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes a server's configuration, with `tables` in place of those of an earlier call.
    pub fn configure(&mut self, name: &str, tables: &str) {
        let root = self.directory.path().display();
        let server = self.servers.entry(name.to_owned()).or_insert_with(|| {
            let [api, peer, http] = [(); 3].map(|()| free_address().to_string());
            let base_config = format!(
                "trust_domain = 'unseal.test'\nname = '{name}'\n\
                 data_dir = '{root}/{name}/data'\nkeys_dir = '{root}/{name}/keys'\n\
                 [listen]\napi = '{api}'\npeer = '{peer}'\nhttp = '{http}'\n\
                 admin_socket = '{root}/admin/{name}.sock'\n"
            );
            Server {
                base_config,
                api,
                http,
            }
        });
        let text = format!("{}{tables}", server.base_config);
        write_secret(&self.path(&format!("config/{name}.toml")), &text);
    }

    /// Starts a server that joins through `member`, and waits until it issues.
    pub fn join(&mut self, name: &str, member: &str, tables: &str) {
        let token = self.json(member, "mintmark token server");
        let (api, pin, token) = (&self.servers[member].api, &token["pin"], &token["token"]);
        let join = format!("[join]\naddress = '{api}'\npin = {pin}\ntoken = {token}\n");
        self.configure(name, &format!("{join}{tables}"));
        self.start(name);
        self.wait_until_issuing(name);
    }

    pub fn start(&mut self, name: &str) {
        self.start_binary(name, mintmark_binary());
    }

    pub fn start_binary(&mut self, name: &str, binary: &Path) {
        let mut command = Command::new(binary);
        command.envs(self.environment.iter().cloned());
        let daemon = Daemon::start_with(command, self.directory.path(), name);
        self.daemons.insert(name.to_owned(), daemon);
    }

    pub fn kill(&mut self, name: &str) {
        self.daemons.remove(name).unwrap().kill();
    }

    pub fn restart(&mut self, name: &str) {
        self.kill(name);
        self.start(name);
    }

    /// Prepares a script in which `mintmark` connects to this server, and `$CONFIG` is its configuration.
    fn shell_on(&self, name: &str, script: &str) -> Command {
        let mut shell = Machine::at(self.directory.path()).shell(&format!("set -e\n{script}"));
        shell
            .envs(self.environment.iter().cloned())
            .env(
                "MINTMARK_SERVER_SOCKET",
                self.path(&format!("admin/{name}.sock")),
            )
            .env("CONFIG", self.path(&format!("config/{name}.toml")));
        shell
    }

    pub fn try_run(&self, name: &str, script: &str) -> Output {
        self.shell_on(name, script).output().unwrap()
    }

    pub fn run(&self, name: &str, script: &str) -> String {
        let output = self.try_run(name, script);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{script}\n{errors}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub fn json(&self, name: &str, command: &str) -> Value {
        serde_json::from_str(&self.run(name, &format!("{command} -o json"))).unwrap()
    }

    /// Asserts that a script fails with a message that has all these parts, and returns its exit code.
    pub fn refuses(&self, name: &str, script: &str, parts: &[&str]) -> i32 {
        let output = self.try_run(name, script);
        let errors = String::from_utf8_lossy(&output.stderr);
        let has_all = parts.iter().all(|part| errors.contains(part));
        assert!(!output.status.success() && has_all, "{script}\n{errors}");
        output.status.code().unwrap()
    }

    pub fn wait_until_success(&self, name: &str, script: &str) {
        eventually(&format!("{name}: {script}"), || {
            self.try_run(name, script).status.success().then_some(())
        });
    }

    pub fn wait_until_issuing(&self, name: &str) {
        self.wait_until_success(name, MINT);
    }

    /// Returns the findings with this ID of `doctor` on this server's machine.
    pub fn findings(&self, name: &str, id: &str) -> Vec<Value> {
        let output = self.try_run(name, "mintmark doctor --config $CONFIG -o json");
        let mut all: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
        all.retain(|finding| finding["id"] == id);
        all
    }

    pub fn wait_for_finding(&self, name: &str, id: &str, severity: &str, text: &str) -> Value {
        eventually(&format!("{severity} {id}: {text}"), || {
            let mut found = self.findings(name, id).into_iter();
            found.find(|one| one["severity"] == severity && one.to_string().contains(text))
        })
    }

    pub fn wait_until_cleared(&self, name: &str, id: &str) {
        eventually(&format!("no problem {id}"), || {
            let found = self.findings(name, id);
            let is_fine = |one: &Value| one["severity"] == "ok" || one["severity"] == "info";
            found.iter().all(is_fine).then_some(())
        });
    }

    /// Waits until the series that starts with this text is above 0.
    pub fn wait_for_metric(&self, name: &str, series: &str) {
        let address = &self.servers[name].http;
        let request = format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n");
        eventually(series, || {
            let text = send_request(address, &request)?.body;
            let mut lines = text.lines();
            let is_set = lines.any(|line| line.starts_with(series) && !line.ends_with(" 0"));
            is_set.then_some(())
        });
    }

    /// Backs up the cluster, and returns the command that restores it.
    pub fn back_up(&self, name: &str) -> String {
        let pin = &self.json(name, "mintmark cluster status")["trust_domain_key_pin"];
        self.run(
            name,
            "mintmark backup create backup.age --recipient $(mintmark backup keygen backup.key -o name)",
        );
        format!(
            "mintmark backup restore backup.age --key-file backup.key --pin {pin} --config $CONFIG --accept-lost-denials"
        )
    }
}

/// A site whose only server is `a`.
impl RestorableServer for Site {
    fn shell(&self, line: &str) -> Command {
        self.shell_on("a", line)
    }

    fn config(&self) -> PathBuf {
        self.path("config/a.toml")
    }

    fn stop(&mut self) {
        self.kill("a");
    }

    fn start(&mut self) {
        self.start_binary("a", mintmark_binary());
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for name in self.servers.keys().filter(|_| std::thread::panicking()) {
            let log = std::fs::read_to_string(self.path(&format!("log/{name}.log")));
            let log = log.unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let last = &lines[lines.len().saturating_sub(25)..];
            eprintln!("--- {name}\n{}", last.join("\n"));
        }
    }
}
