//! The runbooks for workloads and agents, and the production checklist, run as written.
//!
//! A machine is a directory that `init --dir` sets up. `On **NAME**` selects the machine, whose
//! commands can reach only its own daemon.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::fs::File;
use std::process::{Child, Command, Stdio};

use chaos_tests::real_processes::cluster::{WAIT_MAX, current_uid};
use chaos_tests::real_processes::{binary, free_address, wait};

const NO_IDENTITY: &str = include_str!("../../../docs/runbooks/no-identity.md");
const AGENT_OFFLINE: &str = include_str!("../../../docs/runbooks/agent-offline.md");
const CHECKLIST: &str = include_str!("../../../docs/production.md");

const SERVER: &str = "ca1";
const NODE: &str = "web-1";
/// The exit code of `doctor` when it has findings.
const FINDINGS: i32 = 8;

/// One server and one node.
struct Site {
    directory: tempfile::TempDir,
    daemons: Vec<Child>,
    address: String,
    pin: String,
}

impl Site {
    fn start() -> Self {
        let [api, peer] = free_address::free_address_pair();
        let mut site = Self {
            // Socket paths must be short.
            directory: tempfile::tempdir_in("/tmp").unwrap(),
            daemons: Vec::new(),
            address: api.to_string(),
            pin: String::new(),
        };
        let init = "mintmark init --trust-domain example.org";
        site.spawn(
            SERVER,
            &format!("{init} --address {api} --peer-address {peer}"),
        );
        let status = site.wait_for(SERVER, "mintmark cluster status", "issuing");
        let (_, rest) = status.split_once("join pin").unwrap();
        site.pin = rest.split_whitespace().next().unwrap().to_owned();
        // The first join uses the same two commands as a rejoin.
        for (machine, line) in steps(AGENT_OFFLINE) {
            if line.contains("token") {
                site.step(machine, line);
            }
        }
        site
    }

    fn command(&self, machine: &str, line: &str) -> Command {
        let line = line
            .replace("ca1.example.org:8081", &self.address)
            .replace("PIN", &self.pin)
            .replace("PID", &std::process::id().to_string())
            .replace("user:www-data", &format!("uid:{}", current_uid()));
        let root = self.directory.path();
        let mut command = Command::new(binary::mintmark_binary());
        command
            .args(line.strip_prefix("mintmark ").unwrap().split(' '))
            .current_dir(root)
            .env_clear()
            .env("HOME", root)
            .env("MINTMARK_DIR", root.join(machine));
        command
    }

    /// Runs an `init` line in the foreground, with the latest token as its input.
    fn spawn(&mut self, machine: &str, line: &str) {
        let root = self.directory.path();
        let log = File::create(root.join(format!("{machine}.log"))).unwrap();
        let token = File::open(root.join("token")).map_or_else(|_| Stdio::null(), Stdio::from);
        let mut command = self.command(machine, &format!("{line} --foreground --dir {machine}"));
        command
            .stdin(token)
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        self.daemons.push(command.spawn().unwrap());
    }

    /// Returns a command's exit code and all of its output.
    fn run(&self, machine: &str, line: &str) -> (i32, String) {
        let output = self.command(machine, line).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.code().unwrap(), text)
    }

    /// Repeats a command until it succeeds and prints `expected`.
    fn wait_for(&self, machine: &str, line: &str, expected: &str) -> String {
        wait::wait_until(line, WAIT_MAX, || {
            let (code, text) = self.run(machine, line);
            (code == 0 && text.contains(expected)).then_some(text)
        })
    }

    /// Runs one line of a page, and returns its output.
    fn step(&mut self, machine: &str, line: &str) -> String {
        let root = self.directory.path().to_owned();
        if line.starts_with("journalctl ") {
            return std::fs::read_to_string(root.join(format!("{machine}.log"))).unwrap();
        }
        if line.starts_with("mintmark agent init ") {
            self.spawn(machine, line);
            std::fs::remove_file(root.join("token")).unwrap();
            return self.wait_for(machine, "mintmark doctor", "connected to");
        }
        let (code, text) = if line.starts_with("mintmark token create ") {
            self.run(machine, &format!("{line} --write token"))
        } else {
            self.run(machine, line)
        };
        let has_findings = code == FINDINGS && line.starts_with("mintmark doctor");
        assert!(code == 0 || has_findings, "{line}: {text}");
        text
    }

    fn follow(&mut self, page: &str) -> String {
        let steps = steps(page).into_iter();
        steps
            .map(|(machine, line)| self.step(machine, line))
            .collect()
    }

    fn register(&mut self, node: &str) {
        let create = "mintmark entry create --spiffe-id spiffe://example.org/web";
        let parent = format!("--parent-id spiffe://example.org/node/{node}");
        self.step(
            SERVER,
            &format!("{create} {parent} --selector unix:user:www-data"),
        );
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}

