//! A user on another machine than the cluster's, as far as the command line can tell.
//!
//! The user inherits no environment variable or file that points to a cluster.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use super::binary;
use super::dev::DevCluster;

/// A user on a remote machine, whose only cluster state is the files that commands write to the
/// home directory.
#[derive(Debug)]
pub struct RemoteUser(tempfile::TempDir);

impl RemoteUser {
    /// Creates a user with an empty home directory.
    #[must_use]
    pub fn create() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// The home directory.
    pub fn home(&self) -> &Path {
        self.0.path()
    }

    /// A command that knows no cluster but those of this user.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(binary::mintmark_binary());
        for name in ["DIR", "SERVER", "CONTEXT", "IDENTITY", "SERVER_SOCKET"] {
            command.env_remove(format!("MINTMARK_{name}"));
        }
        // Nothing listens here, so commands never reach an agent that is installed on this machine.
        let socket = format!("unix://{}", self.home().join("none.sock").display());
        command
            .args(arguments)
            .env("XDG_CONFIG_HOME", self.home())
            .env("SPIFFE_ENDPOINT_SOCKET", socket)
            .env("MINTMARK_AGENT_SOCKET", self.home().join("none.sock"))
            .stdin(Stdio::null());
        command
    }

    /// Runs a command.
    pub fn run(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().unwrap()
    }

    /// Runs a command that must succeed, and parses its output.
    pub fn json(&self, arguments: &[&str]) -> Value {
        let output = self.run(&[arguments, &["-o", "json"]].concat());
        assert_eq!(
            output.status.code(),
            Some(0),
            "{arguments:?}: {}",
            said(&output)
        );
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Runs a command that has to fail with this exit code, and to say all of this.
    pub fn run_refused(&self, arguments: &[&str], exit: i32, says: &[&str]) {
        let output = self.run(arguments);
        let said = said(&output);
        assert_eq!(output.status.code(), Some(exit), "{arguments:?}: {said}");
        for part in says {
            assert!(said.contains(part), "{arguments:?}: {part}: {said}");
        }
    }
}

/// The words of the line that a server prints for colleagues, without `mintmark`.
pub fn invitation_arguments(dev: &DevCluster, name: &str) -> Vec<String> {
    let line = dev.json(&["context", "invite", "--name", name]);
    let line = line["command"].as_str().unwrap().to_owned();
    line.split(' ').skip(1).map(str::to_owned).collect()
}

/// Returns a command's stderr.
fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Runs `mintmark login` with these flags, and passes each URL to `visit` instead of a browser.
pub fn log_in(far: &RemoteUser, flags: &[&str], visit: impl FnMut(String)) -> Output {
    run_with_browser(far, &[&["login"], flags].concat(), visit)
}

/// The same for any command that opens a browser.
pub fn run_with_browser(
    far: &RemoteUser,
    arguments: &[&str],
    mut visit: impl FnMut(String),
) -> Output {
    let mut command = far.command(arguments);
    command.args(["--no-browser", "-o", "json"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut said = BufReader::new(child.stderr.take().unwrap());
    let mut all = String::new();
    while said.read_line(&mut all).unwrap() > 0 {
        let last = all.lines().last().unwrap_or_default().trim();
        if last.starts_with("http") {
            visit(last.to_owned());
        }
    }
    let mut output = child.wait_with_output().unwrap();
    output.stderr = all.into_bytes();
    output
}
