//! A cluster of individually started daemons, and the invariants that must hold whenever it is up.
//!
//! `mintmark dev` makes the directory and is gone then, or `site` lays it out by hand. Each daemon may run
//! inside something (a network namespace, a preloaded library) that its test chose. When daemons are killed is in
//! `kill_moment`.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use mintmark_identity::clock::{Clock, SystemClock};
use serde_json::Value;

use super::acknowledged::AcknowledgedState;
use super::daemon::Daemon;
use super::dev::{Endpoints, send_signal};
use super::fresh_reads::FreshReader;
use super::svid_collector::{CollectedSvid, SvidCollector};
use super::wait;

mod guarantees;

/// How long anything may take on a busy machine. Not a promise about speed.
pub const WAIT_MAX: Duration = Duration::from_secs(60);
/// An unused UID: entries for it grow the log without causing issuance.
const NOBODY: u32 = 4242;

/// The environment in which a daemon runs.
#[derive(Debug, Clone, Default)]
pub struct DaemonEnvironment {
    /// A command that runs the daemon's command as the same process, such as `nsenter`.
    pub wrapper: Vec<String>,
    /// Variables of its environment.
    pub environment: BTreeMap<String, String>,
}

impl DaemonEnvironment {
    /// Builds a command, without arguments, that runs `program` in this environment.
    pub fn around(&self, program: &Path) -> Command {
        let mut command = match self.wrapper.split_first() {
            None => Command::new(program),
            Some((first, rest)) => {
                let mut wrapper = Command::new(first);
                wrapper.args(rest).arg(program);
                wrapper
            }
        };
        command.envs(&self.environment);
        command
    }
}

/// The number of the user who runs the tests.
pub fn current_uid() -> u32 {
    std::fs::metadata("/proc/self").unwrap().uid()
}

fn texts(words: &[String]) -> Vec<&str> {
    words.iter().map(String::as_str).collect()
}

/// A directory whose name is short enough for Unix sockets.
pub(super) fn short_temporary_directory() -> tempfile::TempDir {
    tempfile::Builder::new().prefix("mm").tempdir().unwrap()
}

#[derive(Debug)]
pub struct DaemonCluster {
    binary: PathBuf,
    /// Binaries of daemons that do not run the same as the others.
    installed: BTreeMap<String, PathBuf>,
    surroundings: BTreeMap<String, DaemonEnvironment>,
    directory: PathBuf,
    endpoints: Endpoints,
    daemons: BTreeMap<String, Daemon>,
    collector: Option<SvidCollector>,
    made: u64,
    vkey: Option<String>,
    pub ledger: AcknowledgedState,
    /// Whether SVIDs live longer than twice any restart, so that a workload must never be without.
    pub outlives_restarts: bool,
    _temporary: tempfile::TempDir,
}

impl DaemonCluster {
    /// Makes a cluster with the arguments of `mintmark dev`, and stops it.
    pub fn create(binary: &Path, arguments: &[&str]) -> Self {
        let temporary = short_temporary_directory();
        let directory = temporary.path().to_owned();
        let log = std::fs::File::create(directory.join("dev.log")).unwrap();
        let mut dev = Command::new(binary)
            .args(["dev", "--dir"])
            .arg(&directory)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        let file = directory.join("endpoints.json");
        let text = wait::wait_until("a cluster is made", WAIT_MAX, || {
            if let Some(status) = dev.try_wait().unwrap() {
                let said = std::fs::read_to_string(directory.join("dev.log")).unwrap();
                panic!("mintmark dev ended with {status}:\n{said}");
            }
            std::fs::read_to_string(&file).ok()
        });
        send_signal(dev.id(), "INT");
        wait::wait_until("mintmark dev ends", WAIT_MAX, || dev.try_wait().unwrap());
        std::fs::write(&file, &text).unwrap();
        Self::from_directory(binary, temporary)
    }

