//! The runbooks are followed to the letter, each in the situation that it is for.
//!
//! A machine is a directory with the files that `mintmark init` wrote. `On **ca2**` selects the
//! machine, `systemctl` starts and stops its server, and `mintmark init --join …` is replaced by
//! the line that the last token command printed. Paths and addresses are mapped to those of the
//! cluster. All other lines run in a shell.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod full_disks;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use chaos_tests::real_processes::cluster::{DaemonCluster, DaemonEnvironment, WAIT_MAX};
use chaos_tests::real_processes::fault::{clock::FakeClock, require};
use chaos_tests::real_processes::guide::indented_lines;
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::{binary, free_address, init_cluster, wait};
use serde_json::Value;

const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];

/// A line of a runbook, and the machines that it is for.
struct Line {
    machines: Vec<usize>,
    text: String,
}

/// Returns the code lines of a runbook. A trailing backslash continues a line.
fn lines(name: &str) -> Vec<Line> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/runbooks");
    let page = std::fs::read_to_string(path.join(name)).unwrap();
    let (mut machines, mut lines) = (Vec::new(), Vec::new());
    for line in page.lines() {
        if let Some(code) = line.strip_prefix("       ") {
            let (machines, text) = (machines.clone(), code.trim().to_owned());
            lines.push(Line { machines, text });
        } else if line.contains("On **ca") {
            let named = line.split("**ca").skip(1);
            machines = named.map(|rest| rest[..1].parse().unwrap()).collect();
        }
    }
    assert!(lines.len() > 1, "{name} has commands");
    lines
}

/// An operator who follows a runbook.
struct Operator {
    cluster: DaemonCluster,
    /// The output of the last token command.
    invitation: String,
    /// The values of the runbook's placeholders in this scenario.
    placeholder_values: BTreeMap<String, String>,
}

impl Operator {
    fn new() -> Self {
        Self {
            cluster: init_cluster::start_cluster(&SERVERS),
            invitation: String::new(),
            placeholder_values: BTreeMap::new(),
        }
    }

    fn config(&self, server: &str) -> PathBuf {
        init_cluster::machine_folder(&self.cluster, server).join("server.toml")
    }

    /// One of the things that a server keeps.
    fn path(&self, name: &str, server: &str) -> PathBuf {
        let state = init_cluster::machine_folder(&self.cluster, server).join("server");
        state.join(name)
    }

    /// Substitutes this server's values into `text`.
    fn substitute_placeholders(&self, text: &str, server: &str) -> String {
        let own = [
            ("/etc/mintmark/server.toml", self.config(server)),
            ("/var/lib/mintmark/data", self.path("data", server)),
            ("/var/lib/mintmark/keys", self.path("keys", server)),
        ];
        let text = own.iter().fold(text.to_owned(), |text, (from, to)| {
            text.replace(from, to.to_str().unwrap())
        });
        let all = self.placeholder_values.iter();
        all.fold(text, |text, (from, to)| text.replace(from, to))
    }

    /// Follows a runbook to its end.
    fn follow(&mut self, name: &str) {
        for line in lines(name) {
            for machine in &line.machines {
                let server = format!("server-{machine}");
                self.does(&line.text, &server);
            }
        }
    }

    fn does(&mut self, text: &str, server: &str) {
        if text.starts_with("mintmark init --join") {
            init_cluster::run_join_line(&self.cluster, server, &self.invitation);
            return self.starts(server);
        }
        if text.starts_with("mintmark init") {
            let line = "mintmark init --trust-domain site.test";
            return init_cluster::run_join_line(&self.cluster, server, line);
        }
        match text.strip_prefix("systemctl ") {
            Some("start mintmark-server" | "enable --now mintmark-server") => self.starts(server),
            Some("stop mintmark-server") => self.stops(server),
            Some("restart mintmark-server") => {
                self.stops(server);
                self.cluster.start(server);
            }
            Some(other) => panic!("systemctl {other} is not known here"),
            None => self.types(text, server),
        }
    }

