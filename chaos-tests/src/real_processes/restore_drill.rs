//! Checks that bans and the root CA survive a restore, whichever services hold the server's keys.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::cluster::current_uid;
use super::machine::{Machine, RunningProgram};
use super::setup_folder::SetupFolder;
use super::wait::wait_until;

const PATIENCE: Duration = Duration::from_secs(180);
const START_AGENT: &str = "exec mintmark agent run --config \"$PWD/agent.toml\"";

/// The only server of a cluster under an upstream root.
pub trait RestorableServer {
    /// Returns a shell that has the server's credentials, and in which `mintmark` connects to the server.
    fn shell(&self, line: &str) -> Command;
    fn config(&self) -> PathBuf;
    fn stop(&mut self);
    /// Starts the server, without waiting for it.
    fn start(&mut self);

    /// Has the upstream sign a new X.509 authority, and waits until it is active.
    fn renew_authority(&self) {
        run(self, "mintmark authority rotate --kind x509 --wait");
    }
}

fn run(server: &(impl RestorableServer + ?Sized), line: &str) -> String {
    let output = server.shell(line).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{line}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

fn json(server: &impl RestorableServer, line: &str) -> Value {
    serde_json::from_str(&run(server, &format!("{line} -o json"))).unwrap()
}

fn text(value: &Value, key: &str) -> String {
    value.get(key).and_then(Value::as_str).unwrap().to_owned()
}

fn wait_for_success(mut command: Command) {
    wait_until(&format!("{:?}", command.get_args()), PATIENCE, || {
        std::thread::sleep(Duration::from_millis(250));
        command.output().unwrap().status.success().then_some(())
    });
}

fn active_authority(server: &impl RestorableServer) -> String {
    let all = json(server, "mintmark authority list");
    let mut all = all.as_array().unwrap().iter();
    let active = all.find(|one| text(one, "kind") == "x509" && text(one, "state") == "active");
    text(active.unwrap(), "id")
}

/// A node with one workload, whose agent has joined and is stopped.
struct Node {
    machine: Machine,
    agent_id: String,
}

impl Node {
    fn join(server: &impl RestorableServer, folder: &SetupFolder, name: &str) -> Self {
        let directory = folder.path().join(name);
        std::fs::create_dir(&directory).unwrap();
        let machine = Machine::at(&directory);
        let init = text(&json(server, "mintmark token create"), "command");
        let joined = machine.runs(&format!("{init} --dir . -o json"));
        let agent_id = text(&serde_json::from_str(&joined).unwrap(), "id");
        let (domain, _) = agent_id.split_once("/spire/").unwrap();
        let entry = format!("--spiffe-id {domain}/drill/{name} --parent-id {agent_id}");
        let selector = format!("--selector unix:uid:{}", current_uid());
        run(server, &format!("mintmark entry create {entry} {selector}"));
        wait_for_success(machine.shell("mintmark x509 fetch"));
        folder.stop();
        Self { machine, agent_id }
    }

    fn start(&self) -> RunningProgram {
        self.machine.starts(START_AGENT)
    }
}

/// Bans one agent before a backup and another after it, and restores the server onto an empty disk. Both bans must hold,
/// and a third agent must get SVIDs from a new authority under `root`, the absolute path of a PEM file.
///
/// The banned agents are offline until after the restore, so only the restored server can reject them.
pub fn assert_bans_and_root_survive_a_restore(server: &mut impl RestorableServer, root: &str) {
    let folder = SetupFolder::create();
    let [early, late, kept] =
        ["early", "late", "kept"].map(|name| Node::join(server, &folder, name));
    let [key, backup, audit] =
        ["key.txt", "cluster.age", "audit.jsonl"].map(|name| folder.folder(name));

    run(server, &format!("mintmark agent ban {}", early.agent_id));
    let recipient = text(
        &json(server, &format!("mintmark backup keygen {key}")),
        "recipient",
    );
    let created = json(
        server,
        &format!("mintmark backup create {backup} --recipient {recipient}"),
    );
    let pin = text(&created, "trust_domain_key_pin");
    run(server, &format!("mintmark agent ban {}", late.agent_id));
    run(
        server,
        &format!("mintmark audit tail --from 0 -o json >{audit}"),
    );
    let before = active_authority(server);

    server.stop();
    let file = server.config();
    let config: toml::Table = toml::from_str(&std::fs::read_to_string(&file).unwrap()).unwrap();
    let [data, keys] =
        ["data_dir", "keys_dir"].map(|key| config.get(key).unwrap().as_str().unwrap());
    for directory in [data, keys] {
        std::fs::remove_dir_all(directory).unwrap();
    }
    let sources = format!("{backup} --key-file {key} --pin {pin} --audit {audit}");
    run(
        server,
        &format!(
            "mintmark backup restore {sources} --config {}",
            file.display()
        ),
    );
    server.start();
    let (domain, _) = kept.agent_id.split_once("/spire/").unwrap();
    let mint = format!("mintmark jwt mint --spiffe-id {domain}/drill --audience drill");
    wait_for_success(server.shell(&mint));
    let has_local_kek = PathBuf::from(keys).join("kek").exists();
    let services = config.get("kek").and_then(|kek| kek.get("services"));
    assert_eq!(has_local_kek, services.is_none());

    let _agents = [&early, &late, &kept].map(Node::start);
    for node in [&early, &late] {
        let rejection = format!(
            "grep -qF 'has banned the agent {}' started.log",
            node.agent_id
        );
        wait_for_success(node.machine.shell(&rejection));
    }
    server.renew_authority();
    let after = active_authority(server);
    assert_ne!(after, before);
    wait_for_success(kept.machine.shell(&format!(
        "mintmark x509 fetch -o json | grep -q {after} && mintmark x509 fetch --write tls && \
         openssl verify -CAfile {root} -untrusted tls/svid.0.pem tls/svid.0.pem"
    )));
    for node in [&early, &late] {
        node.machine.fails("mintmark x509 fetch");
    }
}