    /// A cluster of which no daemon was started yet, by the `endpoints.json` in its directory.
    pub(super) fn from_directory(binary: &Path, temporary: tempfile::TempDir) -> Self {
        let directory = temporary.path().to_owned();
        let text = std::fs::read(directory.join("endpoints.json")).unwrap();
        Self {
            binary: binary.to_owned(),
            installed: BTreeMap::new(),
            surroundings: BTreeMap::new(),
            directory,
            endpoints: serde_json::from_slice(&text).unwrap(),
            daemons: BTreeMap::new(),
            collector: None,
            made: 0,
            vkey: None,
            ledger: AcknowledgedState::default(),
            outlives_restarts: true,
            _temporary: temporary,
        }
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Where everything is.
    pub fn endpoints(&self) -> &Endpoints {
        &self.endpoints
    }

    /// Changes the configuration of a daemon for its next start.
    pub fn edit_config(&self, name: &str, change: impl FnOnce(String) -> String) {
        let file = self.directory.join("config").join(format!("{name}.toml"));
        let text = std::fs::read_to_string(&file).unwrap();
        std::fs::write(&file, change(text)).unwrap();
    }

    /// Puts another binary in place for a daemon, from its next start on.
    pub fn set_daemon_binary(&mut self, name: &str, binary: &Path) {
        self.installed.insert(name.to_owned(), binary.to_owned());
    }

    /// Runs the commands of another binary from now on; daemons keep the one that they have.
    pub fn set_command_binary(&mut self, binary: &Path) {
        for name in self.daemons.keys() {
            let before = self.installed.entry(name.clone());
            before.or_insert_with(|| self.binary.clone());
        }
        binary.clone_into(&mut self.binary);
    }

    /// Sets a daemon's environment, effective from its next start.
    pub fn set_environment(&mut self, name: &str, surroundings: DaemonEnvironment) {
        self.surroundings.insert(name.to_owned(), surroundings);
    }

    /// Starts a daemon. One that ran before has to be gone.
    pub fn start(&mut self, name: &str) {
        let surroundings = self.surroundings.get(name).cloned().unwrap_or_default();
        let binary = self.installed.get(name).unwrap_or(&self.binary);
        let program = surroundings.around(binary);
        let daemon = Daemon::start_with(program, &self.directory, name);
        let before = self.daemons.insert(name.to_owned(), daemon);
        assert!(before.is_none(), "{name} runs already");
    }

    /// Kills a daemon from outside.
    pub fn kill(&mut self, name: &str) {
        self.daemons.remove(name).unwrap().kill();
    }

    /// Kills every daemon.
    pub fn kill_all(&mut self) {
        self.daemons.clear();
    }

    /// Whether a daemon runs.
    pub fn is_running(&mut self, name: &str) -> bool {
        self.daemons.get_mut(name).is_some_and(Daemon::is_running)
    }

    /// Returns the daemon's exit status if it has exited. It can then be restarted.
    pub fn exit_status(&mut self, name: &str) -> Option<ExitStatus> {
        let status = self.daemons.get_mut(name)?.exit_status()?;
        self.daemons.remove(name);
        Some(status)
    }

    /// The process id of a daemon that runs.
    pub fn pid(&self, name: &str) -> u32 {
        self.daemons[name].pid()
    }

    /// Lets a daemon drain and end.
    pub fn stop(&mut self, name: &str) {
        self.daemons.remove(name).unwrap().stop();
    }

    /// Returns the contents of a daemon's log.
    pub fn log_of(&self, name: &str) -> String {
        let file = self.directory.join("log").join(format!("{name}.log"));
        std::fs::read_to_string(file).unwrap_or_default()
    }

    /// Takes away all that a daemon has on disk.
    pub fn delete_data(&mut self, name: &str) {
        assert!(!self.daemons.contains_key(name), "{name} runs");
        for kind in ["data", "keys"] {
            let folder = self.directory.join(kind).join(name);
            if folder.exists() {
                std::fs::remove_dir_all(folder).unwrap();
            }
        }
    }

    /// Clears the acknowledged state, for a cluster that is being recreated.
    pub fn clear_ledger(&mut self) {
        self.ledger = AcknowledgedState::default();
        self.vkey = None;
    }

    /// Gives a wiped agent, or a further one, the configuration and the token to attest with.
    pub fn prepare_agent(&mut self, name: &str) {
        self.prepare_agent_as(name, &self.endpoints.node_alias());
    }

    /// Like [`Self::prepare_agent`], with the given node alias.
    pub fn prepare_agent_as(&self, name: &str, alias: &str) {
        let token = self.run_json_until_success(None, &["token", "generate", "--spiffe-id", alias]);
        let config = self.directory.join("config");
        let token = token["token"].as_str().unwrap();
        std::fs::write(config.join(format!("{name}.token")), token).unwrap();
        let text = std::fs::read_to_string(config.join("agent.toml")).unwrap();
        let own = text
            .replace("data/agent\"", &format!("data/{name}\""))
            .replace("keys/agent\"", &format!("keys/{name}\""))
            .replace("agent.token", &format!("{name}.token"))
            .replace("admin/agent.sock", &format!("admin/{name}.sock"))
            .replace("public/api.sock", &format!("public/{name}.sock"));
        if name != "agent" {
            std::fs::write(config.join(format!("{name}.toml")), own).unwrap();
        }
    }

    /// Starts a further agent and waits until it is attested. Returns its SPIFFE ID.
    pub fn start_new_agent(&mut self, name: &str) -> String {
        let before = self.agents();
        self.prepare_agent(name);
        self.start(name);
        self.wait_for_new_agent(&before)
    }

    /// The attested agents.
    pub fn agents(&self) -> BTreeSet<String> {
        let listed = self.run_json_until_success(None, &["agent", "list"]);
        let ids = listed.as_array().unwrap().iter();
        ids.map(|agent| agent["id"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Waits for an agent that has an SVID and is not among these.
    pub fn wait_for_new_agent(&self, before: &BTreeSet<String>) -> String {
        wait::wait_until("another agent attests", WAIT_MAX, || {
            let listed = self.run_json(&["agent", "list"])?;
            let listed = listed.as_array().unwrap();
            let new = listed.iter().find(|agent| {
                let id = agent["id"].as_str().unwrap();
                !before.contains(id) && agent["x509_svid_serial_number"] != ""
            });
            new.map(|agent| agent["id"].as_str().unwrap().to_owned())
        })
    }

    /// The socket of an agent.
    pub fn socket(&self, agent: &str) -> PathBuf {
        let name = if agent == "agent" { "api" } else { agent };
        self.directory.join("public").join(format!("{name}.sock"))
    }

    /// Runs a command against the cluster; `None` when it fails.
    pub fn run_json(&self, arguments: &[&str]) -> Option<Value> {
        self.run_json_on(None, arguments)
    }

    /// Runs a command against one server, if one is named; `None` when it fails.
    pub fn run_json_on(&self, server: Option<&str>, arguments: &[&str]) -> Option<Value> {
        let output = self.run(server, arguments)?;
        if output.is_empty() {
            // Some commands have nothing to say but that they are done.
            return Some(Value::Null);
        }
        Some(serde_json::from_str(&output).unwrap())
    }

    fn run(&self, server: Option<&str>, arguments: &[&str]) -> Option<String> {
        let output = self.output(server, arguments);
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr);
            eprintln!("{arguments:?}: {said}");
            return None;
        }
        Some(String::from_utf8(output.stdout).unwrap())
    }

    fn output(&self, server: Option<&str>, arguments: &[&str]) -> Output {
        let mut command = Command::new(&self.binary);
        command.args(arguments).args(["-o", "json"]);
        if let Some(server) = server {
            let socket = self.admin_socket(server);
            command.arg("--server-socket").arg(socket);
        }
        command
            .env("MINTMARK_DIR", &self.directory)
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }

    pub fn admin_socket(&self, server: &str) -> PathBuf {
        self.directory.join("admin").join(format!("{server}.sock"))
    }

    /// Runs a command until it succeeds.
    pub fn run_json_until_success(&self, server: Option<&str>, arguments: &[&str]) -> Value {
        wait::wait_until(&format!("{arguments:?}"), WAIT_MAX, || {
            self.run_json_on(server, arguments)
        })
    }

    /// Makes an entry that gives this process an SVID.
    pub fn create_own_entry(&mut self, server: Option<&str>) -> Option<String> {
        self.make_entry_for(current_uid(), server)
    }

    /// Appends to the log by creating an entry that matches no workload.
    pub fn append_log_entry(&mut self, server: Option<&str>) {
        let _ = self.try_append_log_entry(server);
    }

    /// The same; its id, if it was acknowledged.
    pub fn try_append_log_entry(&mut self, server: Option<&str>) -> Option<String> {
        self.make_entry_for(NOBODY, server)
    }

    /// Makes the entry by which this user is the workload of the endpoints.
    pub(super) fn create_workload_entry(&mut self) {
        let id = "workload";
        let spiffe_id = self.endpoints.workload_spiffe_id.clone();
        let arguments = self.entry(id, &spiffe_id, current_uid());
        self.run_json_until_success(None, &texts(&arguments));
        self.ledger.entries.insert(id.to_owned());
    }

    fn make_entry_for(&mut self, uid: u32, server: Option<&str>) -> Option<String> {
        let (id, arguments) = self.next_entry(uid);
        self.run_json_on(server, &texts(&arguments))?;
        self.ledger.entries.insert(id.clone());
        Some(id)
    }

    /// The command that makes one more entry, and its id.
    fn next_entry(&mut self, uid: u32) -> (String, Vec<String>) {
        self.made += 1;
        let id = format!("entry-{}", self.made);
        let spiffe_id = format!("spiffe://{}/{id}", self.endpoints.trust_domain);
        let arguments = self.entry(&id, &spiffe_id, uid);
        (id, arguments)
    }

    fn entry(&self, id: &str, spiffe_id: &str, uid: u32) -> Vec<String> {
        let parent = self.endpoints.node_alias();
        let selector = format!("unix:uid:{uid}");
        let words = [
            "entry",
            "create",
            "--entry-id",
            id,
            "--spiffe-id",
            spiffe_id,
        ];
        let more = ["--parent-id", &parent, "--selector", &selector];
        [&words[..], &more]
            .concat()
            .iter()
            .map(|word| (*word).to_owned())
            .collect()
    }

    /// Requests a change and a signature from a server that must reject both. Returns the errors.
    ///
    /// # Panics
    /// When it does one of them.
    pub fn errors_of_change_and_signature(&mut self, server: &str) -> [String; 2] {
        let (entry, create) = self.next_entry(NOBODY);
        let minted = format!("spiffe://{}/refused/{entry}", self.endpoints.trust_domain);
        let mint = ["x509", "mint", "--spiffe-id", &minted];
        let this = &*self;
        std::thread::scope(|scope| {
            let changed = scope.spawn(|| this.fails(server, &texts(&create)));
            let signed = scope.spawn(|| this.fails(server, &mint));
            [changed, signed].map(|asked| asked.join().unwrap())
        })
    }

    /// Runs a command that must fail, and returns its stderr.
    fn fails(&self, server: &str, arguments: &[&str]) -> String {
        let output = self.output(Some(server), arguments);
        assert!(!output.status.success(), "{server} did {arguments:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    /// Returns a client for fresh reads of entries from `server`.
    pub fn fresh_reader(&self, server: &str) -> FreshReader {
        FreshReader::at(&self.admin_socket(server))
    }

    /// Calls `provoke` repeatedly until the daemon exits.
    ///
    /// # Panics
    /// If the daemon keeps running.
    pub fn wait_until_daemon_ends(
        &mut self,
        name: &str,
        mut provoke: impl FnMut(&mut Self),
    ) -> ExitStatus {
        let begin = Instant::now();
        loop {
            if let Some(status) = self.exit_status(name) {
                return status;
            }
            assert!(begin.elapsed() < WAIT_MAX, "{name} goes on");
            provoke(self);
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits until one of these servers reports that it is the leader, and returns it.
    pub fn wait_for_leader(&self, among: &[&str]) -> String {
        let leads = |server: &&&str| {
            let status = self.run_json_on(Some(server), &["cluster", "status"]);
            status.is_some_and(|status| status["role"] == "leader")
        };
        wait::wait_until("a server leads", WAIT_MAX, || {
            among.iter().find(leads).map(|leader| (*leader).to_owned())
        })
    }

    /// Deletes an entry. It is no longer expected to exist, even if the deletion was not
    /// acknowledged.
    pub fn delete_entry(&mut self, id: &str) {
        self.ledger.entries.remove(id);
        if self.run_json(&["entry", "delete", id]).is_some() {
            self.ledger.deleted.insert(id.to_owned());
        }
    }

    /// Follows the agent as a workload does.
    pub fn start_workload(&mut self) {
        self.collector = Some(SvidCollector::follow(&self.socket("agent")));
        wait::wait_until("the workload has an SVID", WAIT_MAX, || {
            (!self.collected_svids().is_empty()).then_some(())
        });
    }

    /// The workload that follows the agent, if there is one.
    pub fn workload(&self) -> Option<&SvidCollector> {
        self.collector.as_ref()
    }

    /// Every SVID that the workload was given.
    pub fn collected_svids(&self) -> Vec<CollectedSvid> {
        self.collector
            .as_ref()
            .map_or_else(Vec::new, SvidCollector::collected_svids)
    }

    /// Fetches SVIDs from the agent once.
    ///
    /// # Errors
    /// Why it gives nothing.
    pub fn fetch_svids(&self) -> Result<Vec<CollectedSvid>, String> {
        self.collector.as_ref().unwrap().fetch_once()
    }

    /// Waits until the workload was given an SVID for an entry.
    pub fn wait_until_entry_served(&self, entry: &str) {
        let wanted = format!("spiffe://{}/{entry}", self.endpoints.trust_domain);
        wait::wait_until("the workload gets an SVID", WAIT_MAX, || {
            self.collected_svids()
                .iter()
                .any(|one| one.spiffe_id == wanted)
                .then_some(())
        });
    }

    /// Waits until a server issues again, and makes it do so.
    pub fn wait_until_issuing(&mut self, server: Option<&str>) {
        self.made += 1;
        let id = format!(
            "spiffe://{}/minted/{}",
            self.endpoints.trust_domain, self.made
        );
        let minted = self.run_json_until_success(server, &["x509", "mint", "--spiffe-id", &id]);
        let held = super::acknowledged::parse_minted_svid(&minted, SystemClock.now());
        self.ledger.add_svids([held.unwrap()]);
    }
}