    fn starts(&mut self, server: &str) {
        // The server may have started with its machine, or may have exited.
        if !self.cluster.is_running(server) {
            self.cluster.exit_status(server);
            self.cluster.start(server);
        }
    }

    fn stops(&mut self, server: &str) {
        if self.cluster.is_running(server) {
            self.cluster.kill(server);
        }
    }

    /// Retries a command until a server responds. A server may have just started, or may not have
    /// noticed a recent fix yet.
    fn types(&mut self, text: &str, server: &str) {
        let text = self.substitute_placeholders(text, server);
        let output = wait::wait_until(&text, WAIT_MAX, || {
            let output = self.shell(&text, server);
            let is_late = matches!(output.status.code(), Some(5 | 8));
            (!is_late).then_some(output)
        });
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{text}: {said}");
        if text.starts_with("mintmark token server") {
            self.invitation = init_cluster::join_line(&self.cluster, server);
        }
    }

    fn shell(&self, text: &str, server: &str) -> Output {
        let own = binary::mintmark_binary()
            .parent()
            .unwrap()
            .display()
            .to_string();
        let path = format!("{own}:{}", std::env::var("PATH").unwrap());
        Command::new("sh")
            .args(["-ec", text])
            .current_dir(self.cluster.directory())
            .env("PATH", path)
            .env("MINTMARK_SERVER_SOCKET", self.path("admin.sock", server))
            .output()
            .unwrap()
    }

    /// Waits until `doctor` on this server has a finding, and returns its advice.
    fn advice(&self, id: &str, server: &str) -> String {
        let doctor = self.substitute_placeholders(
            "mintmark doctor --config /etc/mintmark/server.toml -o json",
            server,
        );
        wait::wait_until(id, WAIT_MAX, || {
            let findings: Vec<Value> =
                serde_json::from_slice(&self.shell(&doctor, server).stdout).ok()?;
            let found = findings.iter().find(|one| one["id"] == id)?;
            Some(found["fix"].as_str()?.to_owned())
        })
    }

    /// Waits until so many members vote, all of them answer, and the workload is served.
    fn wait_until_recovered(&mut self, server: &str, voters: usize) {
        wait::wait_until("all members answer", WAIT_MAX, || {
            let status = self
                .cluster
                .run_json_on(Some(server), &["cluster", "status"])?;
            let members = status["members"].as_array()?;
            let good = |one: &&Value| one["voter"] == true && one["silent"] == false;
            (members.len() == voters && members.iter().filter(good).count() == voters).then_some(())
        });
        self.cluster.wait_until_issuing(Some(server));
        assert!(self.cluster.is_running("agent"));
    }
}

/// Prints the tail of each server's log when a test fails.
impl Drop for Operator {
    #[expect(clippy::print_stderr, reason = "for whoever reads why a test failed")]
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for server in SERVERS {
            let log = self.cluster.log_of(server);
            let last = log.lines().rev().take(12).collect::<Vec<_>>();
            let last: Vec<_> = last.into_iter().rev().collect();
            eprintln!("{server}:\n{}", last.join("\n"));
        }
    }
}

#[test]
fn a_server_is_replaced() {
    let mut operator = Operator::new();
    operator.follow("replace-a-server.md");
    operator.wait_until_recovered("server-1", 3);
}

#[test]
fn a_lost_disk_is_replaced() {
    let mut operator = Operator::new();
    operator.cluster.kill("server-3");
    std::fs::remove_dir_all(operator.path("data", "server-3")).unwrap();
    operator.follow("lost-disk.md");
    operator.wait_until_recovered("server-1", 3);
}

