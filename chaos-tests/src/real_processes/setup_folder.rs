//! Daemons that `mintmark init` and `mintmark agent init` set up in a directory.
//!
//! Processes started there stop when the directory is dropped.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use super::cluster::WAIT_MAX;
use super::dev::{is_dead, send_signal};
use super::{binary, free_address, wait};

fn check_success(output: &Output, line: &str) {
    let complaint = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{line}: {complaint}");
}

/// A directory in which daemons were set up.
pub struct SetupFolder(tempfile::TempDir);

impl SetupFolder {
    /// Creates an empty temporary directory.
    pub fn create() -> Self {
        Self(tempfile::Builder::new().prefix("mm").tempdir().unwrap())
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Returns a daemon's directory as a flag value.
    pub fn folder(&self, name: &str) -> String {
        self.path().join(name).to_str().unwrap().to_owned()
    }

    /// Runs `mintmark` with JSON output, for the named daemon.
    pub fn run(&self, name: &str, arguments: &[&str]) -> Output {
        Command::new(binary::mintmark_binary())
            .args(arguments)
            .args(["-o", "json"])
            .env("MINTMARK_DIR", self.path().join(name))
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }

    /// The same for a command that must succeed.
    pub fn json(&self, name: &str, arguments: &[&str]) -> Value {
        let output = self.run(name, arguments);
        check_success(&output, &arguments.join(" "));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Sets up the first server of a cluster.
    pub fn first(&self, name: &str) -> Value {
        let (api, peer) = (
            free_address::free_address().to_string(),
            free_address::free_address().to_string(),
        );
        let folder = self.folder(name);
        let mut init = vec!["init", "--trust-domain", "setup.test", "--dir", &folder];
        init.extend(["--address", &api, "--peer-address", &peer]);
        self.json(name, &init)
    }

    /// Runs the line that a command prints for the user, and supplies the token that it prompts
    /// for.
    pub fn paste_both(&self, name: &str, from: &str, command: &[&str]) -> Value {
        let output = Command::new(binary::mintmark_binary())
            .args(command)
            .env("MINTMARK_DIR", self.path().join(from))
            .output()
            .unwrap();
        let said = String::from_utf8(output.stdout).unwrap();
        let (_, lines) = said.split_once("on its machine").unwrap();
        let (line, token) = lines.trim().split_once('\n').unwrap();
        let mut child = self.pasted(name, line);
        let child = child.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = child.spawn().unwrap();
        // As Windows ends lines.
        let answer = format!("{}\r\n", token.trim());
        let mut stdin = child.stdin.take().unwrap();
        stdin.write_all(answer.as_bytes()).unwrap();
        drop(stdin);
        let output = child.wait_with_output().unwrap();
        check_success(&output, line);
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Runs a printed line in its own directory and on free ports.
    pub fn paste(&self, name: &str, line: &str) -> Value {
        let output = self.pasted(name, line).output().unwrap();
        check_success(&output, line);
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Builds the command for a printed line, as [`Self::paste`] runs it.
    pub fn pasted(&self, name: &str, line: &str) -> Command {
        let (api, peer) = (
            free_address::free_address().to_string(),
            free_address::free_address().to_string(),
        );
        let folder = self.folder(name);
        let mut words: Vec<&str> = line.split(' ').skip(1).collect();
        words.extend(["--dir", &folder]);
        if words[0] == "init" {
            words.extend(["--address", &api, "--peer-address", &peer]);
        }
        let mut command = Command::new(binary::mintmark_binary());
        command
            .args(words)
            .args(["-o", "json"])
            .env("MINTMARK_DIR", self.path().join(name))
            .stdin(Stdio::null());
        command
    }

    /// All its processes.
    pub fn daemons(&self) -> Vec<u32> {
        self.daemons_of("")
    }

    /// Returns the processes whose command line contains this daemon's directory.
    pub fn daemons_of(&self, name: &str) -> Vec<u32> {
        let mut folder = format!("{}/", self.path().join(name).display());
        if name.is_empty() {
            folder = self.path().display().to_string();
        }
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        let own = processes.filter_map(|process| {
            let pid = process.file_name().to_str()?.parse().ok()?;
            let line = std::fs::read(process.path().join("cmdline")).ok()?;
            String::from_utf8_lossy(&line)
                .contains(&folder)
                .then_some(pid)
        });
        own.collect()
    }

    /// Ends them all, and waits until they have.
    pub fn stop(&self) {
        self.stop_daemons_of("");
    }

    /// Stops one machine's daemons, and waits until they have exited.
    pub fn stop_daemons_of(&self, name: &str) {
        let daemons = self.daemons_of(name);
        for pid in &daemons {
            send_signal(*pid, "TERM");
        }
        wait::wait_until("the daemons exit", WAIT_MAX, || {
            daemons.iter().all(|pid| is_dead(*pid)).then_some(())
        });
    }
}

impl Drop for SetupFolder {
    fn drop(&mut self) {
        for pid in self.daemons() {
            send_signal(pid, "KILL");
        }
    }
}
