//! An operator on a machine, represented by a directory, who runs `mintmark doctor` and follows its
//! advice.
//!
//! Each line runs in a shell exactly as printed. Processes started this way stop with the test.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use super::dev::kill_group;
use super::{binary, wait};

/// How long it may take until a finding changes. A server tries again after a minute to make a backup.
const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Debug, Clone)]
pub struct Machine(PathBuf);

impl Machine {
    /// The machine whose daemons keep their files in this directory.
    pub fn at(folder: &Path) -> Self {
        Self(folder.to_owned())
    }

    /// A shell that is about to run this line.
    pub fn shell(&self, line: &str) -> Command {
        let own = binary::mintmark_binary().parent().unwrap().display();
        let mut shell = Command::new("sh");
        shell
            .args(["-c", line])
            .current_dir(&self.0)
            .env("PATH", format!("{own}:/usr/sbin:/usr/bin:/sbin:/bin"))
            .env("MINTMARK_DIR", &self.0)
            .stdin(Stdio::null());
        shell
    }

    /// Runs a line that must succeed, and returns its stdout.
    pub fn runs(&self, line: &str) -> String {
        let output = self.shell(line).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{line}: {said}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a line that must fail, and returns its stderr.
    pub fn fails(&self, line: &str) -> String {
        let output = self.shell(line).output().unwrap();
        assert!(!output.status.success(), "{line} succeeded");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Runs a line that starts a daemon.
    pub fn starts(&self, line: &str) -> RunningProgram {
        let mut shell = self.shell(line);
        let log = std::fs::File::create(self.0.join("started.log")).unwrap();
        let shell = shell.stdout(log.try_clone().unwrap()).stderr(log);
        RunningProgram(shell.process_group(0).spawn().unwrap())
    }

    /// Everything that `mintmark doctor` finds.
    pub fn findings(&self) -> Vec<Value> {
        let output = self.shell("mintmark doctor -o json").output().unwrap();
        let said = || String::from_utf8_lossy(&output.stderr).into_owned();
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", said()))
    }

    /// Waits until `doctor` reports this finding with this severity, and returns its advice.
    pub fn is_told(&self, id: &str, severity: &str) -> String {
        let found = wait::wait_until(&format!("{id} is {severity}"), PATIENCE, || {
            let mut findings = self.findings().into_iter();
            findings.find(|one| one["id"] == id && one["severity"] == severity)
        });
        let fix = found["fix"].as_str();
        fix.unwrap_or_else(|| panic!("no advice: {found}"))
            .to_owned()
    }

    /// Waits until nothing is wrong with this point any more.
    pub fn is_rid_of(&self, id: &str) {
        wait::wait_until(&format!("{id} is well"), PATIENCE, || {
            let findings = self.findings();
            let mut bad = findings.iter().filter(|one| one["id"] == id);
            bad.all(|one| one["severity"] == "ok").then_some(())
        });
    }
}

/// A daemon that a line started; it ends with the value.
#[derive(Debug)]
pub struct RunningProgram(Child);

impl Drop for RunningProgram {
    fn drop(&mut self) {
        // The shell may have started the daemon as a process of its own.
        kill_group(self.0.id());
        let _ = self.0.wait();
    }
}

/// The commands in an advice.
pub fn commands(advice: &str) -> Vec<&str> {
    let quoted = advice.split('`').skip(1).step_by(2);
    let is_page = |one: &str| one.starts_with("mintmark help ") && !one.contains("MM-");
    quoted
        .filter(|one| one.starts_with("mintmark ") && !is_page(one))
        .collect()
}