#[test]
fn a_first_server_that_lost_its_disk_creates_no_second_ca_unnoticed() {
    const FIRST: &str = "server-1";
    const RUN: &str = "timeout 30 mintmark server run --config /etc/mintmark/server.toml";
    const INIT: &str = "timeout 30 mintmark init --foreground --dir server-1";
    let refuses = |operator: &Operator, line: &str| {
        let output = operator.shell(&operator.substitute_placeholders(line, FIRST), FIRST);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && said.contains("MM-1015"),
            "{line}: {said}"
        );
    };
    let mut operator = Operator::new();
    operator.stops(FIRST);
    operator.types("rm -r /var/lib/mintmark/data/raft", FIRST);
    refuses(&operator, RUN);
    operator.types("mv /var/lib/mintmark/data unmounted", FIRST);
    refuses(&operator, RUN);
    refuses(&operator, INIT);
    assert_eq!(operator.advice("running", FIRST), "mintmark help MM-1015");

    // A configuration that `init` did not generate has no marker until the operator adds one.
    operator.types("sed -i '/^#/d' /etc/mintmark/server.toml", FIRST);
    operator.starts(FIRST);
    for server in ["server-2", "server-3"] {
        assert!(
            operator
                .advice("other-cluster", server)
                .contains("lost-disk")
        );
    }
    let mark = operator.advice("founding", FIRST);
    operator.types(&mark, FIRST);
    operator.stops(FIRST);
    operator.types("rm -r /var/lib/mintmark/data", FIRST);
    refuses(&operator, RUN);

    for line in lines("lost-disk.md") {
        let server = if line.machines == [3] {
            FIRST
        } else {
            "server-2"
        };
        operator.does(&line.text.replace("remove 3", "remove 1"), server);
    }
    operator.wait_until_recovered("server-2", 3);
}

#[test]
fn the_only_copy_of_a_change_survives_a_reverted_leader() {
    recover_from_a_reverted_leader(&[], &SERVERS);
}

#[test]
fn a_leader_that_is_reverted_to_a_retired_peer_key_stops_issuing() {
    let renew_peer_keys = [
        "mintmark cluster settings --pq full",
        "for _ in $(seq 60); do \
           [ \"$(mintmark audit list --action server.retire-key | grep -c retire-key)\" = 2 ] && exit; sleep 1; \
         done; exit 1",
    ];
    recover_from_a_reverted_leader(&renew_peer_keys, &["server-1", "server-3"]);
}

fn recover_from_a_reverted_leader(lost_commands: &[&str], reporting: &[&str]) {
    let mut operator = Operator::new();
    // A leader remembers what its followers acknowledged, so the follower has to be the one with the good copy.
    while operator.cluster.wait_for_leader(&SERVERS) != "server-1" {
        let leader = operator.cluster.wait_for_leader(&SERVERS);
        operator.does("systemctl restart mintmark-server", &leader);
    }
    operator.stops("server-3");
    let pid = operator.cluster.pid("server-1");
    let copy = format!("kill -STOP {pid}; cp -a /var/lib/mintmark/data copy; kill -CONT {pid}");
    operator.types(&copy, "server-1");
    for command in lost_commands {
        operator.types(command, "server-2");
    }
    let entry = operator.cluster.create_own_entry(Some("server-2")).unwrap();
    operator.cluster.append_log_entry(Some("server-2"));
    operator.stops("server-2");
    operator.stops("server-1");
    operator.types(
        "rm -r /var/lib/mintmark/data; mv copy /var/lib/mintmark/data",
        "server-1",
    );
    operator.starts("server-1");
    operator.starts("server-3");
    let mint = "mintmark jwt mint --spiffe-id spiffe://site.test/web --audience test";
    operator.types(mint, "server-1");
    operator.starts("server-2");
    for server in reporting {
        assert!(
            operator
                .advice("lost-commits", server)
                .contains("reverted-disk")
        );
    }
    assert!(!operator.shell(mint, "server-1").status.success());
    operator.follow("reverted-disk.md");
    operator.follow("split-cluster.md");
    operator.wait_until_recovered("server-2", 3);
    operator.types(&format!("mintmark entry show {entry}"), "server-2");
}