/// Returns the code lines of a page, each with its machine.
fn steps(page: &str) -> Vec<(&str, &str)> {
    let (mut machine, mut steps) = (SERVER, Vec::new());
    for line in page.lines() {
        if line.starts_with("    ") {
            steps.push((machine, line.trim()));
        } else if let Some((_, rest)) = line.split_once("On **") {
            machine = rest.split_once("**").unwrap().0;
        }
    }
    steps
}

#[test]
fn a_workload_with_a_mistyped_parent_gets_its_identity() {
    let mut site = Site::start();
    site.register("web-2");
    let printed = site.follow(NO_IDENTITY);
    let verdict = "no attested node is authorized to serve it";
    assert!(printed.contains(verdict), "{printed}");
    assert!(NO_IDENTITY.contains(verdict));
    site.wait_for(NODE, "mintmark explain --pid PID", "this node serves");
    site.wait_for(NODE, "mintmark x509 fetch", "spiffe://example.org/web");
}

#[test]
fn explain_names_an_offline_node_and_a_banned_one() {
    let mut site = Site::start();
    site.register(NODE);
    let explain = "mintmark explain --spiffe-id spiffe://example.org/web";
    site.wait_for(SERVER, explain, "an attested node is authorized");
    site.wait_for(SERVER, "mintmark doctor", "all agents are connected");
    site.daemons.last_mut().unwrap().kill().unwrap();
    site.wait_for(SERVER, explain, "but node/web-1 has been offline since 2");
    site.step(SERVER, "mintmark agent ban node/web-1");
    let printed = site.wait_for(SERVER, explain, "but node/web-1 is banned");
    assert!(!printed.contains("no attested node"), "{printed}");
}

#[test]
fn an_evicted_agent_rejoins_and_serves_its_entries() {
    let mut site = Site::start();
    site.register(NODE);
    site.step(SERVER, "mintmark agent delete node/web-1");
    let agent = site.daemons.last_mut().unwrap();
    wait::wait_until("the agent exits", WAIT_MAX, || agent.try_wait().unwrap());
    let printed = site.follow(AGENT_OFFLINE);
    assert!(printed.contains("MM-2012"), "{printed}");
    site.wait_for(NODE, "mintmark x509 fetch", "spiffe://example.org/web");
}

#[test]
fn doctor_checks_every_finding_of_the_production_checklist() {
    let mut site = Site::start();
    let (_, doctor) = steps(CHECKLIST)[0];
    let (code, text) = site.run(SERVER, doctor);
    assert_eq!(code, FINDINGS, "one server without a backup passed: {text}");
    let printed = site.follow(CHECKLIST) + &site.step(NODE, doctor);
    let lines = printed.lines();
    let checked: Vec<_> = lines
        .filter_map(|line| line.split_whitespace().nth(1))
        .collect();
    let rows = CHECKLIST.lines().filter(|line| line.starts_with("| `"));
    let cells = rows.filter_map(|row| row.split('|').nth(1));
    let listed: Vec<_> = cells
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .collect();
    assert!(listed.len() > 10, "{listed:?}");
    for finding in listed {
        assert!(checked.contains(&finding), "{finding}: {printed}");
    }
}