#[test]
fn a_lost_majority_is_given_up() {
    let mut operator = Operator::new();
    for server in ["server-1", "server-3"] {
        operator.cluster.kill(server);
    }
    operator.follow("lost-majority.md");
    operator.wait_until_recovered("server-2", 1);
}

#[test]
fn servers_that_were_given_up_and_return_are_found_by_both_sides_and_join_again() {
    let mut operator = Operator::new();
    for server in ["server-1", "server-3"] {
        operator.cluster.kill(server);
    }
    operator.follow("lost-majority.md");
    operator.wait_until_recovered("server-2", 1);
    for server in ["server-1", "server-3"] {
        operator.cluster.start(server);
    }
    for (server, stop) in [
        ("server-1", "stop the server #"),
        ("server-2", "stop the server on server-"),
    ] {
        let findings = wait::wait_until("both sides tell", WAIT_MAX, || {
            let output = operator.shell("mintmark doctor --fail-on critical -o json", server);
            let findings: Vec<Value> = serde_json::from_slice(&output.stdout).ok()?;
            let is_told = findings.iter().any(|one| one["id"] == "split");
            is_told.then_some(findings)
        });
        let fixes = findings.iter().filter_map(|one| one["fix"].as_str());
        let fixes: Vec<&str> = fixes.collect();
        assert!(fixes.iter().any(|fix| fix.starts_with(stop)), "{fixes:?}");
        let worse = fixes.iter().find(|fix| fix.contains("cluster remove"));
        assert_eq!(worse, None, "{server}");
        assert!(operator.cluster.log_of(server).contains("two clusters"));
    }
    operator.follow("split-cluster.md");
    operator.wait_until_recovered("server-2", 3);
}

/// Restarts these daemons with their clocks ahead until they have issued an SVID, and then with the correct time.
fn run_ahead(cluster: &mut DaemonCluster, daemons: &[&str], hours: i64) {
    let clock = require(FakeClock::create(cluster.directory()));
    clock.set_offset(hours * 3_600);
    let restart = |cluster: &mut DaemonCluster, environment: &dyn Fn() -> DaemonEnvironment| {
        for name in daemons {
            cluster.kill(name);
        }
        for name in daemons {
            cluster.set_environment(name, environment());
            cluster.start(name);
        }
    };
    restart(cluster, &|| clock.environment());
    let mint = [
        "jwt",
        "mint",
        "--spiffe-id",
        "spiffe://site.test/a",
        "--audience",
        "a",
    ];
    cluster.run_json_until_success(None, &mint);
    restart(cluster, &DaemonEnvironment::default);
}

#[test]
fn the_time_of_three_servers_is_reset_and_a_token_node_returns() {
    let mut operator = Operator::new();
    run_ahead(&mut operator.cluster, &SERVERS, 365 * 24);
    operator.follow("wrong-clock.md");
    operator.wait_until_recovered("server-1", 3);
    let entry = operator.cluster.create_own_entry(None).unwrap();
    operator.cluster.wait_until_entry_served(&entry);
}

#[test]
fn the_time_of_a_single_server_is_reset_as_doctor_advises() {
    let mut cluster = init_cluster::start_cluster(&["server-1"]);
    let server = Machine::at(&init_cluster::machine_folder(&cluster, "server-1"));
    // The authority survives the first offset, gets a successor in the second, and expires in the third.
    for hours in [2, 13, 365 * 24] {
        run_ahead(&mut cluster, &["server-1", "agent"], hours);
        let fix = server.is_told("clock", "critical");
        cluster.stop("server-1");
        server.runs(&fix);
        cluster.start("server-1");
        cluster.wait_until_issuing(None);
        let entry = cluster.create_own_entry(None).unwrap();
        cluster.wait_until_entry_served(&entry);
    }
}

/// Makes a backup, and learns the pin that belongs to it.
fn backs_up(operator: &mut Operator) {
    for line in [
        "mintmark backup keygen backup-key.txt",
        "mintmark backup create cluster.age --recipient $(grep -o 'age1.*' backup-key.txt)",
    ] {
        operator.types(line, "server-1");
    }
    let status = operator
        .cluster
        .run_json_until_success(None, &["cluster", "status"]);
    let pin = status["trust_domain_key_pin"].as_str().unwrap().to_owned();
    operator.placeholder_values.insert("PIN".to_owned(), pin);
}

#[test]
fn a_mistaken_deletion_is_undone() {
    let mut operator = Operator::new();
    let entry = operator.cluster.create_own_entry(None).unwrap();
    operator.cluster.wait_until_entry_served(&entry);
    backs_up(&mut operator);
    operator.cluster.delete_entry(&entry);
    let lines = indented_lines("docs/guides/backup.md", "Undo a mistaken deletion");
    assert_eq!(lines.len(), 3, "{lines:?}");
    for line in lines {
        operator.types(&line, "server-1");
    }
    operator.cluster.wait_until_entry_served(&entry);
    operator.wait_until_recovered("server-1", 3);
}

#[test]
fn a_cluster_is_restored() {
    let mut operator = Operator::new();
    backs_up(&mut operator);
    operator.types(
        "mintmark audit tail --from 0 -o json >copy.jsonl",
        "server-1",
    );
    for server in SERVERS {
        operator.cluster.kill(server);
    }
    // The copy of the log is one that lay on another machine.
    operator
        .placeholder_values
        .insert("audit.jsonl".to_owned(), "copy.jsonl".to_owned());
    operator.follow("restore.md");
    operator.wait_until_recovered("server-1", 1);
}

#[test]
fn all_servers_move() {
    let mut operator = Operator::new();
    let servers = operator.cluster.endpoints().servers.clone();
    let ip = |address: &str| address.rsplit_once(':').unwrap().0.to_owned();
    for (number, server) in (1..).zip(&servers) {
        let new = ip(&free_address::free_address().to_string());
        let all = &mut operator.placeholder_values;
        if number == 1 {
            all.insert("OLD_ADDRESS_OF_CA1".to_owned(), ip(&server.api));
            all.insert("NEW_ADDRESS_OF_CA1".to_owned(), new.clone());
        }
        all.insert(format!("OLD_ADDRESS of {number}"), ip(&server.api));
        all.insert(format!("NEW_ADDRESS of {number}"), new);
    }
    for line in lines("new-addresses.md") {
        for machine in line.machines {
            let server = format!("server-{machine}");
            let own = ["OLD", "NEW"].iter().fold(line.text.clone(), |text, age| {
                let address = format!("{age}_ADDRESS");
                text.replace(&format!("{address}:"), &format!("{address} of {machine}:"))
            });
            operator.does(&own, &server);
        }
    }
    operator.wait_until_recovered("server-1", 3);
}

#[test]
fn a_full_disk_gets_room() {
    let mut operator = Operator::new();
    operator.cluster.kill("server-3");
    let largest = |folder: &Path| {
        let files = std::fs::read_dir(folder.join("raft")).unwrap();
        files
            .map(Result::unwrap)
            // The journal is preallocated, and the other files would take long to reach its size.
            .filter(|file| file.file_name() != "log.journal")
            .map(|file| file.metadata().unwrap().len())
            .max()
            .unwrap()
    };
    // In units of 512 bytes; a write beyond it fails, as on a disk without room.
    let limit = largest(&operator.path("data", "server-3")) / 512 + 64;
    let wrapper = [
        "sh",
        "-c",
        &format!("trap '' XFSZ; ulimit -f {limit}; exec \"$@\""),
        "sh",
    ];
    operator.cluster.set_environment(
        "server-3",
        DaemonEnvironment {
            wrapper: wrapper.map(str::to_owned).to_vec(),
            ..DaemonEnvironment::default()
        },
    );
    operator.cluster.start("server-3");
    operator
        .cluster
        .wait_until_daemon_ends("server-3", |cluster| {
            let _ = cluster.try_append_log_entry(Some("server-1"));
        });
    operator
        .cluster
        .set_environment("server-3", DaemonEnvironment::default());
    operator.follow("full-disk.md");
    operator.wait_until_recovered("server-1", 3);
}

#[test]
fn a_machine_restarts() {
    let mut operator = Operator::new();
    operator.follow("maintenance.md");
    operator.wait_until_recovered("server-3", 3);
}

#[test]
fn a_cluster_gets_new_keys_after_a_compromise() {
    let mut operator = Operator::new();
    let status = |operator: &Operator| {
        let status = operator
            .cluster
            .run_json_on(Some("server-1"), &["cluster", "status"]);
        status.unwrap()
    };
    let active = |operator: &Operator| -> Vec<String> {
        let listed = operator
            .cluster
            .run_json_on(Some("server-1"), &["authority", "list"])
            .unwrap();
        let all = listed.as_array().unwrap();
        let usable = all
            .iter()
            .filter(|one| one["state"] == "active" || one["state"] == "old");
        usable
            .map(|one| one["id"].as_str().unwrap().to_owned())
            .collect()
    };
    let before = status(&operator);
    let known = active(&operator);
    assert_eq!(known.len(), 2);
    let cluster = &mut operator.cluster;
    let agents = cluster.agents();
    let alias = format!("spiffe://{}/node/off", cluster.endpoints().trust_domain);
    cluster.prepare_agent_as("agent-2", &alias);
    cluster.start("agent-2");
    cluster.wait_for_new_agent(&agents);
    wait::wait_until("both agents have acknowledged", WAIT_MAX, || {
        let findings = machine(&operator).findings();
        findings
            .iter()
            .any(|one| one["what"] == "all agents are connected (2)")
            .then_some(())
    });
    operator.cluster.kill("agent-2");
    operator.cluster.kill("server-3");
    operator.cluster.wait_for_leader(&SERVERS[..2]);
    operator.follow("compromise.md");
    let after = status(&operator);
    assert_ne!(
        after["trust_domain_key_pin"],
        before["trust_domain_key_pin"]
    );
    assert_eq!(after["trust_domain_key_outdated"], false);
    skipped_node_returns_with_the_new_pin(&mut operator);
    assert!(active(&operator).iter().all(|one| !known.contains(one)));
    // The certificates are on disk too.
    for server in ["server-2", "server-1"] {
        operator.stops(server);
        operator.cluster.start(server);
        operator.wait_until_recovered(server, 2);
    }
    // The agent's configuration pins the old key, which is reported as outdated.
    assert_eq!(
        status(&operator)["outdated_pins"].as_array().unwrap().len(),
        1
    );
}

fn machine(operator: &Operator) -> Machine {
    Machine::at(&init_cluster::machine_folder(&operator.cluster, "server-1"))
}

fn skipped_node_returns_with_the_new_pin(operator: &mut Operator) {
    let (server, cluster) = (machine(operator), &mut operator.cluster);
    let findings = server.findings();
    let stranded = findings.iter().find(|one| one["id"] == "stranded").unwrap();
    assert!(
        stranded["what"]
            .as_str()
            .unwrap()
            .ends_with(": node/off (offline)"),
        "{stranded}"
    );
    cluster.start("agent-2");
    wait::wait_until("the agent reports the remedy", WAIT_MAX, || {
        cluster
            .log_of("agent-2")
            .contains("Set trust_domain_key")
            .then_some(())
    });
    let pin = stranded["fix"].as_str().unwrap().split('"').nth(1).unwrap();
    cluster.edit_config("agent-2", |text| {
        let old = text
            .lines()
            .find(|line| line.starts_with("trust_domain_key"));
        text.replace(old.unwrap(), &format!("trust_domain_key = \"{pin}\""))
    });
    cluster.stop("agent-2");
    cluster.start("agent-2");
    server.is_rid_of("stranded");
    server.is_rid_of("agents");
}
